//! Starts and restarts of nodes, and the end of clusters.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_rocks::RaftMachineStorage;
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_cluster_testkit::Faults;
use raft_rocks_driver::{
    Consistency, Error, JoinOptions, NodeId, NodeInfo, NodeStatus, Origin, StartError,
};
use raft_rocks_testkit::until;

use crate::cluster::{
    CLUSTER_ID, Cluster, TICK, address, commands, forced_origin, node_options, prepare, retried,
    status_when,
};
use crate::machines::{Durable, Journal};

#[tokio::test]
async fn stopped_cluster_restarts_with_all_commands() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    for round in 1..=3 {
        for command in 0..10 {
            cluster.propose(&format!("{round} {command}")).await;
        }
        match round {
            2 => cluster.shutdown().await,
            _ => {
                for id in 1..=3 {
                    cluster.halt(id).await;
                }
            }
        }
        for id in 1..=3 {
            cluster.reopen(id).await;
        }
        assert_eq!(cluster.agreed(10 * round).await.len(), 10 * round);
    }
}

#[tokio::test]
async fn store_belongs_to_one_node() {
    let mut cluster = Cluster::of(&[1]).await;
    cluster.shutdown().await;

    let refused = cluster
        .builder(1)
        .expect_id(2)
        .start(Origin::Existing)
        .await
        .map(drop)
        .unwrap_err();
    let expected = (NodeId(1), NodeId(2));
    let StartError::WrongId { stored, requested } = refused else {
        panic!("{refused}");
    };
    assert_eq!((stored, requested), expected);

    let refused = cluster
        .builder(1)
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .map(drop)
        .unwrap_err();
    assert!(matches!(refused, StartError::HasIdentity(_)), "{refused}");

    let refused = cluster
        .builder(2)
        .start(Origin::Existing)
        .await
        .map(drop)
        .unwrap_err();
    assert!(matches!(refused, StartError::NoIdentity), "{refused}");

    // A join opens the existing node.
    let node = cluster
        .builder(1)
        .start(Origin::Join(vec![], JoinOptions::default()))
        .await
        .unwrap();
    assert_eq!(node.id(), 1);
}

/// Regression: the store was closed on a detached thread, and a process that ended meanwhile was
/// aborted (`pthread lock: Invalid argument`): RocksDB cannot close during `exit`.
#[tokio::test]
async fn store_is_free_after_drop_of_last_handle() {
    let mut cluster = Cluster::of(&[1]).await;
    for round in 0..10 {
        let node = cluster.nodes.remove(&1).unwrap();
        node.propose(format!("{round}")).await.unwrap();
        drop(node);
        cluster.reopen(1).await;
        cluster.leader().await;
    }
}

thread_local! {
    static WARNINGS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// Counts the warnings of each thread.
struct WarningCounter;

impl log::Log for WarningCounter {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, _: &log::Record<'_>) {
        WARNINGS.set(WARNINGS.get() + 1);
    }

    fn flush(&self) {}
}

#[tokio::test]
async fn query_with_last_handle_does_not_deadlock() {
    log::set_logger(&WarningCounter).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let mut cluster = Cluster::of(&[1]).await;
    let held = cluster.node(1);
    let node = cluster.nodes.remove(&1).unwrap();

    let (reached, reaches) = tokio::sync::oneshot::channel();
    let (go_on, goes_on) = std::sync::mpsc::channel::<()>();
    let (dropped, drops) = tokio::sync::oneshot::channel();
    let asked = tokio::spawn(async move {
        let query = move |_: &Journal| {
            reached.send(()).unwrap();
            goes_on.recv().unwrap();
            WARNINGS.set(0);
            drop(held);
            dropped.send(WARNINGS.get()).unwrap();
        };
        node.query(Consistency::Stale, query).await
    });

    reaches.await.unwrap();
    asked.abort();
    assert!(asked.await.unwrap_err().is_cancelled());
    go_on.send(()).unwrap();
    // A drop that waits for its own thread gives up with a warning.
    assert_eq!(drops.await.unwrap(), 0);

    // RocksDB aborts a process that exits while a database closes.
    let dir = cluster.dir(1);
    let options = &cluster.store_options;
    until("the store is closed", async || {
        RaftMachineStorage::open_or_create(&dir, options.clone()).ok()
    })
    .await;
}

#[tokio::test]
async fn join_without_a_member_times_out() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.join_timeout = options.host.tick * 10);
    let joined = cluster
        .builder(1)
        .start(Origin::Join(vec![address(9)], JoinOptions::default()))
        .await;
    assert!(matches!(joined, Err(StartError::Join(_))));
}

