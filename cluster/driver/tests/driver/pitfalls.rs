//! Known pitfalls of drivers, with one test each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_rocks_cluster_testkit::{Faults, LocalNetwork, MemoryLog};
use raft_rocks_driver::{
    Builder, Consistency, Lane, NodeId, NodeInfo, Origin, RequestError, StartError,
};

use crate::cluster::{
    CLUSTER_ID, Cluster, TestNode, address, commands, node_options, prepare, retried, status_when,
    until,
};
use crate::machines::{Durable, Journal, pause};

/// Syncs writes on a thread until the returned flag is cleared.
fn keep_syncing(log: &MemoryLog) -> (Arc<AtomicBool>, std::thread::JoinHandle<()>) {
    let is_syncing = Arc::new(AtomicBool::new(true));
    let log = log.clone();
    let goes_on = Arc::clone(&is_syncing);
    let thread = std::thread::spawn(move || {
        while goes_on.load(Ordering::SeqCst) {
            if !log.sync_one() {
                pause(Duration::from_millis(1));
            }
        }
    });
    (is_syncing, thread)
}

fn on_memory(log: MemoryLog) -> Builder<MemoryLog, Journal> {
    let network = LocalNetwork::new(0);
    let mut options = node_options(1);
    options.log.snapshot_entries = Some(20);
    options.log.kept_entries = 5;
    prepare(
        log,
        Journal::default(),
        network.endpoint(address(1)),
        options,
    )
    .unwrap()
}

/// 1. A hard state saved before its entries, or apart from its snapshot: the node never starts
///    again. Here it starts from every prefix of its writes, with all acknowledged commands.
#[tokio::test]
async fn pitfall_1_node_starts_from_every_prefix_of_writes() {
    let log = MemoryLog::with_held_syncs([1; 16]);
    let (is_syncing, thread) = keep_syncing(&log);
    let node = on_memory(log.clone())
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    status_when(&node, "it leads", |status| {
        status.raft.leader == Some(NodeId(1))
    })
    .await;
    for number in 0..50_u32 {
        node.propose(number.to_be_bytes()).await.unwrap();
    }

    is_syncing.store(false, Ordering::SeqCst);
    thread.join().unwrap();
    let mut unacknowledged = tokio::task::JoinSet::new();
    for number in 50..90_u32 {
        let node = node.clone();
        unacknowledged.spawn(async move { node.propose(number.to_be_bytes()).await });
        tokio::task::yield_now().await;
    }
    until("writes wait", || async {
        (log.unsynced() > 0).then_some(())
    })
    .await;

    for kept in 0..=log.unsynced() {
        let left = log.after_crash(kept);
        let (is_syncing, thread) = keep_syncing(&left);
        let again = on_memory(left).start(Origin::Existing).await.unwrap();
        status_when(&again, "it leads", |status| {
            status.raft.leader == Some(NodeId(1))
        })
        .await;
        let seen = again
            .query(Consistency::Linearizable, |journal| journal.commands.len())
            .await;
        assert!(seen.clone().unwrap() >= 50, "{seen:?} after {kept} writes");
        again.halt().await;
        is_syncing.store(false, Ordering::SeqCst);
        thread.join().unwrap();
    }
    node.halt().await;
}

/// 2. `Config.applied = hard_state.commit` at a start: entries are skipped after a crash, or
///    applied twice to a durable machine.
#[tokio::test]
async fn pitfall_2_entries_are_applied_once_over_restarts() {
    let cluster = Cluster::empty();
    let network = LocalNetwork::new(0);
    let mut expected = 0;
    for round in 0..4 {
        let store = cluster.store(1);
        let machine = Durable::load(&store);
        let transport = network.endpoint(address(1));
        let builder = prepare(store, machine, transport, node_options(1)).unwrap();
        let node = match round {
            0 => builder.start(Origin::Bootstrap(NodeId(1))).await.unwrap(),
            _ => builder.start(Origin::Existing).await.unwrap(),
        };

        status_when(&node, "it leads", |status| {
            status.raft.leader == Some(NodeId(1))
        })
        .await;
        let seen = node.query(Consistency::Linearizable, |machine| machine.count);
        assert_eq!(seen.await.unwrap(), expected);
        for _ in 0..25 {
            node.propose("one more").await.unwrap();
            expected += 1;
        }
        node.halt().await;
    }

    // A machine in memory, with a snapshot below the commit index.
    let mut cluster = Cluster::of(&[1]).await;
    for number in 0..30 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.halt(1).await;
    cluster.reopen(1).await;
    assert_eq!(cluster.agreed(30).await.len(), 30);
}

