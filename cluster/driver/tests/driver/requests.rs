//! Proposals, reads and queries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft_rocks_cluster_testkit::{LocalNetwork, MemoryLog};
use raft_rocks_driver::{
    Consistency, JoinOptions, NodeId, Origin, Packet, RequestError, SendError, Session, Transport,
};

use crate::cluster::{
    Cluster, DEADLINE, address, commands, node_options, prepare, retried, status_when, until,
};
use crate::machines::{Journal, PANIC, pause};

#[tokio::test]
async fn command_is_applied_everywhere_and_returns_output() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    for place in 0..20_u64 {
        let proposed = leader.propose(format!("command {place}")).await.unwrap();
        assert_eq!(proposed.output, Some(place.to_be_bytes().to_vec()));
    }
    assert_eq!(cluster.agreed(20).await.len(), 20);
}

/// Regression: the panic stopped the node.
#[tokio::test]
async fn panic_in_query_reaches_caller_only() {
    let cluster = Cluster::of(&[1]).await;
    let node = cluster.leader().await;
    let asked = tokio::spawn(async move {
        node.query(Consistency::Stale, |_| panic!("on purpose"))
            .await
    });
    assert!(asked.await.unwrap_err().is_panic());
    cluster.propose("still there").await;
}

/// Regression: after a crash of the leader the request waited for its timeout: ten seconds.
#[tokio::test]
async fn request_ends_when_its_node_is_unreachable() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.peer.request_ticks = 100_000);
    let cluster = cluster.start(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    // A follower that has not heard of the leader would forward nothing.
    retried("a read", || follower.read(Consistency::Linearizable)).await;

    cluster.network.isolate(&address(leader.id()));
    let asking = follower.clone();
    let asked = tokio::spawn(async move { asking.propose("lost").await });
    // On a busy machine, the next leader may end it first.
    status_when(&follower, "it is under way", |status| {
        status.requests > 0 || asked.is_finished()
    })
    .await;

    // A transport reports a broken connection.
    follower
        .host()
        .transport_handle()
        .unreachable(&leader.host().options().address, None);
    let ended = tokio::time::timeout(DEADLINE, asked).await;
    assert!(ended.unwrap().unwrap().is_err());
    drop(leader);
}

#[tokio::test]
async fn repeated_command_is_applied_once() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    let session = |sequence| Session {
        client: 77,
        sequence,
        since: 0,
    };
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let first = leader.propose_in(session(1), "once").await.unwrap();
    leader.propose("between").await.unwrap();
    let again = follower.propose_in(session(1), "once").await.unwrap();
    assert_eq!(first.output, again.output);

    leader.propose_in(session(2), "next").await.unwrap();
    let stale = leader.propose_in(session(1), "once").await;
    assert_eq!(stale, Err(RequestError::StaleSequence));
    assert_eq!(cluster.agreed(3).await.len(), 3);
}

#[tokio::test]
async fn linearizable_read_sees_earlier_responses_on_every_node() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    for round in 1..=20 {
        cluster.propose("more").await;
        for node in cluster.nodes.values() {
            let seen = retried("a read", || {
                node.query(Consistency::Linearizable, |journal| journal.commands.len())
            });
            assert_eq!(seen.await, round);
        }
    }

    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    assert!(leader.read(Consistency::Leader).await.is_ok());
    let refused = follower.read(Consistency::Leader).await;
    assert!(matches!(refused, Err(RequestError::NotLeader { .. })));
    assert!(follower.read(Consistency::Stale).await.is_ok());
}

#[tokio::test]
async fn preprocessor_changes_or_rejects_command() {
    let mut cluster = Cluster::empty();
    cluster.machine.stamp = Some(b'!');
    let cluster = cluster.start(&[1, 2, 3]).await;
    let follower = cluster.follower().await;
    retried("a proposal", || follower.propose("stamped")).await;
    assert_eq!(cluster.agreed(1).await, [b"!stamped"]);
    let refused = cluster.leader().await.propose("").await;
    assert!(
        matches!(refused, Err(RequestError::Rejected(_))),
        "{refused:?}"
    );
}

#[tokio::test]
async fn request_over_the_limit_waits() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.requests_max = 2);
    let cluster = cluster.start(&[1]).await;
    let node = cluster.node(1);
    cluster.machine.pause.store(100, Ordering::SeqCst);

    let propose = |name: &'static str| {
        let node = node.clone();
        async move { node.propose(name).await }
    };
    let (one, two, waits, status) = tokio::join!(
        propose("one"),
        propose("two"),
        propose("waits"),
        node.status()
    );
    assert!(status.unwrap().requests <= 2);
    assert!(one.is_ok() && two.is_ok() && waits.is_ok());
    assert_eq!(commands(&node).await.len(), 3);
}

