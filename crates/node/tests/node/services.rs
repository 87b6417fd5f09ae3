//! The recipes and warnings of the guide, on clusters.

use std::sync::mpsc::{Sender, channel};

use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{Context, MachineResult, Outcome, Role, RowMachine};

use crate::harness::counters::Place;
use crate::harness::setup::MIB;
use crate::harness::{Cluster, Node, assert_refused};

const NAMES: &str = "names";

/// Stores each name, and notifies a watcher. Version 2 adds the command `!forget`.
struct Names {
    version: u32,
    changes: Sender<Vec<u8>>,
}

impl RowMachine for Names {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![NAMES]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        match command {
            b"!forget" if self.version >= 2 => context.delete_range(NAMES, ..),
            [b'!', ..] => return Err("this version does not know the command".into()),
            name => {
                context.put(NAMES, name, []);
                drop(self.changes.send(name.into()));
            }
        }
        Ok(())
    }
}

fn unwatched(version: u32) -> Names {
    let changes = channel().0;
    Names { version, changes }
}

fn cluster_of_version_2() -> Cluster<Names> {
    let mut cluster = Cluster::with_families(&[NAMES]);
    cluster.bootstrap_with(3, || unwatched(2));
    cluster
}

#[test]
fn watcher_on_a_follower_finds_the_row_of_each_change() {
    let mut cluster = cluster_of_version_2();
    let (changes, watched) = channel();
    cluster.restart_with(
        3,
        Names {
            version: 2,
            changes,
        },
    );
    for number in 0..1000 {
        cluster.node(1).propose(number.to_string()).unwrap();
    }

    let mut found = 0;
    while cluster.exchange() {
        let database = cluster.node(3).storage().store().database();
        while let Ok(name) = watched.try_recv() {
            found += usize::from(database.get(NAMES, name).unwrap().is_some());
        }
    }

    assert_eq!(found, 1000);
}

/// The leader acknowledges a command, and fails before the followers learn of its commit.
#[test]
fn leading_term_waits_for_the_commands_of_earlier_terms() {
    let mut cluster = cluster_of_version_2();
    cluster.node(1).propose("alice").unwrap();
    cluster.exchange();
    cluster.exchange();
    assert_eq!(cluster.node(1).handle_readies(drop).unwrap().len(), 1);
    cluster.stop(1);

    // Without a leader, the restarted node grants its vote at once.
    cluster.restart_with(3, unwatched(2));
    cluster.node(2).campaign();
    while cluster.node(2).status().role != Role::Leader {
        assert!(cluster.exchange());
    }
    assert_eq!(cluster.rows(2, NAMES), []);
    assert_eq!(cluster.node(2).leading_term(), None);

    cluster.settle();
    assert_eq!(cluster.rows(2, NAMES).len(), 1);
    assert_eq!(
        [2, 3].map(|id| cluster.node(id).leading_term()),
        [Some(3), None]
    );
}

/// The new command is used while node 3 still has version 1.
///
/// Regression: the guide advised to refuse it in the output, and the replicas diverged.
#[test]
fn old_version_stops_at_a_new_command_and_is_right_after_its_upgrade() {
    let mut cluster = cluster_of_version_2();
    cluster.restart_with(3, unwatched(1));

    cluster.apply("alice");
    cluster.apply("!forget");
    cluster.apply("bob");
    assert!(
        cluster
            .member(3)
            .failure
            .as_ref()
            .unwrap()
            .to_string()
            .contains("does not know")
    );

    cluster.restart_with(3, unwatched(2));
    cluster.wait_seconds(1);
    assert_eq!([1, 2, 3].map(|id| cluster.rows(id, NAMES).len()), [1; 3]);
    assert_eq!(cluster.rows(3, NAMES), cluster.rows(1, NAMES));
}

/// Two initial members have the same counters, but other bytes in their snapshots.
#[test]
fn refusal_of_another_initial_state_names_the_order_of_its_bytes() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    let bootstrap = |s, c, m| Node::bootstrap(s, c, m, &[1, 2]);
    cluster.start(1, bootstrap).unwrap();
    cluster.setup.ballast = |_| MIB;
    cluster.start(2, bootstrap).unwrap();

    cluster.node(1).campaign();
    let request = cluster.output(1).remove(0);

    assert_refused(cluster.node(2).step(request), InvalidInput, "HashMap");
}

const JOBS: &str = "jobs";

/// `push JOB` adds a job, and `pop` removes and returns the oldest one.
struct Queue;

impl RowMachine for Queue {
    type Output = Option<Vec<u8>>;

    fn families(&self) -> Vec<&str> {
        vec![JOBS]
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        if command.starts_with(b"push ") || command == b"pop" {
            return Ok(());
        }
        Err("expected push JOB or pop".into())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Self::Output> {
        if let Some(job) = command.strip_prefix(b"push ") {
            context.put(JOBS, context.index().to_be_bytes(), job);
            return Ok(None);
        }
        if command != b"pop" {
            return Err("this version does not know the command".into());
        }

        let Some(oldest) = context.stored()?.scan(JOBS, ..)?.next() else {
            return Ok(None);
        };
        let (key, job) = oldest?;
        context.delete(JOBS, key);
        Ok(Some(job.into()))
    }
}

/// The commands after the restart are applied together, and each must see the earlier ones.
#[test]
fn queue_returns_each_job_once_and_in_order() {
    let mut cluster = Cluster::with_families(&[JOBS]);
    cluster.bootstrap_with(1, || Queue);
    cluster.apply("push z");
    cluster.restart_with(1, Queue);
    cluster.settle();

    let commands = ["push a", "pop", "pop", "pop", "push m", "pop"];
    let requests = commands.map(|command| cluster.leading_node().propose(command).unwrap());
    cluster.settle();

    let jobs = [None, Some("z"), Some("a"), None, None, Some("m")];
    for (request, job) in requests.iter().zip(jobs) {
        assert_eq!(
            cluster.outcome(*request).unwrap(),
            Outcome::Applied(job.map(Vec::from))
        );
    }
}
