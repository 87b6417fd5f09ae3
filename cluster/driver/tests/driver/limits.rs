//! Limits that must hold over restarts, failures and time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_rocks_driver::{
    BatchMachine, Builder, Command, DataLocation, Node, NodeId, Origin, RequestError, Session,
    SnapshotSource, StartError, Writes,
};
use tokio::task::JoinSet;

use crate::cluster::{
    Cluster, TICK, address, commands, node_options, prepare, retried, status_when,
};
use crate::machines::Journal;
use crate::replicas::durable;

async fn write<M: BatchMachine>(node: &Node<M>, commands: usize, bytes: usize) {
    node.campaign();
    for _ in 0..commands {
        retried("a proposal", || node.propose(vec![0; bytes])).await;
    }
}

async fn log_shrinks_to<M: BatchMachine>(node: &Node<M>, entries: u64) {
    status_when(node, "a short log", |status| {
        status.raft.last_index < status.raft.first_index + entries
    })
    .await;
}

/// Runs a node eight times with 90 commands of 1,000 bytes each, and checks that its log shrinks to
/// `entries_max` each time.
async fn restart_often<M: BatchMachine>(
    builder: impl Fn() -> Builder<raft_rocks::RaftMachineStorage, M>,
    entries_max: u64,
) {
    builder()
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap()
        .halt()
        .await;
    for _ in 0..8 {
        let node = builder().start(Origin::Existing).await.unwrap();
        write(&node, 90, 1000).await;
        log_shrinks_to(&node, entries_max).await;
        node.halt().await;
    }
}

/// Regression: entries were counted from the start of the node, so that short runs never compacted
/// the log.
#[tokio::test]
async fn log_is_limited_in_entries_over_restarts() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.log.snapshot_entries = Some(100);
        options.log.kept_entries = 100;
    });
    restart_often(|| durable(&cluster, 1), 200).await;
}

#[tokio::test]
async fn log_is_limited_in_bytes_over_restarts() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.log.snapshot_bytes = Some(100_000);
        options.log.kept_bytes = 200_000;
    });
    // The two limits add up to 300 commands, and the check allows 10% more.
    restart_often(|| cluster.builder(1), 330).await;
    restart_often(|| durable(&cluster, 2), 330).await;
}

/// Regression: a retry in a forgotten session was applied again.
#[tokio::test]
async fn retry_in_a_forgotten_session_is_refused() {
    let mut cluster = Cluster::empty();
    // Requests wait for 500 others, or for a replay of the log.
    cluster.adapt = Box::new(|options| options.peer.request_ticks = 3_000);
    let mut cluster = cluster.start(&[1]).await;
    let node = cluster.node(1);
    let first = retried("a session", || node.open_session()).await;
    retried("a proposal", || node.propose_in(first, "once")).await;

    // 10,000 other clients fill the table of sessions, which evicts the first one.
    for round in 0..20 {
        let session = node.open_session().await.unwrap();
        let mut others = JoinSet::new();
        for client in 500 * round..500 * (round + 1) {
            let node = node.clone();
            let session = Session { client, ..session };
            others.spawn(async move { node.propose_in(session, "other").await.unwrap() });
        }
        others.join_all().await;
    }

    cluster.halt(1).await;
    let node = cluster.reopen(1).await;
    cluster.propose("after a restart").await;
    let retry = node.propose_in(first, "once").await;
    assert_eq!(retry, Err(RequestError::SessionExpired));
    assert_eq!(commands(&node).await.len(), 10_002);

    let next = node.open_session().await.unwrap();
    node.propose_in(next, "in a new session").await.unwrap();
}

