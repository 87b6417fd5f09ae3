//! Starts of openraft on a group whose earlier node has left writes that are not durable.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

#[path = "../../node/tests/node/harness/foreign.rs"]
mod foreign;

use std::pin::pin;
use std::sync::mpsc;
use std::task::{Context, Waker};

use raft_rocks::internal::Reason;
use raft_rocks_openraft::raft_rocks::{Error, RaftStore};
use raft_rocks_testkit::{fail_wal_writes, scratch, small_files};

/// Holds back all writes of the store until the result is dropped.
fn stall(store: &RaftStore) -> mpsc::Sender<()> {
    let (resume, resumed) = mpsc::channel();
    let (stop, stopped) = mpsc::channel();
    // The store calls this on its only writing thread.
    let on_written = move |_| {
        stop.send(()).unwrap();
        let _ = resumed.recv();
    };
    let other = store.group(99).unwrap();
    let batch = other.batch().put_metadata("a", "b");
    batch.submit(on_written).unwrap();
    stopped.recv().unwrap();
    resume
}

/// Polls a future once, and drops it as the end of a runtime would.
fn abandon(future: impl Future) {
    let polled = pin!(future).poll(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_pending());
}

/// Defines the tests for one version. `start` reads the state as `Raft::new` does.
macro_rules! tests {
    () => {
        /// Regression: the new node found the entry of the failed write in memory, and took it for
        /// durable.
        #[tokio::test]
        async fn node_with_a_full_disk_starts_again_only_on_a_reopened_store() {
            let dir = scratch().unwrap();
            let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
            let mut log = Log::new(store.group(0).unwrap()).unwrap();
            let clone = log.clone();
            log.blocking_append([entry(0)]).await.unwrap();
            fail_wal_writes(&store).unwrap();
            log.blocking_append([entry(1)]).await.unwrap_err();

            let refused = start(clone).await.unwrap_err();
            assert!(refused.contains("No space left"), "{refused}");
            let refused = Log::new(store.group(0).unwrap()).unwrap_err();
            assert!(
                matches!(refused.store_error(), Some(Error(Reason::Poisoned { .. }))),
                "{refused}"
            );

            drop((log, store));
            let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
            assert_eq!(start(log.clone()).await, Ok((None, Some(0))));
            log.blocking_append([entry(1)]).await.unwrap();
        }

        #[tokio::test]
        async fn durable_node_refuses_a_group_of_openraft() {
            let dir = scratch().unwrap();
            let store = RaftStore::create(dir.path(), small_files()).unwrap();
            let group = store.group(0).unwrap();
            let mut log = Log::new(group.clone()).unwrap();

            log.save_vote(&Vote::new(2, 3)).await.unwrap();
            foreign::assert_durable_node_refuses(&group, "raft-rocks-openraft");

            log.blocking_append([entry(0)]).await.unwrap();
            foreign::assert_durable_node_refuses(&group, "raft-rocks-openraft");
        }

        #[tokio::test]
        async fn start_waits_for_submitted_writes_without_blocking_its_thread() {
            let dir = scratch().unwrap();
            let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
            let mut old = Log::new(store.group(0).unwrap()).unwrap();
            let stalled = stall(&store);
            abandon(old.save_vote(&Vote::new(2, 3)));
            abandon(old.blocking_append([entry(0)]));

            let mut started = pin!(start(Log::new(store.group(0).unwrap()).unwrap()));
            abandon(&mut started);
            drop(stalled);
            assert_eq!(started.await, Ok((Some(Vote::new(2, 3)), Some(0))));
        }
    };
}

#[path = "../examples/three_nodes/machine.rs"]
#[expect(dead_code, reason = "these tests need only the state machine")]
mod machine;

mod v0_9 {
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
    use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, StorageHelper, Vote};

    use super::machine::{Machine, TypeConfig};
    use super::*;

    type Log = raft_rocks_openraft::LogStorage<TypeConfig>;

    fn entry(index: u64) -> Entry<TypeConfig> {
        Entry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Blank,
        }
    }

    /// Returns the vote and the last index.
    async fn start(mut log: Log) -> Result<(Option<Vote<u64>>, Option<u64>), String> {
        let mut machine = Machine::default();
        let mut helper = StorageHelper::new(&mut log, &mut machine);
        let state = helper.get_initial_state().await;
        let state = state.map_err(|e| e.to_string())?;
        let vote = Some(*state.vote_ref()).filter(|vote| *vote != Vote::default());
        let last = log.get_log_state().await.unwrap().last_log_id;
        Ok((vote, last.map(|id| id.index)))
    }

    tests!();
}

#[path = "v0_10/machine.rs"]
#[expect(dead_code, reason = "these tests need only the state machine")]
mod machine_0_10;

mod v0_10 {
    use openraft_0_10::entry::RaftEntry;
    use openraft_0_10::storage::{RaftLogStorage, RaftLogStorageExt};
    use openraft_0_10::type_config::alias::{EntryOf, VoteOf};
    use openraft_0_10::vote::leader_id_adv::LeaderId;
    use openraft_0_10::{LogId, StorageHelper, Vote};

    use super::machine_0_10::Machine;
    use super::*;

    openraft_0_10::declare_raft_types!(Types: R = ());

    type Log = raft_rocks_openraft::v0_10::LogStorage<Types>;

    fn entry(index: u64) -> EntryOf<Types> {
        let leader = LeaderId {
            term: 1,
            node_id: 1,
        };
        RaftEntry::new_blank(LogId::new(leader, index))
    }

    /// Returns the vote and the last index.
    async fn start(mut log: Log) -> Result<(Option<VoteOf<Types>>, Option<u64>), String> {
        let mut machine = Machine::<Types>::default();
        let mut helper = StorageHelper::new(&mut log, &mut machine).with_id(1);
        let state = helper.get_initial_state().await;
        let state = state.map_err(|e| e.to_string())?;
        let vote = Some(*state.vote_ref()).filter(|vote| *vote != Vote::new(0, 1));
        Ok((vote, state.log_ids.last().map(|id| id.index)))
    }

    tests!();
}
