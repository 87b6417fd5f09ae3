//! Ticks during slow syncs and slow applies.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft_rocks_driver::{NodeId, Origin, Packet, SendError, Transport};

use crate::cluster::{CLUSTER_ID, Cluster, TestNode, address, retried, status_when, until};
use crate::slow_store::SlowStore;

/// Long enough for a loaded machine.
const TICK: Duration = Duration::from_millis(200);

/// Counts the heartbeats to node 2, one per tick.
struct Listening {
    inner: Arc<dyn Transport>,
    heartbeats: Arc<AtomicU64>,
}

impl Transport for Listening {
    fn send(&self, to: &str, packet: Packet) -> Result<(), SendError> {
        let is_heartbeat = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeat;
        if packet.to == 2 && packet.raft_messages().iter().any(is_heartbeat) {
            self.heartbeats.fetch_add(1, Ordering::SeqCst);
        }
        self.inner.send(to, packet)
    }
}

struct Watched {
    cluster: Cluster,
    leader: TestNode,
    store: SlowStore,
    heartbeats: Arc<AtomicU64>,
}

/// Starts a cluster whose leader, node 1, has a slow disk and reads all entries from it.
async fn watched() -> Watched {
    watched_with(|_| {}).await
}

async fn watched_with(adapt: fn(&mut crate::cluster::Options)) -> Watched {
    let mut cluster = Cluster::empty();
    cluster.store_options.entry_cache_bytes = Some(0);
    cluster.adapt = Box::new(move |options| {
        adapt(options);
        options.host.tick = TICK;
        options.peer.heartbeat_ticks = 1;
    });

    let store = SlowStore::new(cluster.store(1));
    let heartbeats = Arc::default();
    let transport = Arc::new(Listening {
        inner: cluster.network.endpoint(address(1)),
        heartbeats: Arc::clone(&heartbeats),
    });

    let first = cluster.builder_on(1, store.clone(), transport);
    let others = [2, 3].map(|id| (id, cluster.builder(id)));
    let mut members = vec![first.node_info(1).unwrap()];
    members.extend(
        others
            .iter()
            .map(|(id, builder)| builder.node_info(*id).unwrap()),
    );

    let leader = first
        .start(Origin::BootstrapWith {
            id: NodeId(1),
            cluster_id: CLUSTER_ID,
            members: members.clone(),
        })
        .await
        .unwrap();
    for (id, other) in others {
        let node = other
            .start(Origin::BootstrapWith {
                id: NodeId(id),
                cluster_id: CLUSTER_ID,
                members: members.clone(),
            })
            .await;
        cluster.nodes.insert(id, node.unwrap());
    }

    until("node 1 leads", || async {
        if leader.leader().leader.is_none() {
            leader.campaign();
        } else if leader.leader().leader != Some(NodeId(1)) {
            let _ = leader.transfer_leader(1).await;
        }
        (leader.leader().leader == Some(NodeId(1))).then_some(())
    })
    .await;
    leader.propose("warm").await.unwrap();
    Watched {
        cluster,
        leader,
        store,
        heartbeats,
    }
}

impl Watched {
    /// Proposes a command before each of several heartbeats, and checks that none of the commands
    /// has completed.
    async fn assert_ticks_while_commands_wait(&self) {
        let mut proposals = tokio::task::JoinSet::new();
        let heartbeats = || self.heartbeats.load(Ordering::SeqCst);
        for _ in 0..6 {
            let leader = self.leader.clone();
            let before = heartbeats();
            proposals.spawn(async move { leader.propose("waits").await });
            until("a heartbeat", async || {
                (heartbeats() > before).then_some(())
            })
            .await;
        }
        assert!(proposals.try_join_next().is_none());
        assert_eq!(self.leader.leader().leader, Some(NodeId(1)));
    }
}

/// The pause between two proposals, so that each has its own write.
const PAUSE: Duration = Duration::from_millis(1);

async fn propose_some(node: &TestNode, count: usize) {
    let mut proposals = tokio::task::JoinSet::new();
    for number in 0..count {
        let node = node.clone();
        proposals.spawn(async move { node.propose(number.to_string()).await.unwrap() });
        tokio::time::sleep(PAUSE).await;
    }
    proposals.join_all().await;
}

