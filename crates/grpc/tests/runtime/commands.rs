//! Proposals: forwarding, repetitions, the preprocessor, sizes and outputs.

use std::fmt::Debug;
use std::time::Duration;

use raft_rocks::node::{Context, MachineResult, RowMachine};
use raft_rocks_grpc::{ErrorKind, Output};
use raft_rocks_testkit::until;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use crate::cluster::{Cluster, new_address, wait_for};
use crate::echo::{Echo, patterned};
use crate::machine::count;
use crate::steady::{
    COMMAND_BYTES_MAX, Gate, SHORT, assert_fails, begin, form, hang, in_time, single, steady,
    steady_of, without_elections,
};

/// Relays connections, so that a test can break them without stopping a node.
struct Relay(JoinHandle<()>);

impl Relay {
    async fn open(address: &str, target: &str) -> Relay {
        let listener = TcpListener::bind(address).await.unwrap();
        let target = target.to_owned();

        Relay(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut caller, _)) = listener.accept().await {
                let connecting = TcpStream::connect(target.clone());
                connections.spawn(async move {
                    tokio::io::copy_bidirectional(&mut caller, &mut connecting.await?).await
                });
            }
        }))
    }

    async fn close(self) {
        self.0.abort();
        let _ = self.0.await;
    }
}

#[tokio::test]
async fn voters_and_learners_forward_commands() {
    let mut cluster = steady(2).with_tls().formed().await;
    cluster.start_with(3, cluster.options(3).learner()).await;

    for number in 1..=3 {
        assert_eq!(cluster.node(number).propose("x").await.unwrap(), number);
    }
}