#[tokio::test]
async fn node_joins_although_responses_take_longer_than_its_retries() {
    let mut cluster = Cluster::of(&[1]).await;
    // A response takes 16 ticks, and the request is repeated after 10.
    cluster.network.set_faults(Faults {
        delay: 8 * TICK,
        ..Faults::default()
    });
    cluster.join(2, 1).await;
}

#[tokio::test]
async fn bootstrap_and_join_refuse_invalid_arguments() {
    let cluster = Cluster::empty();
    let own = cluster.builder(1).node_info(1).unwrap();
    let other = |id: u64, address: String| {
        let mut node = NodeInfo::new(id, address);
        node.store_id = u128::from(id).to_be_bytes().to_vec();
        node
    };

    for others in [
        vec![other(2, own.address.clone())],
        vec![other(1, "two".to_owned())],
        vec![other(0, "two".to_owned())],
        // No change could remove it.
        vec![other(u64::MAX, "two".to_owned())],
        // Too large for one change.
        vec![other(2, "a".repeat(2000))],
        (2..=65).map(|id| other(id, id.to_string())).collect(),
    ] {
        let members = [vec![own.clone()], others].concat();
        let refused = cluster
            .builder(1)
            .start(Origin::BootstrapWith {
                id: NodeId(1),
                cluster_id: CLUSTER_ID,
                members,
            })
            .await
            .map(drop);
        assert!(
            matches!(refused, Err(StartError::InvalidOption { .. })),
            "{refused:?}"
        );
    }

    let nobody = cluster
        .builder(1)
        .start(Origin::Join(vec![], JoinOptions::default()));
    let refused = nobody.await.map(drop);
    assert!(
        matches!(refused, Err(StartError::InvalidOption { .. })),
        "{refused:?}"
    );
}

/// Regression: a partially forced cluster could be opened as a member of the old one.
#[tokio::test]
async fn open_refuses_partially_forced_cluster() {
    let mut cluster = Cluster::of(&[1]).await;
    cluster.propose("kept").await;
    let first = cluster.node(1);
    first.snapshot_now();
    cluster.halt(1).await;
    drop(first);

    cluster.machine.jammed.store(true, Ordering::SeqCst);
    let forced = cluster.builder(1).start(forced_origin()).await.map(drop);
    assert!(matches!(forced, Err(StartError::Node(_))), "{forced:?}");
    let opened = cluster.builder(1).start(Origin::Existing).await.map(drop);
    assert!(
        matches!(opened, Err(StartError::ForceInterrupted)),
        "{opened:?}"
    );

    cluster.machine.jammed.store(false, Ordering::SeqCst);
    let node = cluster.builder(1).start(forced_origin()).await.unwrap();
    assert_eq!(commands(&node).await, [b"kept"]);
    node.halt().await;
    drop(node);
    cluster.reopen(1).await;
    cluster.propose("more").await;
}

#[tokio::test]
async fn forced_cluster_keeps_all_entries_of_the_survivor() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    for command in 0..10 {
        cluster.propose(&command.to_string()).await;
    }
    cluster.agreed(10).await;

    let leader = cluster.leader().await;
    let id = leader.id().0;
    // The next two entries are never committed, because the others do not receive them.
    cluster.network.isolate(&address(id));
    let last = leader.status().await.unwrap().raft.last_index;
    let learner = NodeInfo::new(4, address(4));
    let uncommitted = leader.propose("uncommitted");
    let learner = leader.add_learner(learner);
    tokio::select! {
        ended = uncommitted => panic!("{ended:?}"),
        ended = learner => panic!("{ended:?}"),
        _ = status_when(&leader, "both are in the log", |status| status.raft.last_index > last + 1) => {}
    }

    drop(leader);
    let ids: Vec<u64> = cluster.nodes.keys().copied().collect();
    for id in ids {
        cluster.halt(id).await;
    }
    cluster.heal();

    let old = cluster.builder(id).identity().unwrap().unwrap();
    let node = cluster.builder(id).start(forced_origin()).await.unwrap();
    cluster.nodes.insert(id, node.clone());
    assert_ne!(node.cluster_id(), old.cluster_id);
    let status = status_when(&node, "it leads", |status| {
        status.raft.leader == Some(NodeId(id))
    })
    .await;
    assert_eq!(status.raft.conf_state.get_voters(), [id]);
    assert_eq!(commands(&node).await.len(), 11);

    // The old members are refused, and their ids are retired.
    assert_eq!(status.raft.conf_state.get_learners(), []);
    assert!(status.raft.membership.is_retired(4));
    for other in [1, 2, 3].into_iter().filter(|other| *other != id) {
        assert!(status.raft.membership.is_retired(other));
        cluster.reopen(other).await;
    }

    let newcomer = cluster.builder(9);
    let newcomer = newcomer
        .start(Origin::Join(vec![address(id)], JoinOptions::default()))
        .await
        .unwrap();
    assert_eq!(newcomer.id(), 5);
    status_when(&newcomer, "it is a voter", |status| {
        status.raft.conf_state.get_voters().contains(&5)
    })
    .await;
    retried("a proposal", || newcomer.propose("new")).await;
    assert_eq!(commands(&newcomer).await.len(), 12);
    status_when(&node, "the old ones are refused", |status| {
        status.packets_refused > 0
    })
    .await;

    // The state survives a restart.
    cluster.halt(id).await;
    drop(node);
    let node = cluster.reopen(id).await;
    status_when(&node, "all is applied", |status| status.raft.applied > 12).await;
}

