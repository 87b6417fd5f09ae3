//! Starts in a supervised store: dropped ones, and their writes of the record.

use std::cell::Cell;
use std::fs::{self, File};
use std::future::pending;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use raft_rocks::RaftStore;
use raft_rocks::internal::Reason;
use raft_rocks::node::{self, MachineResult, StateMachine};
use raft_rocks_cluster_testkit::LocalNetwork;
use raft_rocks_driver::recovery::{
    RecoveryError, RecoveryOptions, Store, supervise, supervise_until,
};
use raft_rocks_driver::{
    Consistency, Error, Host, HostOptions, JoinOptions, Node, NodeId, NodeOptions, Origin,
    StartError, store_options,
};
use raft_rocks_testkit::{DEADLINE, fail_wal_writes, scratch, small_files, until};
use tokio::sync::{Notify, oneshot};

use crate::hosts::Journal;

fn host(network: &LocalNetwork, address: &str) -> Host {
    let mut options = HostOptions::new(address);
    options.tick = Duration::from_millis(10);
    network.host(options).unwrap()
}

fn options() -> RecoveryOptions {
    let mut options = RecoveryOptions::default();
    options.store = small_files();
    options
}

/// Calls `run` with the supervised store in `dir`, and closes the store.
pub async fn with_store(host: &Host, dir: &Path, run: impl AsyncFn(&Store)) {
    let run = &run;
    let ended = supervise(host, dir, options(), |store| async move {
        run(&store).await;
        Err::<(), _>(RecoveryError::Closed)
    });
    let ended = tokio::time::timeout(DEADLINE, ended).await.unwrap();
    assert!(matches!(ended, Err(RecoveryError::Closed)), "{ended:?}");
}

pub async fn start(
    store: &Store,
    group: u64,
    origin: Origin,
) -> Result<Node<Journal>, RecoveryError> {
    let mut options = NodeOptions::default();
    options.join_timeout = Duration::MAX;
    // A restart replays one entry per turn.
    options.peer.committed_bytes_max = 1;
    store
        .start(group, Journal(Vec::new()), options, origin)
        .await
}

pub fn join(seed: &str) -> Origin {
    Origin::Join(vec![seed.to_owned()], JoinOptions::default())
}

struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// The moment at which [`abandon`] drops a future.
#[derive(Clone, Copy, PartialEq)]
enum Dropped {
    AtOnce,
    WhenReady,
}

/// Polls a future once and drops it.
async fn abandon(future: impl Future, dropped: Dropped) {
    let mut future = pin!(future);
    let woken = Arc::new(Woken(Notify::new()));
    let waker = Waker::from(Arc::clone(&woken));
    assert!(
        future
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
    );
    if dropped == Dropped::WhenReady {
        woken.0.notified().await;
    }
}

/// Regression: the node ran without a handle, and the next start asked to shut it down.
#[tokio::test]
async fn dropped_start_leaves_no_node_running() {
    let host = host(&LocalNetwork::new(0), "one");
    let dir = scratch().unwrap();
    with_store(&host, dir.path(), async |store| {
        for (group, dropped) in [(1, Dropped::AtOnce), (2, Dropped::WhenReady)] {
            abandon(start(store, group, Origin::Bootstrap(NodeId(1))), dropped).await;
            store.group(group).await.unwrap();
            assert!(host.status().groups.is_empty());
            abandon(start(store, group, Origin::Existing), dropped).await;
            let node = start(store, group, Origin::Existing).await.unwrap();
            until("a write", async || node.propose([1]).await.ok()).await;

            abandon(store.destroy(group, |_| Ok(())), dropped).await;
            assert!(store.groups().await.unwrap().is_empty());
        }
    })
    .await;
}

#[tokio::test]
async fn dropped_start_ends_its_join() {
    let network = LocalNetwork::new(0);
    let first = host(&network, "one");
    let second = host(&network, "two");
    let first_dir = scratch().unwrap();
    let second_dir = scratch().unwrap();
    with_store(&first, first_dir.path(), async |store| {
        let leader = start(store, 1, Origin::Bootstrap(NodeId(1))).await.unwrap();
        with_store(&second, second_dir.path(), async |store| {
            network.cut("one", "two");
            tokio::select! {
                joined = start(store, 1, join("one")) => panic!("{:?}", joined.err()),
                _ = until("a learner", async || leader.membership().node(2).cloned()) => {}
            }
            assert_eq!(store.member_id(1).await.unwrap(), None);
            network.heal();
            assert_eq!(start(store, 1, join("one")).await.unwrap().id(), 2);
        })
        .await;
    })
    .await;
}

/// Reports its first snapshot, which is part of a bootstrap, and blocks there until it is resumed.
struct SlowInitialMember(Cell<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>>);

impl StateMachine for SlowInitialMember {
    type Output = Vec<u8>;

