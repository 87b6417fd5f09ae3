//! The recipes and warnings of the guide, on clusters.

#[allow(dead_code, reason = "the tests do not call `main`")]
#[path = "../../examples/lock_service.rs"]
mod lock_service;

use std::sync::mpsc::channel;

use raft_rocks::ErrorKind::InvalidInput;
use raft_rocks::node::{Context, MachineResult, MachineTester, Outcome, Role, RowMachine};

use self::lock_service::{CLIENTS, Change, LOCKS, Locks, Timers};
use crate::common::assert_refused;
use crate::harness::counters::Place;
use crate::harness::group::Group;
use crate::harness::setup::MIB;
use crate::harness::{Cluster, Node};

fn unwatched() -> Locks {
    Locks::new(channel().0)
}

fn lock_service() -> Group<Locks> {
    let mut group = Group::new(&[LOCKS, CLIENTS]);
    group.bootstrap(3, unwatched);
    group
}

#[test]
fn replicas_of_the_lock_service_agree() {
    let new_machine = || Locks::new(channel().0);
    let commands = [
        "acquire printer alice 1 20",
        "acquire printer bob 1 20",
        "release printer 1",
        "acquire printer alice 1 20",
        "acquire printer bob 2 20",
    ];

    MachineTester::check(new_machine, &commands, |locks, _| Ok(locks.leases.clone())).unwrap();
}

#[test]
fn repeated_request_has_its_first_output_under_a_new_leader() {
    let mut group = lock_service();
    assert_eq!(group.apply("acquire printer alice 1 20"), "token 3");
    assert_eq!(group.apply("release printer 3"), "released");

    group.nodes.remove(&1);
    group.wait_seconds(3);

    assert_eq!(group.apply("acquire printer alice 1 20"), "token 3");
    assert_eq!(group.rows(2, LOCKS), []);
}

/// Node 2 knows the lease only from its `reload`, and takes the lead halfway through it.
#[test]
fn lease_expires_on_all_members_a_full_time_after_a_change_of_leader() {
    let mut group = lock_service();
    let mut timers: [Timers; 3] = Default::default();
    let mut locks_after = |group: &mut Group<Locks>, ticks| {
        for _ in 0..ticks {
            for (timers, node) in timers.iter_mut().zip(group.nodes.values_mut()) {
                timers.tick(node);
            }
            group.tick();
        }
        [1, 2, 3].map(|id| group.rows(id, LOCKS).len())
    };
    group.apply("acquire printer alice 1 20");
    group.restart(2, unwatched());
    locks_after(&mut group, 10);

    group.node(1).hand_over_to(2).unwrap();

    assert_eq!(locks_after(&mut group, 20), [1; 3]);
    assert_eq!(locks_after(&mut group, 5), [0; 3]);
}

#[test]
fn watcher_on_a_follower_finds_the_row_of_each_change() {
    let mut group = lock_service();
    let (sender, changes) = channel();
    group.restart(3, Locks::new(sender));
    assert_eq!(changes.try_recv(), Ok(Change::All));
    for number in 0..1000 {
        group
            .node(1)
            .propose(format!("acquire {number} alice {number} 20"))
            .unwrap();
    }

    let mut found = 0;
    while group.exchange() {
        let database = group.node(3).storage().store().database();
        while let Ok(Change::Lock(lock)) = changes.try_recv() {
            found += usize::from(database.get(LOCKS, lock).unwrap().is_some());
        }
    }

    assert_eq!(found, 1000);
}

/// The leader acknowledges a command, and fails before the followers learn of its commit.
#[test]
fn leading_term_waits_for_the_commands_of_earlier_terms() {
    let mut group = lock_service();
    group.node(1).propose("acquire printer alice 1 20").unwrap();
    group.exchange();
    group.exchange();
    assert_eq!(group.node(1).handle_readies(drop).unwrap().len(), 1);
    group.nodes.remove(&1);

    // Without a leader, the restarted node grants its vote at once.
    group.restart(3, unwatched());
    group.node(2).campaign();
    while group.node(2).status().role != Role::Leader {
        assert!(group.exchange());
    }
    assert!(group.node(2).machine().leases.is_empty());
    assert_eq!(group.node(2).leading_term(), None);

    group.settle();
    assert_eq!(group.node(2).machine().leases.len(), 1);
    assert_eq!(
        [2, 3].map(|id| group.node(id).leading_term()),
        [Some(3), None]
    );
}

/// The lock service, whose version 2 adds the command `forget`.
struct Release {
    locks: Locks,
    version: u32,
}

impl RowMachine for Release {
    type Output = String;

    fn families(&self) -> Vec<&str> {
        self.locks.families()
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<String> {
        if self.version >= 2 && command == b"forget" {
            context.delete_range(CLIENTS, ..);
            return Ok(String::new());
        }
        self.locks.apply(command, context)
    }

    fn reload(&mut self, context: &Context) -> MachineResult<()> {
        self.locks.reload(context)
    }
}

/// The new command is used while node 3 still has version 1.
///
/// Regression: the guide advised to refuse it in the output, and the replicas diverged.
#[test]
fn old_version_stops_at_a_new_command_and_is_right_after_its_upgrade() {
    let release = |version| Release {
        locks: unwatched(),
        version,
    };
    let mut group = Group::new(&[LOCKS, CLIENTS]);
    group.bootstrap(3, || release(2));
    group.restart(3, release(1));

    group.apply("acquire printer alice 1 20");
    group.apply("forget");
    group.apply("acquire scanner bob 1 20");
    assert!(group.errors[&3].to_string().contains("does not know"));

    group.restart(3, release(2));
    group.wait_seconds(1);
    assert_eq!([1, 2, 3].map(|id| group.rows(id, CLIENTS).len()), [1; 3]);
    assert_eq!(group.rows(3, LOCKS), group.rows(1, LOCKS));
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
    let mut group = Group::new(&[JOBS]);
    group.bootstrap(1, || Queue);
    group.apply("push z");
    group.restart(1, Queue);
    group.settle();

    let commands = ["push a", "pop", "pop", "pop", "push m", "pop"];
    let requests = commands.map(|command| group.leader().propose(command).unwrap());
    group.settle();

    let jobs = [None, Some("z"), Some("a"), None, None, Some("m")];
    for (request, job) in requests.iter().zip(jobs) {
        assert_eq!(
            group.outcomes[request],
            Outcome::Applied(job.map(Vec::from))
        );
    }
}
