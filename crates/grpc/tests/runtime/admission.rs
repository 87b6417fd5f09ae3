//! More commands than the cluster can finish in time.

use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks_grpc::{Consistency, ErrorKind, Node, Result};
use raft_rocks_node::{Context, MachineResult, RowMachine};
use raft_rocks_testkit::DEADLINE;
use tokio::task::JoinSet;

use crate::cluster::{customize, prepared_of, wait_for};
use crate::logging::warning;
use crate::machine::count;
use crate::steady::{Gate, assert_fails, begin, hang, single, steady, steady_of};

/// Takes as many milliseconds as the first byte of a command says, and counts the commands.
#[derive(Default)]
pub struct Slow {
    pub applied: u64,
    /// Runs in the next `apply`.
    hook: Mutex<Option<Box<dyn Fn() + Send>>>,
}

impl RowMachine for Slow {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec!["unused"]
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<()> {
        if let Some(hook) = self.hook.lock().take() {
            hook();
        }

        #[expect(clippy::disallowed_methods, reason = "the sleep stands for work")]
        std::thread::sleep(Duration::from_millis(command[0].into()));
        self.applied += 1;
        Ok(())
    }
}

/// The number of calls with each result.
#[derive(Debug, Default)]
pub struct Results {
    pub succeeded: u64,
    pub without_effect: u64,
    pub unknown: u64,
}

impl Results {
    pub fn count<T>(&mut self, result: Result<T>) {
        match result.map_err(|error| error.kind()) {
            Ok(_) => self.succeeded += 1,
            Err(ErrorKind::OutcomeUnknown) => self.unknown += 1,
            Err(ErrorKind::Unavailable | ErrorKind::Stopped) => self.without_effect += 1,
            Err(kind) => panic!("unexpected {kind:?}"),
        }
    }

    async fn of<T: 'static>(calls: JoinSet<Result<T>>) -> Results {
        let mut results = Results::default();
        for result in calls.join_all().await {
            results.count(result);
        }
        results
    }
}

pub async fn applied_count(node: &Node<Slow>) -> u64 {
    let applied = node.query(Consistency::Linearizable, |slow, _| slow.applied);
    applied.await.unwrap()
}

/// Regression: all commands of a burst were applied in one step, without heartbeats or reads.
#[tokio::test]
async fn query_and_outcome_pass_between_two_slow_commands() {
    let cluster = steady_of::<Slow>(1).formed().await;
    let node = cluster.node(1);
    let (mut in_apply, pass) = Gate::new();
    let arming = node.query(Consistency::Linearizable, |slow, _| {
        *slow.hook.lock() = Some(Box::new(pass))
    });
    arming.await.unwrap();

    let busy = hang(node).await;
    let commands = Vec::from_iter((0..5).map(|_| begin(node.propose([20]))));
    drop(busy);

    in_apply.reached().await;
    let query = begin(node.query(Consistency::Local, |slow, _| slow.applied));
    drop(in_apply);

    // The step that takes the query applies a further command first.
    assert!(query.await.unwrap() <= 2);
    for command in commands {
        command.await.unwrap();
    }
}

/// The commands would take 9 s, and their callers wait for 3 s.
///
/// Regression: the cluster applied all of them, and most callers got an unknown outcome.
#[tokio::test]
async fn excess_of_slow_commands_fails_without_an_effect() {
    let mut cluster = prepared_of::<Slow>(3);
    customize(&mut cluster, |options| {
        options.tick(Duration::from_millis(100))
    });
    let cluster = cluster.formed().await;
    let leader = cluster.node(cluster.leader().await);
    let term = leader.status().leading_term;

    let mut calls = JoinSet::new();
    for node in cluster.nodes().values().cycle().take(450) {
        let node = node.with_timeout(Duration::from_secs(3));
        calls.spawn(async move { node.propose([20]).await });
    }
    let results = Results::of(calls).await;

    let applied = applied_count(leader).await;
    assert!(results.succeeded > 0, "{results:?}");
    assert!(results.without_effect >= 200, "{results:?}");
    assert!(
        applied <= results.succeeded + results.unknown,
        "{results:?}"
    );
    assert_eq!(leader.status().leading_term, term);
    warning(&leader.status().address, "apply takes").await;
}