    fn apply(&mut self, _: &[u8], _: &mut node::Context) -> MachineResult<Vec<u8>> {
        Ok(Vec::new())
    }

    fn snapshot(&self, _: &mut dyn std::io::Write, _: &node::Context) -> MachineResult<()> {
        if let Some((begun, resumed)) = self.0.take() {
            begun.send(()).unwrap();
            let _ = resumed.recv();
        }
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn std::io::Read, _: &mut node::Context) -> MachineResult<()> {
        Ok(())
    }
}

#[tokio::test]
async fn stop_waits_for_a_dropped_start() {
    let host = host(&LocalNetwork::new(0), "one");
    let dir = scratch().unwrap();
    let (begun, has_begun) = oneshot::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let mut channels = Some((begun, resumed));

    let run = |store: Store| {
        let (begun, resumed) = channels.take().unwrap();
        async move {
            let machine = SlowInitialMember(Cell::new(Some((begun, resumed))));
            let started = store.start(
                1,
                machine,
                NodeOptions::default(),
                Origin::Bootstrap(NodeId(1)),
            );
            started.await?;
            pending().await
        }
    };

    let stop = async move {
        has_begun.await.unwrap();
        // The start continues after the supervisor has dropped it.
        tokio::spawn(async move { drop(resume) });
        Ok::<_, RecoveryError>(())
    };

    supervise_until(&host, dir.path(), options(), run, stop)
        .await
        .unwrap();
    assert!(host.status().groups.is_empty());
    RaftStore::open_or_create(dir.path().join("store"), store_options(small_files())).unwrap();
}

#[tokio::test]
async fn group_with_a_full_disk_starts_again_only_on_a_reopened_store() {
    let host = host(&LocalNetwork::new(0), "one");
    let dir = scratch().unwrap();
    let supervised = supervise(&host, dir.path(), options(), |store| async move {
        let store = &store;
        // The supervisor would otherwise cancel this function as soon as it notices the failure.
        let closing = store.closing();

        let node = start(store, 1, Origin::Bootstrap(NodeId(1))).await.unwrap();
        until("a write", async || node.propose([1]).await.ok()).await;
        fail_wal_writes(store.group(1).await.unwrap().store()).unwrap();
        node.propose([2]).await.unwrap_err();
        let refused = start(store, 1, Origin::Existing).await.err();
        let Some(RecoveryError::Start(StartError::Node(Error::Store(refused)))) = refused else {
            panic!("{refused:?}");
        };
        assert!(
            matches!(refused, raft_rocks::Error(Reason::Poisoned { .. })),
            "{refused}"
        );

        closing.await;
        Ok::<(), RecoveryError>(())
    });
    let ended = tokio::time::timeout(DEADLINE, supervised).await.unwrap();
    assert!(matches!(ended, Err(RecoveryError::Store(_))), "{ended:?}");

    with_store(&host, dir.path(), async |store| {
        let node = start(store, 1, Origin::Existing).await.unwrap();
        let read = || node.query(Consistency::Linearizable, |journal| journal.0.clone());
        assert_eq!(until("a read", async || read().await.ok()).await, [1]);
    })
    .await;
}

/// Regression: each start wrote the whole file.
#[tokio::test]
async fn unchanged_groups_start_without_a_write_of_the_record() {
    const GROUPS: u64 = 5;
    let network = LocalNetwork::new(0);
    let first = host(&network, "one");
    let second = host(&network, "two");
    let dir = scratch().unwrap();
    let second_dir = scratch().unwrap();
    let path = dir.path().join("member.toml");

    with_store(&second, second_dir.path(), async |other| {
        with_store(&first, dir.path(), async |store| {
            for group in 1..=GROUPS {
                let node = start(store, group, Origin::Bootstrap(NodeId(1)))
                    .await
                    .unwrap();
                for _ in 0..200 {
                    until("a write", async || node.propose([1]).await.ok()).await;
                }
                start(other, group, join("one")).await.unwrap();
            }
            until("a record of the members", async || {
                let record = fs::read_to_string(&path).unwrap();
                let counts = ["\"two\"", "voter_id = 1"].map(|text| record.matches(text).count());
                (counts == [GROUPS as usize; 2]).then_some(())
            })
            .await;
        })
        .await;

        // An open file keeps its inode, and each write creates another one.
        let written = File::open(&path).unwrap();
        with_store(&first, dir.path(), async |store| {
            for group in store.groups().await.unwrap() {
                let node = start(store, group.0, Origin::Existing).await.unwrap();
                until("a read", async || {
                    node.read(Consistency::Linearizable).await.ok()
                })
                .await;
            }
        })
        .await;

        assert_eq!(
            fs::metadata(&path).unwrap().ino(),
            written.metadata().unwrap().ino()
        );
    })
    .await;
}
