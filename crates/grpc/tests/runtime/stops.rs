//! The ways in which a node stops, and the ends of its waiting calls.

use std::time::Duration;

use raft_rocks_grpc::{AdminClient, Consistency, ErrorKind, Node, Phase};
use raft_rocks_testkit::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::wait_for;
use crate::echo::Echo;
use crate::machine::{Counter, count};
use crate::steady::{SHORT, assert_fails, begin, hang, in_time, single, steady, steady_of};

fn last_index<M>(node: &Node<M>) -> u64 {
    node.status().raft.unwrap().last_index
}

async fn wait_for_entry<M>(node: &Node<M>, index: u64) {
    wait_for(node, |status| {
        status.raft.as_ref().unwrap().last_index >= index
    })
    .await;
}

#[tokio::test]
async fn stop_ends_each_waiting_call_with_its_kind_while_the_thread_hangs() {
    let mut cluster = steady(2).formed().await;
    cluster.kill(2).await;
    let node = cluster.node(1).with_timeout(Duration::MAX);

    let index = last_index(&node);
    let read = begin(node.query(Consistency::Linearizable, |_, _| ()));
    let proposed = begin(node.propose("x"));
    wait_for_entry(&node, index + 1).await;

    // Some of the commands are queued, and the others wait for capacity.
    let gate = hang(&node).await;
    let waiting = Vec::from_iter((0..20).map(|_| begin(node.propose(vec![0; 1 << 20]))));
    let snapshot = begin(node.snapshot());
    let removal = begin(node.remove(2));
    let watch = begin(node.wait_for(|_| false));

    let stop = node.with_timeout(SHORT).stop().await;
    assert_fails(stop, ErrorKind::OutcomeUnknown, "check its disk");
    assert_fails(
        in_time(proposed).await,
        ErrorKind::OutcomeUnknown,
        "stopped",
    );
    assert_fails(in_time(read).await, ErrorKind::Stopped, "stopped");
    assert_fails(in_time(snapshot).await, ErrorKind::Stopped, "stopped");
    assert_fails(in_time(removal).await, ErrorKind::Stopped, "stopped");
    assert_fails(in_time(watch).await, ErrorKind::Stopped, "stopped");
    for command in waiting {
        assert_fails(in_time(command).await, ErrorKind::Stopped, "stopped");
    }

    drop(gate);
    in_time(node.stopped()).await.unwrap();
    assert_fails(node.propose("x").await, ErrorKind::Stopped, "stopped");
    assert_fails(node.store(), ErrorKind::Stopped, "stopped");
}

#[tokio::test]
async fn stop_of_its_proposer_leaves_a_forwarded_command_unknown() {
    let cluster = steady(2).formed().await;
    let follower = cluster.node(2);
    let _gate = hang(cluster.node(1)).await;

    // The thread starts its tasks in their order.
    let forwarded = begin(follower.propose("x"));
    follower.query(Consistency::Local, |_, _| ()).await.unwrap();
    follower.stop().await.unwrap();

    assert!(forwarded.await.unwrap_err().is_outcome_unknown());
}

#[tokio::test]
async fn shutdown_of_a_node_without_a_cluster_awaits_no_handover() {
    let mut cluster = steady(2);
    let options = cluster.options(1).tick(Duration::from_secs(60));
    let node = cluster.start_with(1, options).await;
    let proposal = begin(node.propose("x"));
    let init = begin(node.init());

    in_time(node.shutdown()).await.unwrap();
    assert_fails(proposal.await, ErrorKind::Stopped, "stopped");
    assert_fails(init.await, ErrorKind::Stopped, "stopped");
}

#[tokio::test]
async fn shutdown_hands_over_and_completes_the_commands_in_progress() {
    let cluster = steady(3).formed().await;

    let proposal = begin(cluster.node(1).propose("x"));
    cluster.node(1).shutdown().await.unwrap();
    assert_eq!(proposal.await.unwrap(), 1);

    // Only a handover raises the term of the node that has stopped.
    let term = cluster.node(1).status().raft.unwrap().term;
    let leader = cluster.leader().await;
    assert_eq!(cluster.node(leader).status().leading_term, Some(term));

    let follower = cluster.node(if leader == 2 { 3 } else { 2 });
    assert_eq!(count(follower, "x").await, 1);
    let forwarded = begin(follower.propose("x"));
    follower.shutdown().await.unwrap();
    assert_eq!(forwarded.await.unwrap(), 2);
}