/// A lease that outlasts an election lets a deposed leader serve old data. raft-rs refused some of
/// the other options only after the node had become a member.
#[test]
fn contradictory_options_are_refused_before_anything_is_written() {
    let cluster = Cluster::empty();
    let refused = |change: fn(&mut crate::cluster::Options)| {
        let mut options = node_options(1);
        let transport = cluster.network.endpoint(address(1));
        change(&mut options);
        match prepare(cluster.store(1), Journal::default(), transport, options) {
            Err(StartError::InvalidOption { name, .. }) => name,
            built => built.map(|_| "none").unwrap(),
        }
    };

    assert_eq!(refused(|o| o.peer.lease = Some(8 * TICK)), "none");
    assert_eq!(refused(|o| o.peer.lease = Some(9 * TICK)), "peer.lease");
    assert_eq!(
        refused(|o| o.peer.election_ticks = 2),
        "peer.heartbeat_ticks"
    );
    assert_eq!(refused(|o| o.peer.inflight_max = 0), "peer.inflight_max");
    assert_eq!(refused(|o| o.peer.request_ticks = 0), "peer.request_ticks");
    assert_eq!(refused(|o| o.host.apply_threads = 0), "apply_threads");
    let name = refused(|o| o.host.unpersisted_bytes_max = 33 << 20);
    assert_eq!(name, "unpersisted_bytes_max");
    let name = refused(|o| o.peer.uncommitted_bytes_max = 1);
    assert_eq!(name, "peer.uncommitted_bytes_max");
    assert_eq!(cluster.store(1).store().groups().unwrap(), [0; 0]);
}

/// A machine in the store whose snapshots do not fit the disk while `free` is 0.
struct Large {
    free: Arc<AtomicU64>,
}

impl BatchMachine for Large {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        _: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        Ok(vec![Vec::new(); commands.len()])
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        if self.free.load(Ordering::SeqCst) > 0 {
            return Ok(Box::new(|_| Ok(())));
        }
        Ok(Box::new(|_| Err(io::ErrorKind::StorageFull.into())))
    }

    fn restore_from(&mut self, _index: u64, _source: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }
}

/// Regression: the leader repeated the snapshot without a pause, and kept its whole log for the new
/// node.
#[tokio::test]
async fn failed_snapshots_are_reported_and_do_not_delay_compactions() {
    let mut cluster = Cluster::empty();
    let free = Arc::new(AtomicU64::new(1));
    let machine = Large {
        free: Arc::clone(&free),
    };
    let mut options = node_options(1);
    let transport = cluster.network.endpoint(address(1));
    options.log.snapshot_entries = Some(10);
    options.log.kept_entries = 10;
    let builder = prepare(cluster.store(1), machine, transport, options).unwrap();
    let handle = builder.host().transport_handle();
    cluster.network.listen(address(1), handle);
    let leader = builder.start(Origin::Bootstrap(NodeId(1))).await.unwrap();
    write(&leader, 50, 1).await;

    free.store(0, Ordering::SeqCst);
    cluster.join(2, 1).await;
    status_when(&leader, "the alarm", |status| {
        status.raft.snapshot_failures >= 2
    })
    .await;
    write(&leader, 100, 1).await;
    log_shrinks_to(&leader, 21).await;

    free.store(1, Ordering::SeqCst);
    status_when(&leader, "a second voter", |status| {
        status.raft.conf_state.get_voters().len() == 2 && status.raft.snapshot_failures == 0
    })
    .await;
}

/// Regression: the driver's own column family selected the large memtables.
#[test]
fn only_families_of_the_application_enlarge_the_reserve() {
    for (families, mib) in [(vec![], 34), (vec!["rows"], 136)] {
        let dir = tempfile::tempdir().unwrap();
        let options = raft_rocks::StoreOptions::default().with_column_families(families);
        let store =
            raft_rocks::RaftStore::create(dir.path(), raft_rocks_driver::store_options(options))
                .unwrap();
        assert_eq!(store.disk_usage().unwrap().reserve_bytes, mib << 20);
    }
}

/// Regression: the restore filled the disk, and each start repeated it.
#[tokio::test]
async fn snapshot_is_refused_until_its_restore_to_the_store_fits() {
    let cluster = Cluster::of(&[1]).await;
    let log = raft_rocks_cluster_testkit::MemoryLog::new([2; 16]);
    log.set_capacity(Some(0));
    let machine = Large {
        free: Arc::default(),
    };
    let options = node_options(2);
    let host = cluster.network.host(options.host).unwrap();
    let builder = host.builder(log.clone(), machine, options.node).unwrap();

    let node = builder
        .start(Origin::Join(vec![address(1)], Default::default()))
        .await
        .unwrap();

    status_when(&cluster.node(1), "refusals", |status| {
        status.raft.snapshot_failures > 0
    })
    .await;
    assert_eq!(node.status().await.unwrap().raft.last_index, 0);

    log.set_capacity(None);
    status_when(&node, "the restore", |status| status.raft.applied > 0).await;
}