#[tokio::test]
async fn slow_sync_does_not_delay_tick() {
    let watched = watched_with(|options| options.peer.stall_ticks = 0).await;
    watched.store.delay_ms.store(600_000, Ordering::SeqCst);
    watched.assert_ticks_while_commands_wait().await;
}

/// Regression: a leader may choose node 3 among equal followers. The others refused that node for
/// its priority, which cost another term.
async fn with_low_priority_of_node_3() -> Watched {
    let watched =
        watched_with(|options| options.peer.priority = (options.host.address != address(3)).into())
            .await;
    watched.cluster.agreed(1).await;
    watched
}

#[tokio::test]
async fn shutdown_hands_over_despite_priorities() {
    let watched = with_low_priority_of_node_3().await;
    let term = watched.leader.leader().term;
    let other = watched.cluster.node(2);
    watched.leader.shutdown().await;
    let next = until("another node leads", || async {
        Some(other.leader()).filter(|known| known.leader > Some(NodeId(1)))
    });
    assert_eq!(next.await.term, term + 1);
}

/// Regression: a leader whose disk hung kept leading, and no command was applied.
#[tokio::test]
async fn leader_with_a_hanging_disk_hands_over() {
    let watched = with_low_priority_of_node_3().await;
    let term = watched.leader.leader().term;

    watched.store.delay_ms.store(60_000, Ordering::SeqCst);
    let leader = watched.leader.clone();
    let other = watched.cluster.node(2);
    let stuck = tokio::spawn(async move { leader.propose("stuck").await });
    until("another node leads", || async {
        let known = other.leader().leader;
        (known == Some(NodeId(2)) || known == Some(NodeId(3))).then_some(())
    })
    .await;
    assert_eq!(other.leader().term, term + 1, "the transfer has failed");

    watched.cluster.propose("after").await;
    // The new leader has the entry that the old one could not store.
    let commands = watched.cluster.agreed(3).await;
    assert_eq!(commands, ["warm", "stuck", "after"].map(Vec::from));
    // Through the node with the hanging disk as well.
    watched.leader.propose("forwarded").await.unwrap();
    stuck.abort();
}

#[cfg(feature = "unreleased-raft")]
#[tokio::test]
async fn leader_applies_entries_before_its_disk_has_them() {
    let watched = watched_with(|options| {
        options.peer.apply_unpersisted_max = 1_000;
        options.peer.stall_ticks = 0;
    })
    .await;
    watched.store.delay_ms.store(600_000, Ordering::SeqCst);
    propose_some(&watched.leader, 10).await;
    assert_eq!(watched.leader.leader().leader, Some(NodeId(1)));
}

/// A leader that applies entries early is in this state after a power cut.
#[tokio::test]
async fn machine_that_is_ahead_of_its_log_applies_nothing_twice() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    cluster.propose("durable").await;
    cluster.agreed(1).await;

    let ahead = cluster.follower().await.id().0;
    cluster.halt(ahead).await;
    let early = || async { cluster.leader().await.propose("early").await };
    let index = retried("a proposal", early).await.index;
    assert!(cluster.store(ahead).log_range().end <= index);

    cluster.machine.commands = cluster.agreed(2).await;
    cluster.machine.stored = Some(index);
    cluster.reopen(ahead).await;
    cluster.propose("later").await;
    assert_eq!(
        cluster.agreed(3).await,
        ["durable", "early", "later"].map(Vec::from)
    );
}

#[tokio::test]
async fn slow_apply_does_not_delay_tick() {
    let watched = watched().await;
    watched.cluster.machine.held.store(true, Ordering::SeqCst);
    watched.assert_ticks_while_commands_wait().await;
    watched.cluster.machine.held.store(false, Ordering::SeqCst);
}

/// Regression: the leader read up to 32 MiB between two ticks.
#[tokio::test]
async fn entries_of_a_lagging_follower_are_read_beside_the_ticks() {
    let mut watched = watched().await;
    watched.cluster.halt(3).await;
    propose_some(&watched.leader, 100).await;
    let last = watched.leader.status().await.unwrap().raft.commit;
    let follower = watched.cluster.reopen(3).await;
    status_when(&follower, "it has all entries", |status| {
        status.raft.commit >= last
    })
    .await;
    assert!(watched.store.deferred.load(Ordering::SeqCst) > 0);
}