#[tokio::test]
async fn redirect_names_the_leader_and_has_no_effect() {
    let mut cluster = steady(2);
    cluster.customize = |options| without_elections(options).metadata("port 80");
    let cluster = cluster.formed().await;

    let redirect = cluster.node(2).propose_or_redirect("x").await;
    let error = assert_fails(redirect, ErrorKind::NotLeader, "ask node 1");
    let leader = error.leader().unwrap();
    assert_eq!(leader.address, cluster.addresses[&1]);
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
async fn forwarded_command_is_not_repeated_after_its_connection_breaks() {
    let mut cluster = steady(2);
    let hidden = new_address();
    let relay = Relay::open(&cluster.addresses[&1], &hidden).await;
    let (mut gate, pass) = Gate::new();
    let options = cluster.options(1).preprocessor(move |command| {
        pass();
        Ok(command)
    });
    cluster.start_with(1, options.listen_on(&hidden)).await;
    let follower = cluster.start(2).await;
    form(&cluster).await;

    let broken = begin(follower.propose("x"));
    gate.reached().await;
    relay.close().await;
    let _relay = Relay::open(&cluster.addresses[&1], &hidden).await;
    tokio::task::yield_now().await;
    drop(gate);

    let error = assert_fails(broken.await, ErrorKind::OutcomeUnknown, "has failed");
    assert!(!error.is_retryable());
    follower.propose("later").await.unwrap();
    assert_eq!(count(&follower, "x").await, 1);
}

#[tokio::test]
async fn command_has_no_effect_if_the_leader_refuses_the_connection() {
    let mut cluster = steady(2).formed().await;
    cluster.stop(1).await;
    let follower = cluster.node(2).with_timeout(SHORT);

    // The first command can still meet the old connection.
    until("an error without an effect", async || {
        let error = follower.propose("x").await.unwrap_err();
        (error.is_retryable() && error.to_string().contains("cannot connect")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn forwarded_command_ends_without_a_deadline_if_the_leader_hangs() {
    let cluster: Cluster = Cluster::new(3).formed().await;
    let leader = cluster.leader().await;
    let follower = cluster.node(leader % 3 + 1).with_timeout(Duration::MAX);

    let _gate = hang(cluster.node(leader)).await;
    match in_time(follower.propose("x")).await {
        Err(error) => assert!(error.is_outcome_unknown(), "{error}"),
        // On a busy machine, the election can precede the proposal.
        Ok(count) => assert_eq!(count, 1),
    }
}

/// Regression: the node kept naming itself as the leader, and each command through it timed out.
#[tokio::test]
async fn hanging_leader_forwards_commands_to_its_successor() {
    let cluster: Cluster = Cluster::new(3).formed().await;
    let number = cluster.leader().await;
    let node = cluster.node(number);

    let _gate = hang(node).await;

    wait_for(node, |status| {
        let leader = status.leader.as_ref();
        leader.is_some_and(|leader| leader.number != number)
    })
    .await;

    // On a busy machine, a further election can interrupt a command.
    until("an applied command", async || node.propose("x").await.ok()).await;
}

#[tokio::test]
async fn commands_are_applied_once_during_handovers() {
    let cluster = steady(3).formed().await;
    let mut proposals = JoinSet::new();

    for successor in [2, 3, 1] {
        for node in cluster.nodes.values().cycle().take(30) {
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

    for (number, node) in &cluster.nodes {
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
async fn preprocessor_of_the_leader_changes_or_rejects_commands() {
    let mut cluster = steady_of::<Echo>(2);
    for number in [1, 2] {
        let options = cluster
            .options(number)
            .preprocessor(move |command| match &command[..] {
                b"reject" => Err("not today".into()),
                b"reject at length" => Err("🦀\n".repeat(50_000)),
                b"panic" => panic!("as commanded"),
                b"empty" => Ok(Vec::new()),
                b"inflate" => Ok(vec![0; COMMAND_BYTES_MAX + 1]),
                _ => Ok([command, number.to_string().into()].concat()),
            });
        cluster.start_with(number, options).await;
    }
    form(&cluster).await;

    for node in cluster.nodes.values() {
        for (command, kind, reason) in [
            ("reject", ErrorKind::Rejected, "not today"),
            ("reject at length", ErrorKind::Rejected, "🦀\n"),
            ("panic", ErrorKind::Rejected, "as commanded"),
            ("empty", ErrorKind::InvalidInput, "empty"),
            ("inflate", ErrorKind::InvalidInput, "bytes"),
        ] {
            assert_fails(node.propose(command).await, kind, reason);
        }
        assert_eq!(node.propose("x").await.unwrap(), b"x1x1");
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

/// Nodes of different versions exchange these bytes.
#[test]
fn outputs_have_their_documented_encodings() {
    fn check<T: Output + Clone + PartialEq + Debug>(output: T, bytes: &[u8]) {
        assert_eq!(output.clone().into_bytes(), bytes);
        assert_eq!(T::from_bytes(bytes.into()).unwrap(), output);
    }

    check((), b"");
    check(vec![0, 255], &[0, 255]);
    check("é".to_owned(), &[0xc3, 0xa9]);
    check(false, &[0]);
    check(true, &[1]);
    check(258_u64, &[0, 0, 0, 0, 0, 0, 1, 2]);
    check(None::<String>, &[0]);
    check(Some(String::new()), &[1]);
    check(Some(None::<bool>), &[0, 1]);
    check(Ok::<bool, String>(false), &[0, 1]);
    check(Err::<bool, String>("no".into()), b"no\0");
}

#[test]
fn malformed_outputs_are_refused() {
    assert!(String::from_bytes(vec![255]).is_err());
    assert!(bool::from_bytes(vec![2]).is_err());
    assert!(u64::from_bytes(vec![0; 7]).is_err());
    assert!(Option::<()>::from_bytes(vec![]).is_err());
    assert!(Option::<()>::from_bytes(vec![2]).is_err());
}

/// A machine that is also its own output.
#[derive(Debug, Default)]
struct Undecodable;

impl Output for Undecodable {
    fn into_bytes(self) -> Vec<u8> {
        Vec::new()
    }

    fn from_bytes(_: Vec<u8>) -> MachineResult<Self> {
        Err("unknown version".into())
    }
}

impl RowMachine for Undecodable {
    type Output = Self;

    fn families(&self) -> Vec<&str> {
        vec!["unused"]
    }

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<Self> {
        Ok(Undecodable)
    }
}

#[tokio::test]
async fn undecodable_output_does_not_deny_the_effect() {
    let cluster = steady_of::<Undecodable>(1).formed().await;
    let result = cluster.node(1).propose("x").await;
    assert_fails(result, ErrorKind::OutcomeUnknown, "unknown version");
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
    let mut cluster: Cluster = Cluster::new(3).formed().await;
    cluster.stop(3).await;
    let node = cluster.node(1).with_timeout(SHORT);

    until("the reason", async || {
        let text = node.hand_over_to(3).await.err()?.to_string();
        text.contains("node 3 does not respond").then_some(())
    })
    .await;
}