#[tokio::test]
async fn burst_without_a_majority_leaves_only_its_first_commands_unknown() {
    let cluster = steady(2).formed().await;
    cluster.isolate(2);

    let mut calls = JoinSet::new();
    for _ in 0..200 {
        let node = cluster.node(1).with_timeout(Duration::from_secs(1));
        calls.spawn(async move { node.propose("x").await });
    }
    let results = Results::of(calls).await;
    assert!(results.unknown <= 8, "{results:?}");

    cluster.heal();
    cluster.node(1).propose("later").await.unwrap();
    assert_eq!(count(cluster.node(1), "x").await, results.unknown);
}

#[tokio::test]
async fn command_that_has_not_begun_at_its_timeout_or_the_stop_has_no_effect() {
    let (mut cluster, node) = single().await;
    let busy = hang(&node).await;
    let impatient = node.with_timeout(Duration::from_millis(100));
    let result = impatient.propose("late").await;
    assert_fails(result, ErrorKind::Unavailable, "");
    drop(busy);

    // The window admits a part of these, and the thread holds the others.
    let pair = steady(2).formed().await;
    pair.isolate(2);
    let leader = pair.node(1);
    let last_index = leader.status().raft.unwrap().last_index;
    let mut commands = Vec::from_iter((0..40).map(|_| begin(leader.propose("x"))));
    wait_for(leader, |status| {
        status.raft.as_ref().unwrap().last_index == last_index + 8
    })
    .await;
    leader.stop().await.unwrap();

    assert_fails(commands.pop().unwrap().await, ErrorKind::Stopped, "");
    assert_fails(commands.remove(0).await, ErrorKind::OutcomeUnknown, "");
    assert_eq!(count(&cluster.restart(1).await, "late").await, 0);
}

/// The waiting commands would take much longer than the election timeout that a shutdown grants.
#[tokio::test]
async fn shutdown_under_overload_leaves_no_outcome_unknown() {
    let mut cluster = prepared_of::<Slow>(1);
    customize(&mut cluster, |options| {
        options.node_config(|config| config.raft.election_tick = 160)
    });
    let cluster = cluster.formed().await;
    let node = cluster.node(1);

    let mut calls = JoinSet::new();
    for _ in 0..1000 {
        let node = node.clone();
        calls.spawn(async move { node.propose([20]).await });
    }
    calls.join_next().await.unwrap().unwrap().unwrap();
    node.shutdown().await.unwrap();

    let results = Results::of(calls).await;
    assert_eq!(results.unknown, 0, "{results:?}");
}

/// The commands take long enough to throttle the leader, and fit well in their timeout. A command
/// that the leader refuses is overtaken only by those that are already on their way, and not by
/// the whole queue.
#[tokio::test]
async fn command_keeps_its_place_while_the_leader_is_throttled() {
    const COMMANDS: usize = 200;
    for caller in [1, 2] {
        let mut cluster = prepared_of::<Slow>(3);
        customize(&mut cluster, |options| {
            options.tick(Duration::from_millis(100))
        });
        let cluster = cluster.formed().await;
        let node = cluster.node(caller).with_timeout(DEADLINE);

        let calls = Vec::from_iter((0..COMMANDS).map(|_| begin(node.propose_with_index([20]))));
        let mut indexes = Vec::new();
        for call in calls {
            indexes.push(call.await.unwrap().index);
        }

        for (position, index) in indexes.iter().enumerate() {
            let overtakers = indexes[position..].iter().filter(|later| *later < index);
            assert!(
                overtakers.count() < COMMANDS / 2,
                "node {caller}: {indexes:?}"
            );
        }
    }
}
