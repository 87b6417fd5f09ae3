//! Proposals: forwarding, repetitions, the machine's check, sizes and outputs.

use std::io::{Read, Write};
use std::sync::Arc;

use raft_rocks_grpc::{Consistency, ErrorKind};
use raft_rocks_node::{Context, MachineResult, StateMachine};
use raft_rocks_testkit::until;
use tokio::task::JoinSet;

use crate::cluster::{customize, prepared, wait_for};
use crate::echo::{Echo, patterned};
use crate::machine::{COUNTS, count};
use crate::steady::{
    COMMAND_BYTES_MAX, SHORT, assert_fails, begin, hang, single, steady, steady_of,
    without_elections,
};

#[tokio::test]
async fn voters_and_learners_forward_commands() {
    let mut cluster = steady(2).with_tls().formed().await;
    cluster.start_with(3, cluster.options(3).learner()).await;

    for number in 1..=3 {
        let node = cluster.node(number);
        assert_eq!(node.propose("x").await.unwrap(), number);

        let rows = node.rows(Consistency::Local).await.unwrap();
        assert_eq!(
            rows.get(COUNTS, "x").unwrap().unwrap(),
            number.to_be_bytes()
        );
    }
}

#[tokio::test]
async fn redirect_names_the_leader_and_has_no_effect() {
    let mut cluster = steady(2);
    customize(&mut cluster, |options| {
        without_elections(options).metadata("port 80")
    });
    let cluster = cluster.formed().await;

    let redirect = cluster.node(2).propose_or_redirect("x").await;
    let error = assert_fails(redirect, ErrorKind::NotLeader, "ask node 1");
    let leader = error.leader().unwrap();
    assert_eq!(leader.address, cluster.address(1));
    assert_eq!(leader.metadata, b"port 80");

    assert_eq!(cluster.node(1).propose_or_redirect("x").await.unwrap(), 1);
}

#[tokio::test]
async fn command_without_effect_is_repeated_until_its_deadline() {
    let mut cluster = steady(1);
    let node = cluster.start(1).await;

    let impatient = node.with_timeout(SHORT).propose("x").await;
    let error = assert_fails(impatient, ErrorKind::Unavailable, "no cluster");
    assert!(error.is_retryable());

    let patient = begin(node.propose("x"));
    node.init().await.unwrap();
    assert_eq!(patient.await.unwrap(), 1);
}

#[tokio::test]
async fn command_has_no_effect_once_the_only_leader_refuses_connections() {
    let mut cluster = steady(2).formed().await;
    cluster.kill(1).await;
    let follower = cluster.node(2).with_timeout(SHORT);
    wait_for(&follower, |status| status.leader.is_none()).await;

    // A stall of the machine can hide the reason.
    until("the reason", async || {
        let error = follower.propose("x").await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        error.to_string().contains("knows no leader").then_some(())
    })
    .await;
}

#[tokio::test]
async fn commands_are_applied_once_during_handovers() {
    let cluster = steady(3).formed().await;
    let mut proposals = JoinSet::new();

    for successor in [2, 3, 1] {
        for node in cluster.nodes().values().cycle().take(30) {
            let node = node.clone();
            proposals.spawn(async move { node.propose("x").await.unwrap() });
        }
        cluster.node(1).hand_over_to(successor).await.unwrap();
        assert_eq!(cluster.node(1).status().leader.unwrap().number, successor);
    }

    let mut counts = proposals.join_all().await;
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=90));
}

#[tokio::test]
async fn dropped_proposals_do_not_disturb_the_others() {
    let cluster = steady(2).formed().await;

    for (number, node) in cluster.nodes() {
        let gate = hang(cluster.node(1)).await;
        let kept = begin(node.propose("kept"));
        let commands = Vec::from_iter((0..100).map(|i| format!("{number}/{i}")));
        let dropped = Vec::from_iter(
            commands
                .iter()
                .map(|command| begin(node.propose(&**command))),
        );
        tokio::task::yield_now().await;
        drop(dropped);
        drop(gate);

        assert_eq!(kept.await.unwrap(), *number);
        for command in commands.iter().step_by(10) {
            assert!(count(node, command).await <= 1);
        }
    }
}

#[tokio::test]
async fn command_that_is_dropped_in_the_queue_is_not_proposed() {
    let (_cluster, node) = single().await;

    let gate = hang(&node).await;
    drop(begin(node.propose("x")));
    drop(gate);

    assert_eq!(node.propose("x").await.unwrap(), 1);
}