#[tokio::test]
async fn failing_or_panicking_machine_stops_the_node_with_its_cause() {
    for command in ["fail", "panic"] {
        let cluster = steady_of::<Echo>(1).formed().await;
        let node = cluster.node(1);

        assert!(
            node.propose(command)
                .await
                .unwrap_err()
                .is_outcome_unknown()
        );
        assert_fails(
            in_time(node.stopped()).await,
            ErrorKind::Failed,
            "as commanded",
        );
        assert_fails(node.propose("x").await, ErrorKind::Stopped, "as commanded");
        assert_fails(node.shutdown().await, ErrorKind::Failed, "as commanded");
        assert_eq!(node.status().phase, Phase::Stopped);
        assert_eq!(node.status().leading_term, None);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn failed_write_stops_the_node_and_loses_no_command() {
    let (mut cluster, node) = single().await;
    node.propose("x").await.unwrap();

    let gate = hang(&node).await;
    raft_rocks_testkit::fail_wal_writes(&node.store().unwrap()).unwrap();
    let failing = begin(node.propose("y"));
    drop(gate);

    assert!(!failing.await.unwrap_err().is_retryable());
    assert_fails(in_time(node.stopped()).await, ErrorKind::Failed, "No space");
    assert_eq!(count(&cluster.start(1).await, "x").await, 1);
}

#[tokio::test]
async fn drop_of_the_last_handle_frees_the_directory_and_the_port() {
    let (mut cluster, node) = single().await;
    drop(cluster.take(1));
    node.propose("x").await.unwrap();

    let _routes = node.routes();
    drop(node);
    let start = async || {
        Node::start(cluster.dir(1), Counter, cluster.options(1))
            .await
            .ok()
    };
    assert_eq!(count(&until("a restart", start).await, "x").await, 1);
}

#[test]
fn drop_of_the_runtime_stops_the_node() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let mut runtime = || builder.enable_all().build().unwrap();

    let (mut cluster, used) = runtime().block_on(single());
    let just_started = runtime().block_on(cluster.start(1));

    for node in [used, just_started] {
        assert_eq!(node.status().phase, Phase::Stopped);
        assert_fails(
            runtime().block_on(node.propose("x")),
            ErrorKind::Stopped,
            "stopped",
        );
        runtime().block_on(node.shutdown()).unwrap();
    }
}

/// Regression: a task held the listener after the server had ended.
#[tokio::test]
async fn port_and_directory_are_free_after_a_stop() {
    for mut cluster in [steady(1), steady(1).with_tls()] {
        let tls = cluster.tls(raft_rocks_grpc::Party::Client);
        for _ in 0..3 {
            cluster.start(1).await;
            let _client = AdminClient::connect(&cluster.address(1), tls.as_ref()).await;
            cluster.kill(1).await;
        }
    }
}

/// Regression: a silent connection stayed open, and blocked the shutdown.
#[tokio::test]
async fn silent_connection_is_closed_and_does_not_block_the_stop() {
    let clusters = [
        steady(1).formed().await,
        steady(1).with_tls().formed().await,
    ];
    let mut connections = Vec::new();
    for cluster in &clusters {
        for sent in ["", "PRI"] {
            let mut connection = TcpStream::connect(&cluster.address(1)).await.unwrap();
            connection.write_all(sent.as_bytes()).await.unwrap();
            connections.push(connection);
        }
    }

    for mut connection in connections {
        // A reset is an end too.
        let _ = in_time(connection.read_to_end(&mut Vec::new())).await;
    }

    let [mut plain, _] = clusters;
    let mut late = TcpStream::connect(&plain.address(1)).await.unwrap();
    late.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await
        .unwrap();
    late.read_u8().await.unwrap();
    plain.kill(1).await;
    let _ = in_time(late.read_to_end(&mut Vec::new())).await;
}