async fn compacted(node: &TestNode) {
    status_when(node, "its log is compacted", |status| {
        status.raft.first_index > 20
    })
    .await;
}

fn compacting() -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.log.snapshot_entries = Some(20);
        options.log.kept_entries = 5;
    });
    cluster
}

/// 3. The state machine is not restored from the snapshot at a restart.
#[tokio::test]
async fn pitfall_3_restart_restores_machine_from_snapshot() {
    let mut cluster = compacting().start(&[1]).await;
    for number in 0..50 {
        cluster.propose(&number.to_string()).await;
    }
    compacted(&cluster.node(1)).await;

    cluster.halt(1).await;
    cluster.reopen(1).await;
    let expected: Vec<_> = (0..50)
        .map(|number| number.to_string().into_bytes())
        .collect();
    assert_eq!(cluster.agreed(50).await, expected);
}

/// 4. A snapshot labelled with another index than that of its data: a restored node lacks commands,
///    or has some twice.
#[tokio::test]
async fn pitfall_4_snapshot_under_load_leaves_no_gap() {
    let mut cluster = compacting().start(&[1]).await;
    let node = cluster.node(1);
    let go_on = Arc::new(AtomicBool::new(true));
    let load = {
        let go_on = Arc::clone(&go_on);
        tokio::spawn(async move {
            let mut number = 0;
            while go_on.load(Ordering::SeqCst) {
                node.propose(number.to_string()).await.unwrap();
                number += 1;
            }
            number
        })
    };

    compacted(&cluster.node(1)).await;
    for id in 2..=4 {
        let node = cluster.join(id, 1).await;
        status_when(&node, "it is a voter", |status| {
            status.raft.conf_state.get_voters().contains(&id)
        })
        .await;
    }

    go_on.store(false, Ordering::SeqCst);
    let count: usize = load.await.unwrap();
    let expected: Vec<_> = (0..count)
        .map(|number| number.to_string().into_bytes())
        .collect();
    assert_eq!(cluster.agreed(count).await, expected);
}

/// 5. Responses matched by order or by a counter per node: wrong ones after a change of leaders.
#[tokio::test]
async fn pitfall_5_output_belongs_to_its_command_over_leader_changes() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    let mut applied = 0;
    for round in 0..5 {
        let old = cluster.leader().await;
        let mut asked = tokio::task::JoinSet::new();
        let ask = |asked: &mut tokio::task::JoinSet<_>, node: &TestNode, name: String| {
            let node = node.clone();
            asked.spawn(async move {
                let ended = node.propose(name.clone()).await;
                (name.into_bytes(), ended)
            });
        };

        for number in 0..20 {
            ask(&mut asked, &old, format!("{round} before {number}"));
        }
        tokio::task::yield_now().await;
        cluster.network.isolate(&address(old.id()));
        for number in 0..20 {
            ask(&mut asked, &old, format!("{round} cut {number}"));
        }

        let new = until("another leads", || async {
            let others = cluster.nodes.values().filter(|node| node.id() != old.id());
            let led = |node: &&TestNode| ![None, Some(old.id())].contains(&node.leader().leader);
            others.clone().find(led).cloned()
        })
        .await;
        for number in 0..20 {
            ask(&mut asked, &new, format!("{round} after {number}"));
        }

        // They end when the old leader hears of the new one, or earlier.
        cluster.propose(&format!("{round} last")).await;
        cluster.heal();
        let ended = asked.join_all().await;

        let journal = cluster.agreed(1).await;
        for (name, ended) in ended {
            let count = journal.iter().filter(|command| **command == name).count();
            match ended {
                Ok(proposed) => {
                    let place = proposed.output.unwrap().try_into().unwrap();
                    assert_eq!(journal[u64::from_be_bytes(place) as usize], name);
                    applied += 1;
                }
                Err(RequestError::OutcomeUnknown) => assert!(count <= 1),
                Err(e) => {
                    assert!(e.is_retryable(), "{e}");
                    assert_eq!(count, 0, "{e}, and it was applied");
                }
            }
        }
    }
    assert!(applied > 50, "{applied}");
}