#[test]
fn forwarding_does_not_depend_on_the_runtime_of_an_earlier_caller() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime.block_on(steady(2).formed());
    let node = cluster.node(1);
    runtime.block_on(node.hand_over()).unwrap();

    let mut builder = tokio::runtime::Builder::new_current_thread();
    let other = builder.enable_all().build().unwrap();
    assert_eq!(other.block_on(node.propose("x")).unwrap(), 1);
    assert_eq!(runtime.block_on(node.propose("x")).unwrap(), 2);
}

#[tokio::test]
async fn check_of_the_leader_changes_or_rejects_commands() {
    let cluster = steady_of::<Echo>(2).formed().await;

    for node in cluster.nodes().values() {
        for (command, kind, reason) in [
            ("reject", ErrorKind::Rejected, "not today"),
            ("reject at length", ErrorKind::Rejected, "🦀\\n"),
            ("panic in the check", ErrorKind::Rejected, "as commanded"),
            ("empty", ErrorKind::InvalidInput, "empty"),
            ("inflate", ErrorKind::InvalidInput, "bytes"),
        ] {
            assert_fails(node.propose(command).await, kind, reason);
        }
        assert_eq!(
            node.propose("stamp").await.unwrap(),
            b"stamp 12:00;stamp 12:00;"
        );
    }
}

#[tokio::test]
async fn follower_forwards_the_largest_command_and_outputs_of_any_size() {
    let cluster = steady_of::<Echo>(2).formed().await;
    let follower = cluster.node(2);

    let largest = patterned(COMMAND_BYTES_MAX);
    assert!(follower.propose(&*largest).await.unwrap() == largest.repeat(2));
    assert_eq!(follower.propose("silence").await.unwrap(), b"");

    for len in [0, COMMAND_BYTES_MAX + 1, 5 << 20] {
        assert_fails(
            follower.propose(vec![0; len]).await,
            ErrorKind::InvalidInput,
            "pass 1 to",
        );
    }
}

/// Returns outputs that have no encoding, and counts those that exist.
#[derive(Default)]
struct Tokens {
    original: Arc<()>,
    peak_count: usize,
}

impl StateMachine for Tokens {
    type Output = Arc<()>;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<Arc<()>> {
        self.peak_count = self.peak_count.max(Arc::strong_count(&self.original));
        Ok(Arc::clone(&self.original))
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

/// Regression: the leader kept each output until it was sent, and ran out of memory with large ones.
#[tokio::test]
async fn leader_keeps_no_output_for_the_callers_of_other_nodes() {
    let cluster = steady_of::<Tokens>(3).formed().await;

    let mut proposals = JoinSet::new();
    for number in [2, 3].repeat(800) {
        let node = cluster.node(number).clone();
        proposals.spawn(async move { node.propose("x").await.unwrap() });
    }
    let _outputs = proposals.join_all().await;

    for (number, expected) in [(1, 1), (2, 800), (3, 800)] {
        let node = cluster.node(number);
        let peak = node.query(Consistency::Linearizable, |machine, _| machine.peak_count);
        assert!(
            (expected..=expected + 1).contains(&peak.await.unwrap()),
            "node {number}"
        );
    }
}

#[tokio::test]
async fn handover_needs_a_leader_and_another_voter() {
    let (mut cluster, first) = single().await;
    let second = cluster.start_with(2, cluster.options(2).learner()).await;
    second.propose("x").await.unwrap();

    assert_fails(first.hand_over().await, ErrorKind::InvalidInput, "voter");
    for (number, reason) in [(0, "start at 1"), (2, "voter"), (7, "no member")] {
        assert_fails(
            second.hand_over_to(number).await,
            ErrorKind::InvalidInput,
            reason,
        );
    }

    first.promote(2).await.unwrap();
    cluster.wait_for_voters(&[1, 2]).await;
    let term = first.status().leading_term;
    second.hand_over().await.unwrap();
    second.hand_over_to(1).await.unwrap();
    assert_eq!(first.status().leading_term, term);

    first.hand_over().await.unwrap();
    assert_eq!(first.status().leading_term, None);
    wait_for(&second, |status| status.leading_term > term).await;
}

#[tokio::test]
async fn refused_handover_names_the_silent_member() {
    let mut cluster = prepared(3).formed().await;
    cluster.kill(3).await;
    let node = cluster.node(1).with_timeout(SHORT);

    until("the reason", async || {
        let text = node.hand_over_to(3).await.err()?.to_string();
        text.contains("node 3 does not respond").then_some(())
    })
    .await;
}