#[tokio::test]
async fn removed_node_restarts_alone_if_allowed() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.alone_when_removed = true);
    let mut cluster = cluster.start(&[1]).await;
    cluster.propose("alone").await;
    cluster.join(2, 1).await;
    cluster.join(3, 1).await;
    let removed = cluster.node(2);
    status_when(&removed, "it is a voter", |status| {
        status.raft.conf_state.get_voters().len() == 3
    })
    .await;
    cluster.propose("together").await;
    cluster.agreed(2).await;

    let first = cluster.node(1);
    retried("a removal", || first.remove(2)).await;
    status_when(&removed, "it knows", |status| status.removed).await;
    cluster.nodes.remove(&2);
    removed.shutdown().await;
    drop(removed);

    let alone = cluster.builder(2).start(Origin::Existing).await.unwrap();
    status_when(&alone, "it leads", |status| {
        status.raft.leader == Some(NodeId(2))
    })
    .await;
    alone.propose("alone again").await.unwrap();
    assert_eq!(
        commands(&alone).await,
        [&b"alone"[..], b"together", b"alone again"]
    );

    cluster.propose("without it").await;
    assert_eq!(cluster.agreed(3).await.len(), 3);
}

/// Counts commands like [`Durable`], but in memory.
struct InMemory(u64);

impl StateMachine for InMemory {
    type Output = Vec<u8>;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        self.0 += 1;
        Ok(Vec::new())
    }

    fn snapshot(&self, out: &mut dyn std::io::Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(&self.0.to_be_bytes())?)
    }

    fn restore(&mut self, snapshot: &mut dyn std::io::Read, _: &mut Context) -> MachineResult<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        self.0 = u64::from_be_bytes(bytes);
        Ok(())
    }
}

/// A snapshot of a machine in the log's store, every few thousand entries, would cost as much as
/// the whole state, and nothing would need it.
#[tokio::test]
async fn machine_in_log_store_makes_snapshots_only_for_followers() {
    let cluster = Cluster::empty();
    let builder = |id| {
        let store = cluster.store(id);
        let machine = Durable::load(&store);
        let transport = cluster.network.endpoint(address(id));
        let mut options = node_options(id);
        options.log.snapshot_entries = Some(20);
        options.log.kept_entries = 5;
        let builder = prepare(store, machine, transport, options).unwrap();
        let handle = builder.host().transport_handle();
        cluster.network.listen(address(id), handle);
        builder
    };

    let first = builder(1)
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    status_when(&first, "it leads", |status| {
        status.raft.leader == Some(NodeId(1))
    })
    .await;
    for _ in 0..60 {
        first.propose("one more").await.unwrap();
    }
    let compacted = |status: &NodeStatus| status.raft.first_index > 40;
    let status = status_when(&first, "a compacted log", compacted).await;
    assert_eq!(status.raft.snapshot_index, 1, "made at the bootstrap");

    // A machine in memory cannot start from this store: no snapshot has the compacted entries.
    first.halt().await;
    let transport = cluster.network.endpoint(address(1));
    let other = prepare(cluster.store(1), InMemory(0), transport, node_options(1));
    let refused = other
        .unwrap()
        .start(Origin::Existing)
        .await
        .map(drop)
        .unwrap_err();
    let StartError::Node(Error::MissingState { applied: 1, .. }) = refused else {
        panic!("{refused:?}");
    };

    let first = builder(1).start(Origin::Existing).await.unwrap();
    let joining = builder(2).start(Origin::Join(vec![address(1)], JoinOptions::default()));
    let second = joining.await.unwrap();
    let count = second.query(Consistency::Linearizable, |machine| machine.count);
    assert_eq!(count.await.unwrap(), 60);
    assert!(first.status().await.unwrap().raft.snapshot_index > 40);
    second.halt().await;
    first.halt().await;
}