/// 6. Reordered messages; a slow peer that blocks others; a peer that gets no messages because its
///    snapshot was never reported. Here a snapshot stream breaks, and the new member catches up
///    without delaying others.
#[tokio::test]
async fn pitfall_6_broken_snapshot_stream_blocks_no_peer() {
    let mut cluster = compacting();
    let base = cluster.adapt;
    cluster.adapt = Box::new(move |options: &mut crate::cluster::Options| {
        base(options);
        options.snapshot_timeout = Duration::from_millis(300);
    });
    let mut cluster = cluster.start(&[1, 2, 3]).await;
    for number in 0..50 {
        cluster.propose(&number.to_string()).await;
    }
    let leader = cluster.leader().await;
    compacted(&leader).await;

    let ways = [1, 2, 3].map(|id| (address(id), address(4)));
    for (from, to) in &ways {
        cluster.network.cut_lane(from, to, Lane::Snapshots);
    }
    let newcomer = cluster.join(4, leader.id().0).await;
    status_when(&leader, "a snapshot stream starts", |status| {
        let of_4 = status
            .raft
            .progress
            .iter()
            .find(|follower| follower.id == 4);
        of_4.is_some_and(|follower| follower.pending_snapshot > 0)
    })
    .await;
    status_when(&leader, "the failure is reported", |status| {
        let of_4 = status
            .raft
            .progress
            .iter()
            .find(|follower| follower.id == 4);
        of_4.is_some_and(|follower| follower.pending_snapshot == 0)
    })
    .await;

    for number in 50..60 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.heal();
    status_when(&newcomer, "it has caught up", |status| {
        status.raft.applied > 60
    })
    .await;
    assert_eq!(cluster.agreed(60).await.len(), 60);

    // Reordered messages do no harm.
    cluster.network.set_faults(Faults {
        reorder: 300,
        duplicate: 300,
        jitter: Duration::from_millis(3),
        ..Faults::default()
    });
    for number in 60..90 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.heal();
    let journal = cluster.agreed(90).await;
    assert_eq!(journal.iter().collect::<BTreeSet<_>>().len(), 90);
}

/// 7. A timeout for a whole snapshot: large ones never finish. This one takes many times the
///    timeout of the sender.
#[tokio::test]
async fn pitfall_7_slow_snapshot_does_not_time_out() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.snapshot_timeout = Duration::from_millis(400));
    let mut cluster = cluster.start(&[1]).await;
    for number in 0..40_u8 {
        let node = cluster.node(1);
        node.propose(vec![number; 512 << 10]).await.unwrap();
    }

    let node = cluster.node(1);
    cluster.network.set_faults(Faults {
        delay: Duration::from_millis(100),
        ..Faults::default()
    });
    let begun = std::time::Instant::now();
    let newcomer = cluster.join(2, node.id().0).await;
    status_when(&newcomer, "it has the snapshot", |status| {
        status.raft.first_index > 40
    })
    .await;
    assert!(begun.elapsed() > 2 * Duration::from_millis(400));
    cluster.heal();
    assert_eq!(cluster.agreed(40).await.len(), 40);
}

