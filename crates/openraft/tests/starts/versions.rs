//! Backups, interrupted copies and restarts of many groups, with both versions of openraft.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Waker};

use raft_rocks::RaftStore;
use raft_rocks_testkit::{scratch, small_files, until_blocking};

use crate::block_on;
use crate::site::unlocked;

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

/// Drops a copy into group 0 after its first entries, as a timeout could.
fn interrupt(store: &RaftStore, copy: impl Future) {
    let mut copy = pin!(copy);
    until_blocking("the first entries", || {
        // A poll can thus submit at most one write.
        let _stalled = stall(store);
        let polled = copy.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
        store.group(0).unwrap().log_range().next()
    });
}

/// Defines the tests for one version. `start` calls `Raft::new`, and stops the node.
macro_rules! tests {
    () => {
        /// Reads the state as a start does, and votes in the next term.
        pub async fn vote(log: &mut Log) {
            log.get_log_state().await.unwrap();
            let stored = log.read_vote().await.unwrap();
            let term = stored.map_or(0, |vote| vote.leader_id.term);
            log.save_vote(&Vote::new(term + 1, 3)).await.unwrap();
        }

        async fn log_with_entries(store: &RaftStore, group: u64, count: u64) -> Log {
            let mut log = Log::new(store.group(group).unwrap()).unwrap();
            vote(&mut log).await;
            log.blocking_append((0..count).map(entry)).await.unwrap();
            log
        }

        /// Regression: the backup counted as complete, although it restored no write.
        #[tokio::test]
        async fn backup_is_incomplete_for_each_purged_log() {
            let dir = scratch().unwrap();
            let store = RaftStore::create(dir.path().join("store"), small_files()).unwrap();
            log_with_entries(&store, 0, 10).await;
            log_with_entries(&store, 1, 0).await;
            // The last two logs are purged beyond their ends, as after a snapshot of the leader.
            for (group, count, purged) in [(2, 10, 0), (3, 10, 9), (4, 10, 20), (5, 0, 20)] {
                let mut log = log_with_entries(&store, group, count).await;
                log.purge(entry(purged).log_id).await.unwrap();
            }

            let report = store.backup(dir.path().join("backup")).unwrap();

            assert_eq!(report.incomplete_groups, [2, 3, 4, 5]);
        }

        /// Regression: the node started with a part of its entries, and voted again.
        #[tokio::test]
        async fn node_is_refused_on_the_handle_of_a_dropped_copy() {
            let dir = scratch().unwrap();
            let [old, new] = ["old", "new"]
                .map(|name| RaftStore::create(dir.path().join(name), small_files()).unwrap());
            let mut source = log_with_entries(&old, 0, 3000).await;
            let mut log = Log::new(new.group(0).unwrap()).unwrap();
            let earlier_clone = log.clone();

            interrupt(&new, log.copy_from(&mut source));

            for handle in [earlier_clone, log.clone(), log] {
                let refused = start(handle).await.unwrap_err();
                assert!(refused.contains("repeat the copy"), "{refused}");
            }

            new.destroy_group(0).unwrap();
            let mut log = Log::new(new.group(0).unwrap()).unwrap();
            log.copy_from(&mut source).await.unwrap();
            start(log).await.unwrap();
        }

        #[test]
        fn restart_of_10_000_unchanged_groups_writes_nothing() {
            const GROUPS: u64 = 10_000;

            let dir = scratch().unwrap();
            let store = RaftStore::create(dir.path(), small_files()).unwrap();
            block_on(async {
                for group in 0..GROUPS {
                    vote(&mut Log::new(store.group(group).unwrap()).unwrap()).await;
                }
            });
            let sequence = |store: &RaftStore| store.raw_database().latest_sequence_number();
            let before = sequence(&store);
            store.close().unwrap();

            let store = unlocked(|| RaftStore::open(dir.path(), small_files()));
            block_on(async {
                for group in 0..GROUPS {
                    let mut log = Log::new(store.group(group).unwrap()).unwrap();
                    log.get_log_state().await.unwrap();
                    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, 3)));
                }
            });

            let syncs = store.stats().syncs;
            assert!(syncs <= 10, "{syncs} syncs");
            store.sync().unwrap();
            assert_eq!(sequence(&store), before);
        }
    };
}

pub mod v0_9 {
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
    use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Raft, Vote};

    use super::*;
    use crate::machine::{Machine, TypeConfig};
    use crate::network::Network;

    pub type Log = raft_rocks_openraft::LogStorage<TypeConfig>;

    fn entry(index: u64) -> Entry<TypeConfig> {
        Entry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Blank,
        }
    }

    async fn start(log: Log) -> Result<(), String> {
        let node = Raft::new(
            1,
            Arc::default(),
            Network::default(),
            log,
            Machine::default(),
        );
        let node = node.await.map_err(|e| e.to_string())?;
        node.shutdown().await.unwrap();
        Ok(())
    }

    tests!();
}

pub mod v0_10 {
    use openraft_0_10::entry::RaftEntry;
    use openraft_0_10::errors::{RPCError, ReplicationClosed, StreamingError};
    use openraft_0_10::network::RPCOption;
    use openraft_0_10::raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
    };
    use openraft_0_10::storage::{RaftLogStorage, RaftLogStorageExt};
    use openraft_0_10::type_config::alias::{EntryOf, SnapshotOf, VoteOf};
    use openraft_0_10::vote::leader_id_adv::LeaderId;
    use openraft_0_10::{
        BasicNode, LogId, Raft, RaftLogReader, RaftNetworkFactory, RaftNetworkV2, Vote,
    };

    use super::*;
    use crate::machine_0_10::{History, Machine};

    openraft_0_10::declare_raft_types!(pub Types: R = ());

    pub type Log = raft_rocks_openraft::v0_10::LogStorage<Types>;

    fn entry(index: u64) -> EntryOf<Types> {
        let leader = LeaderId {
            term: 1,
            node_id: 1,
        };
        RaftEntry::new_blank(LogId::new(leader, index))
    }

    async fn start(log: Log) -> Result<(), String> {
        let node = Raft::new(1, Arc::default(), NoPeers, log, Machine::<Types>::default());
        let node = node.await.map_err(|e| e.to_string())?;
        node.shutdown().await.unwrap();
        Ok(())
    }

    /// The network of a node that knows no members.
    struct NoPeers;

    impl RaftNetworkFactory<Types> for NoPeers {
        type Network = NoPeers;

        async fn new_client(&mut self, _: u64, _: &BasicNode) -> NoPeers {
            NoPeers
        }
    }

    impl RaftNetworkV2<Types> for NoPeers {
        type SnapshotData = History;

        async fn append_entries(
            &mut self,
            _: AppendEntriesRequest<Types>,
            _: RPCOption,
        ) -> Result<AppendResult<Types>, RPCError<Types>> {
            unreachable!("the node has no peers")
        }

        async fn vote(
            &mut self,
            _: VoteRequest<Types>,
            _: RPCOption,
        ) -> Result<VoteResponse<Types>, RPCError<Types>> {
            unreachable!("the node has no peers")
        }

        async fn full_snapshot(
            &mut self,
            _: VoteOf<Types>,
            _: SnapshotOf<Types, History>,
            _: impl Future<Output = ReplicationClosed> + Send + 'static,
            _: RPCOption,
        ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
            unreachable!("the node has no peers")
        }
    }

    tests!();
}