/// Regression: the deadlines overflowed, so the join failed, and the follower never got a snapshot.
#[tokio::test]
async fn node_joins_with_endless_timeouts() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.join_timeout = std::time::Duration::MAX;
        options.snapshot_timeout = std::time::Duration::MAX;
    });
    let mut cluster = cluster.start(&[1]).await;
    cluster.propose("before").await;
    cluster.join(2, 1).await;
    assert_eq!(cluster.agreed(1).await.len(), 1);
}

/// Regression: the join continued in the background, and kept its group in use until its timeout.
#[tokio::test]
async fn dropped_join_frees_its_group_and_can_be_repeated() {
    let cluster = Cluster::of(&[1]).await;
    let mut options = node_options(2);
    let leader = cluster.node(1);
    options.join_timeout = Duration::MAX;
    let host = cluster.network.host(options.host).unwrap();
    let store = cluster.store(2);
    let builder = || host.builder(store.clone(), Journal::default(), options.node.clone());
    let join = || {
        builder()
            .unwrap()
            .start(Origin::Join(vec![address(1)], JoinOptions::default()))
    };

    cluster.network.cut(&address(1), &address(2));
    tokio::select! {
        joined = join() => panic!("{:?}", joined.err()),
        _ = status_when(&leader, "a learner", |status| status.raft.membership.nodes.len() == 2) => {}
    }

    cluster.network.heal();
    let node = join().await.unwrap();
    assert_eq!((node.id(), leader.membership().nodes.len()), (NodeId(2), 2));
    node.halt().await;
}

/// Regression: a learner sends nothing by itself, so it never got the notice, and `leave` failed.
#[tokio::test]
async fn learner_that_was_removed_while_down_learns_of_it() {
    for has_snapshot in [true, false] {
        let mut cluster = Cluster::of(&[1]).await;
        if !has_snapshot {
            let lane = raft_rocks_driver::Lane::Snapshots;
            cluster.network.cut_lane(&address(1), &address(2), lane);
        }
        let mut options = JoinOptions::default();
        options.promote = false;
        let learner = cluster
            .builder(2)
            .start(Origin::Join(vec![address(1)], options));
        let learner = learner.await.unwrap();
        let leader = cluster.node(1);
        if has_snapshot {
            retried("a read", || learner.read(Consistency::Linearizable)).await;
        }

        learner.halt().await;
        retried("the removal", || leader.remove(2)).await;

        // The second start needs no notice.
        for _ in 0..2 {
            let learner = cluster.reopen(2).await;
            retried("its leave", || learner.leave()).await;
            let cause = crate::cluster::until("its stop", async || learner.stop_cause()).await;
            assert!(
                matches!(*cause, raft_rocks_driver::Error::Removed),
                "{cause}"
            );
            learner.leave().await.unwrap();
            let refused = learner.propose("late").await;
            assert_eq!(refused, Err(raft_rocks_driver::RequestError::Removed));
            cluster.halt(2).await;
            cluster.network.cut(&address(1), &address(2));
        }

        cluster.heal();
        raft_rocks_driver::destroy_replica(cluster.store(2), |_| Ok(())).unwrap();
        let joined = cluster
            .builder(2)
            .start(Origin::Join(vec![address(1)], JoinOptions::default()));
        assert_eq!(joined.await.unwrap().id(), 3);
    }
}

/// An application may pass the same origin at its next start, when the new cluster has grown.
#[tokio::test]
async fn repeated_force_only_restarts_the_node() {
    let mut cluster = Cluster::of(&[1]).await;
    cluster.shutdown().await;
    let forced = cluster.builder(1).start(forced_origin()).await.unwrap();
    let cluster_id = forced.cluster_id();
    assert_ne!(cluster_id, CLUSTER_ID);
    forced.halt().await;
    let again = cluster.builder(1).start(forced_origin()).await.unwrap();
    assert_eq!(again.cluster_id(), cluster_id);
}