/// 8. A wiped node that restarts with its old id may vote twice. Here its store id is refused, and
///    it returns with a new id.
#[tokio::test]
async fn pitfall_8_wiped_node_is_refused_under_its_old_id() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    cluster.propose("before").await;
    let wiped = cluster.follower().await.id().0;
    let mut members = cluster
        .leader()
        .await
        .status()
        .await
        .unwrap()
        .raft
        .membership
        .nodes;

    cluster.halt(wiped).await;
    std::fs::remove_dir_all(cluster.dir(wiped)).unwrap();
    let impostor = cluster.builder(wiped);
    // A node starts only if its entry among the members has the id of its new store.
    members[wiped as usize - 1] = impostor.node_info(wiped).unwrap();
    let impostor = impostor
        .start(Origin::BootstrapWith {
            id: NodeId(wiped),
            cluster_id: CLUSTER_ID,
            members,
        })
        .await
        .unwrap();

    let leader = cluster.leader().await;
    impostor.campaign();
    status_when(&leader, "the impostor is refused", |status| {
        status.packets_refused > 0
    })
    .await;

    // The impostor has no vote: without another node there is no majority.
    let third = [1, 2, 3]
        .into_iter()
        .find(|id| ![wiped, leader.id().0].contains(id))
        .unwrap();
    let before = leader.status().await.unwrap().packets_refused;
    cluster.halt(third).await;
    status_when(&leader, "the leader steps down", |status| {
        status.raft.leader.is_none()
    })
    .await;
    status_when(
        &leader,
        "several more packets of the impostor are refused",
        |status| status.packets_refused > before + 5,
    )
    .await;
    assert_eq!(leader.leader().leader, None);

    // The wiped node is removed, and joins under a new id.
    cluster.reopen(third).await;
    impostor.halt().await;
    drop(impostor);
    let leader = cluster.leader().await;
    retried("a removal", || leader.remove(wiped)).await;
    std::fs::remove_dir_all(cluster.dir(wiped)).unwrap();
    let back = cluster
        .builder(wiped)
        .start(Origin::Join(vec![address(leader.id())], Default::default()))
        .await;
    assert_eq!(back.unwrap().id(), 4);
}

/// 9. 0.0.0.0 or [::] as an advertised address; a removed node that disturbs elections.
#[tokio::test]
async fn pitfall_9_wildcard_is_refused_and_removed_node_is_quiet() {
    let network = LocalNetwork::new(0);
    for wildcard in ["0.0.0.0:7000", "[::]:7000", "http://0.0.0.0:1", ""] {
        let log = MemoryLog::new([1; 16]);
        let machine = Journal::default();
        let options = crate::cluster::Options::new(wildcard);
        let refused = prepare(log, machine, network.endpoint("x"), options).map(drop);
        assert!(
            matches!(refused, Err(StartError::InvalidOption { .. })),
            "{wildcard}"
        );
    }

    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    let removed = cluster.follower().await;
    cluster.network.isolate(&address(removed.id()));
    let leader = cluster.leader().await;
    retried("a removal", || leader.remove(removed.id())).await;
    let term = leader.leader().term;

    cluster.network.heal();
    // It never receives the entry that removes it, and requests votes.
    status_when(&removed, "it knows", |status| status.removed).await;
    assert_eq!(removed.propose("no").await, Err(RequestError::Removed));
    cluster.nodes.remove(&removed.id().0);
    cluster.propose("undisturbed").await;
    assert_eq!(cluster.leader().await.leader().term, term);
}

/// 10. An unreachable new member stops the nodes that apply its membership.
#[tokio::test]
async fn pitfall_10_unreachable_new_member_stops_no_node() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let mut nowhere = NodeInfo::new(9, "nowhere");
    nowhere.store_id = vec![9; 16];
    retried("a learner", || leader.add_learner(nowhere.clone())).await;
    for number in 0..50 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.agreed(50).await;
    assert_eq!(cluster.leader().await.leader(), leader.leader());
    assert_eq!(commands(&leader).await.len(), 50);
}