#[tokio::test]
async fn slow_machine_delays_no_commit() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.peer.committed_bytes_max = 2 << 10;
    });
    let cluster = cluster.start(&[1]).await;
    let node = cluster.node(1);
    cluster.machine.pause.store(5, Ordering::SeqCst);

    let mut proposals = tokio::task::JoinSet::new();
    for number in 0..200_u32 {
        let node = node.clone();
        proposals.spawn(async move {
            let command = [&number.to_be_bytes()[..], &[0; 1000]].concat();
            node.propose(command).await
        });
    }

    let status = status_when(&node, "all are committed", |status| {
        status.raft.commit > 200
    })
    .await;
    assert!(status.raft.applied < status.raft.commit, "{status:?}");

    let answers = proposals.join_all().await;
    let mut places: Vec<_> = answers
        .into_iter()
        .map(|answer| answer.unwrap().output)
        .collect();
    places.sort();
    places.dedup();
    assert_eq!(places.len(), 200);
}

#[tokio::test]
async fn node_with_failed_log_stops_with_cause() {
    let network = LocalNetwork::new(0);
    let log = MemoryLog::new([1; 16]);
    let transport = network.endpoint(address(1));
    let builder = prepare(log.clone(), Journal::default(), transport, node_options(1));
    let node = builder
        .unwrap()
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    status_when(&node, "it leads", |status| {
        status.raft.leader == Some(NodeId(1))
    })
    .await;
    node.propose("before").await.unwrap();

    log.fail();
    // The write of a commit index may have noticed the failure.
    let lost = node.propose("lost").await.unwrap_err();
    assert!(!lost.is_retryable(), "{lost:?}");
    node.stopped().await;

    let refused = node.propose("after").await.unwrap_err();
    let RequestError::Stopped { cause } = refused else {
        panic!("{refused:?}");
    };
    assert!(cause.contains("injected fault"), "{cause}");
    node.shutdown().await;
}

#[tokio::test]
async fn panic_in_machine_stops_node_and_ends_requests() {
    let cluster = Cluster::of(&[1]).await;
    let node = cluster.node(1);
    until("it leads", || async {
        (node.leader().leader == Some(NodeId(1))).then_some(())
    })
    .await;
    let lost = node.propose(PANIC).await;
    assert_eq!(lost, Err(RequestError::OutcomeUnknown));
    let cause = node.stopped().await.to_string();
    assert!(
        cause.contains("the entries 3 to 3 of group 0: it panicked")
            && cause.contains("on purpose"),
        "{cause}"
    );
}

fn accepts_entries(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject
}

/// Returns late from the call that acknowledges entries.
struct ReturnsLate(Arc<dyn Transport>);

impl Transport for ReturnsLate {
    fn send(&self, to: &str, packet: Packet) -> Result<(), SendError> {
        let is_late = packet.raft_messages().iter().any(accepts_entries);
        let sent = self.0.send(to, packet);
        if is_late {
            pause(Duration::from_millis(50));
        }
        sent
    }
}

/// Regression: the leader committed a command before its follower knew that it had the entry, and a
/// client of the follower did not find what it had just written.
#[tokio::test]
async fn client_reads_what_its_node_has_forwarded() {
    let cluster = Cluster::of(&[1]).await;
    let transport = ReturnsLate(cluster.network.endpoint(address(2)));
    let builder = cluster.builder_on(2, cluster.store(2), Arc::new(transport));
    let join = JoinOptions::default();
    let node = builder
        .start(Origin::Join(vec![address(1)], join))
        .await
        .unwrap();
    status_when(&node, "it is a voter", |status| {
        status.raft.conf_state.get_voters().contains(&2)
    })
    .await;

    for count in 1..=3 {
        node.propose("forwarded").await.unwrap();
        assert_eq!(commands(&node).await.len(), count);
    }
    node.halt().await;
}

/// Panics when it sends a message of this type.
struct PanicsAt(MessageType, Arc<dyn Transport>);

impl Transport for PanicsAt {
    fn send(&self, to: &str, packet: Packet) -> Result<(), SendError> {
        let mut messages = packet.raft_messages().iter();
        assert!(
            !messages.any(|message| message.get_msg_type() == self.0),
            "as planned"
        );
        self.1.send(to, packet)
    }
}

#[tokio::test]
async fn panic_in_transport_stops_node() {
    // The first leaves from the thread that syncs, the second from the raft task.
    for kind in [
        MessageType::MsgAppendResponse,
        MessageType::MsgHeartbeatResponse,
    ] {
        let cluster = Cluster::of(&[1]).await;
        let transport = PanicsAt(kind, cluster.network.endpoint(address(2)));
        let builder = cluster.builder_on(2, cluster.store(2), Arc::new(transport));
        let join = JoinOptions::default();
        let node = builder
            .start(Origin::Join(vec![address(1)], join))
            .await
            .unwrap();
        let cause = until("it has stopped", || async { node.stop_cause() });
        assert_eq!(
            cause.await.to_string(),
            "the transport panicked",
            "{kind:?}"
        );
    }
}
