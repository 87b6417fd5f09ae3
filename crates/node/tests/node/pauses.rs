//! Nodes whose callers pause between the commands of a slow machine.

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks_node::{ErrorKind, Outcome};

use crate::harness::own_machines::Rows;
use crate::harness::{Cluster, ELECTION_TICKS};

const COMMANDS: &str = "commands";

/// Has a row for each command, and fails at one that it has applied before.
const RECORDER: Rows = Rows {
    family: COMMANDS,
    apply: |_, context| {
        let key = context.index().to_be_bytes();
        assert_eq!(context.get(COMMANDS, key)?, None);
        context.put(COMMANDS, key, []);
        Ok(())
    },
};

fn cluster_of(voters: u64, pausing: &[u64]) -> Cluster<Rows> {
    let mut cluster = Cluster::with_families(&[COMMANDS]);
    cluster.bootstrap_with(voters, || RECORDER);
    set_pausing(&mut cluster, pausing);
    cluster
}

/// Lets only these members pause, after each command.
fn set_pausing(cluster: &mut Cluster<Rows>, ids: &[u64]) {
    for (id, member) in &mut cluster.members {
        member.setup.commands_per_call = ids.contains(id).then_some(1);
    }
}

fn applied_count(cluster: &Cluster<Rows>, id: u64) -> usize {
    cluster.rows(id, COMMANDS).len()
}

#[test]
fn each_call_applies_one_command_and_a_restart_continues_after_it() {
    let mut cluster = cluster_of(1, &[1]);
    let requests = [(); 5].map(|()| cluster.node(1).propose("x").unwrap());
    while applied_count(&cluster, 1) == 0 {
        cluster.exchange();
    }

    for count in 1..=3 {
        assert_eq!(applied_count(&cluster, 1), count);
        assert!(cluster.node(1).is_paused());
        assert_eq!(
            cluster.outcome(requests[count - 1]).unwrap(),
            Outcome::Applied(())
        );
        assert!(cluster.outcome(requests[count]).is_none());
        cluster.exchange();
    }

    cluster.restart_with(1, RECORDER);
    cluster.settle();
    assert_eq!(applied_count(&cluster, 1), 5);
    assert!(!cluster.node(1).is_paused());
}

#[test]
fn change_of_the_members_waits_behind_the_commands_of_a_pause() {
    let mut cluster = cluster_of(1, &[1]);
    for _ in 0..10 {
        cluster.node(1).propose("x").unwrap();
    }
    let change = cluster
        .node(1)
        .change_members(&[(AddLearnerNode, 2)])
        .unwrap();

    while applied_count(&cluster, 1) < 10 {
        assert!(cluster.node(1).members().learners.is_empty());
        cluster.exchange();
    }
    cluster.exchange();

    assert_eq!(cluster.outcome(change).unwrap(), Outcome::MembersChanged);
}

/// A follower that is slower than its group would otherwise collect entries without a limit.
/// Lets the leader apply 15 commands of a MiB.
fn apply_15_mib(cluster: &mut Cluster<Rows>) {
    for _ in 0..15 {
        cluster.node(1).propose(vec![1; 1 << 20]).unwrap();
    }

    let last_index = cluster.node(1).status().last_index;
    while cluster.node(1).status().applied_index < last_index {
        cluster.exchange();
    }
}

#[test]
fn follower_with_a_full_backlog_gets_no_entries_unless_it_is_needed() {
    let mut cluster = cluster_of(3, &[3]);
    for _ in 0..8 {
        apply_15_mib(&mut cluster);

        // The entries in flight come on top of the 16 MiB.
        let status = cluster.node(3).status();
        assert!(status.last_index - status.applied_index <= 32, "{status:?}");
    }

    assert!(cluster.node(3).status().last_index < cluster.node(1).status().last_index);

    set_pausing(&mut cluster, &[]);
    cluster.wait_seconds(1);
    assert_eq!(applied_count(&cluster, 3), 8 * 15);
}

/// Node 3 falls behind in its log, and gets all entries once node 2 has fallen silent.
#[test]
fn needed_follower_applies_each_entry_of_a_full_backlog_once() {
    const WRITES: usize = 8 * 15;
    let mut cluster = cluster_of(3, &[3]);
    for _ in 0..8 {
        apply_15_mib(&mut cluster);
    }

    cluster.stop(2);
    while cluster.node(3).status().commit_index < cluster.node(1).status().last_index {
        cluster.tick_all();
        cluster.exchange();
    }
    let status = cluster.node(3).status();
    assert!(
        status.commit_index - status.applied_index > 32,
        "{status:?}"
    );

    for _ in 0..WRITES {
        cluster.exchange();
    }
    assert_eq!(applied_count(&cluster, 3), WRITES);
}

/// Node 2 needs the vote of node 3, which is overloaded.
#[test]
fn follower_with_a_backlog_votes_after_its_leader_has_fallen_silent() {
    let mut cluster = cluster_of(3, &[3]);
    for _ in 0..2000 {
        cluster.node(1).propose("x").unwrap();
    }
    cluster.settle();

    cluster.stop(1);
    cluster.wait_seconds(3);

    assert!(cluster.node(2).leading_term().is_some());
    assert!(cluster.node(3).is_paused());
}

/// Lets a fast member propose ten commands whenever the `slow` ones apply one. Returns the most
/// entries that any of these has left unapplied.
fn largest_backlog(cluster: &mut Cluster<Rows>, proposer: u64, slow: &[u64]) -> u64 {
    set_pausing(cluster, slow);
    let mut largest = 0;

    for _ in 0..10 * ELECTION_TICKS {
        for _ in 0..10 {
            if let Err(error) = cluster.node(proposer).propose("x") {
                assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
            }
        }
        cluster.tick_all();
        cluster.exchange();

        for id in slow {
            let status = cluster.node(*id).status();
            largest = largest.max(status.last_index - status.applied_index);
        }
    }

    assert!(applied_count(cluster, proposer) > 5 * ELECTION_TICKS);
    largest
}

/// The commands of the few rounds before a leader learns of an overload.
const SHORT_BACKLOG: u64 = 100;

/// Regression: the leader accepted all forwards, and then refused every command for half a minute.
#[test]
fn slow_leader_accepts_only_the_commands_that_it_can_apply_soon() {
    let backlog = largest_backlog(&mut cluster_of(3, &[]), 2, &[1]);
    assert!(backlog <= SHORT_BACKLOG, "{backlog}");
}

/// Regression: after the death of a faster leader, no follower could campaign for half a minute.
#[test]
fn leader_keeps_to_the_pace_of_a_majority() {
    let mut cluster = cluster_of(3, &[]);
    let backlog = largest_backlog(&mut cluster, 1, &[2, 3]);
    assert!(backlog <= SHORT_BACKLOG, "{backlog}");

    // A dead follower does not count as a fast one.
    let mut cluster = cluster_of(3, &[]);
    cluster.stop(3);
    cluster.wait_seconds(2);
    let backlog = largest_backlog(&mut cluster, 1, &[2]);
    assert!(backlog <= SHORT_BACKLOG, "{backlog}");
}

#[test]
fn slow_minority_does_not_hold_up_the_others() {
    let backlog = largest_backlog(&mut cluster_of(3, &[]), 1, &[3]);
    assert!(backlog > 10 * SHORT_BACKLOG, "{backlog}");
}
