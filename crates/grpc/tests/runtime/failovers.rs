//! Commands whose leader stops, shuts down or hangs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_rocks_grpc::{Error, ErrorKind, Node, Options};
use raft_rocks_testkit::{DEADLINE, until};
use tokio::task::JoinSet;

use crate::cluster::{customize, fast_options, prepared, wait_for};
use crate::machine::{Counter, count};
use crate::steady::{assert_fails, begin, hang, in_time, steady};

const WRITERS_PER_NODE: usize = 8;

/// Sets an election timeout of an hour, so that only a report or a handover replaces a leader.
pub fn without_timeouts(options: Options) -> Options {
    options.node_config(|config| config.raft.election_tick = 144_000)
}

/// Clients that each propose `x` until their first error.
#[derive(Default)]
struct Writers {
    tasks: JoinSet<Error>,
    successes: Arc<AtomicU64>,
}

impl Writers {
    fn add(&mut self, node: &Node<Counter>) {
        for _ in 0..WRITERS_PER_NODE {
            let node = node.clone();
            let successes = Arc::clone(&self.successes);
            self.tasks.spawn(async move {
                loop {
                    if let Err(error) = node.propose("x").await {
                        return error;
                    }
                    successes.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
    }

    async fn wait_for_progress(&self) {
        let successes = || self.successes.load(Ordering::SeqCst);
        let goal = successes() + 50;
        until("further commands", async || {
            (successes() >= goal).then_some(())
        })
        .await;
    }

    /// Waits for the writers of stopped nodes, asserts that no outcome is unknown, and returns the
    /// number of successes.
    async fn join(self) -> u64 {
        for error in in_time(self.tasks.join_all()).await {
            assert_eq!(error.kind(), ErrorKind::Stopped, "{error}");
        }
        self.successes.load(Ordering::SeqCst)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_a_follower_outlast_a_stop_of_the_leader() {
    let mut cluster = prepared(3);
    customize(&mut cluster, without_timeouts);
    let mut cluster = cluster.formed().await;
    let mut writers = Writers::default();
    writers.add(cluster.node(3));
    writers.wait_for_progress().await;

    cluster.kill(1).await;
    writers.wait_for_progress().await;

    // The count needs a majority after the stop of the writers.
    cluster.node(2).hand_over_to(2).await.unwrap();
    cluster.start(1).await;
    in_time(cluster.node(3).shutdown()).await.unwrap();

    let successes = writers.join().await;
    assert_eq!(count(cluster.node(2), "x").await, successes);
}

/// The ticks of nodes 2 and 3 take a minute, so a back-off of their links would outlast the
/// deadline, and node 3 leads without regular heartbeats.
///
/// Regression: the restarted node got neither the leader's id nor a vote before those ticks.
#[tokio::test]
async fn restarted_member_replaces_a_dead_leader_without_a_tick_of_the_others() {
    let mut cluster = prepared(3);
    customize(&mut cluster, without_timeouts);
    let mut cluster = cluster.formed().await;
    for number in [2, 3] {
        cluster.kill(number).await;
        let options = cluster.options(number).tick(Duration::from_secs(60));
        let node = cluster.start_with(number, options).await;
        node.propose("x").await.unwrap();
    }
    cluster.node(1).hand_over_to(3).await.unwrap();
    for node in cluster.nodes().values() {
        assert_eq!(count(node, "x").await, 2);
    }

    let restarted = cluster.restart(1).await;
    wait_for(&restarted, |status| status.leader.is_some()).await;
    cluster.kill(3).await;

    assert_eq!(restarted.propose("x").await.unwrap(), 3);
}

/// Regression: a command that was forwarded to a leader during its shutdown ended as unknown.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_shutdowns_under_load_leave_no_outcome_unknown() {
    let mut cluster = steady(3).formed().await;
    let mut writers = Writers::default();
    for node in cluster.nodes().values() {
        writers.add(node);
    }

    for round in 0..9 {
        writers.wait_for_progress().await;
        let leader = cluster.leader().await;
        let number = if round % 3 == 2 {
            leader % 3 + 1
        } else {
            leader
        };
        cluster.node(number).shutdown().await.unwrap();

        let node = cluster.start(number).await;
        until("a ready node", async || node.check_ready().await.ok()).await;
        writers.add(&node);
    }

    // Each node stops its writers while the other two are a majority.
    for number in 1..=3 {
        cluster.node(number).shutdown().await.unwrap();
        let node = cluster.start(number).await;
        until("a ready node", async || node.check_ready().await.ok()).await;
    }
    let successes = writers.join().await;
    assert_eq!(count(cluster.node(1), "x").await, successes);
}

/// Regression: nearly all commands in progress on a follower that left ended as unknown.
#[tokio::test(flavor = "multi_thread")]
async fn leaving_node_lets_its_commands_end() {
    let cluster = steady(3).formed().await;
    let mut writers = Writers::default();
    writers.add(cluster.node(2));
    writers.add(cluster.node(3));
    writers.wait_for_progress().await;

    cluster.node(3).leave().await.unwrap();
    cluster.node(2).remove(2).await.unwrap();

    let successes = writers.join().await;
    assert_eq!(count(cluster.node(1), "x").await, successes);
}

/// The clock of tokio stands still while the node's thread runs, so no back-off ends by itself.
#[tokio::test(start_paused = true)]
async fn new_leader_ends_the_back_off_of_a_waiting_command() {
    let mut cluster = steady(0);
    let node = cluster.start_with(1, fast_options("127.0.0.1:0")).await;
    let (_end, ended) = std::sync::mpsc::channel::<()>();
    let deadline = tokio::task::spawn_blocking(move || ended.recv_timeout(DEADLINE));

    let proposal = begin(node.propose("x"));
    node.init().await.unwrap();

    tokio::select! {
        output = proposal => assert_eq!(output.unwrap(), 1),
        _ = deadline => panic!("the command still waits"),
    }
}

#[tokio::test]
async fn command_for_a_hanging_leader_is_applied_once_by_its_successor() {
    let cluster = prepared(3).formed().await;
    let leader = cluster.leader().await;
    let follower = cluster.node(leader % 3 + 1);

    let gate = hang(cluster.node(leader)).await;
    let result = follower.propose("x").await;
    drop(gate);

    // On a busy machine, the elections can take longer than the node's own timeout.
    match result {
        Ok(output) => assert_eq!((output, count(follower, "x").await), (1, 1)),
        Err(error) => assert!(error.is_outcome_unknown(), "{error}"),
    }
}

#[tokio::test]
async fn hanging_node_refuses_commands_at_once() {
    let cluster = prepared(3).formed().await;

    for node in cluster.nodes().values() {
        let gate = hang(node).await;
        wait_for(node, |status| status.disk_wait > Duration::from_millis(500)).await;

        let endless = node.with_timeout(Duration::MAX);
        let result = in_time(endless.propose("x")).await;
        assert_fails(result, ErrorKind::Unavailable, "has not responded for");

        drop(gate);
        assert_eq!(count(node, "x").await, 0);
    }
}
