//! Nodes whose callers pause between the commands of a slow machine.

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks_node::{Context, DurableNode, ErrorKind, MachineResult, Outcome, RowMachine};

use crate::harness::ELECTION_TICKS;
use crate::harness::group::Group;

const COMMANDS: &str = "commands";

/// Has a row for each command, and fails at one that it has applied before.
struct Recorder;

impl RowMachine for Recorder {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![COMMANDS]
    }

    fn apply(&mut self, _: &[u8], context: &mut Context) -> MachineResult<()> {
        let key = context.index().to_be_bytes();
        assert_eq!(context.get(COMMANDS, key)?, None);
        context.put(COMMANDS, key, []);
        Ok(())
    }
}

fn group_of(voters: u64, pausing: &[u64]) -> Group<Recorder> {
    let mut group = Group::new(&[COMMANDS]);
    group.bootstrap(voters, || Recorder);
    group.pausing = pausing.to_vec();
    group
}

fn applied_count(group: &Group<Recorder>, id: u64) -> usize {
    group.rows(id, COMMANDS).len()
}

#[test]
fn each_call_applies_one_command_and_a_restart_continues_after_it() {
    let mut group = group_of(1, &[1]);
    let requests = [(); 5].map(|()| group.node(1).propose("x").unwrap());
    while applied_count(&group, 1) == 0 {
        group.exchange();
    }

    for count in 1..=3 {
        assert_eq!(applied_count(&group, 1), count);
        assert!(group.node(1).is_paused());
        assert_eq!(group.outcomes[&requests[count - 1]], Outcome::Applied(()));
        assert!(!group.outcomes.contains_key(&requests[count]));
        group.exchange();
    }

    group.restart(1, Recorder);
    group.settle();
    assert_eq!(applied_count(&group, 1), 5);
    assert!(!group.node(1).is_paused());
}

#[test]
fn change_of_the_members_waits_behind_the_commands_of_a_pause() {
    let mut group = group_of(1, &[1]);
    for _ in 0..10 {
        group.node(1).propose("x").unwrap();
    }
    let change = group
        .node(1)
        .change_members(&[(AddLearnerNode, 2)])
        .unwrap();

    while applied_count(&group, 1) < 10 {
        assert!(group.node(1).members().learners.is_empty());
        group.exchange();
    }
    group.exchange();

    assert_eq!(group.outcomes[&change], Outcome::MembersChanged);
}

/// A follower that is slower than its group would otherwise collect entries without a limit.
#[test]
fn follower_with_a_full_backlog_gets_no_entries_unless_it_is_needed() {
    let mut group = group_of(3, &[3]);
    for _ in 0..8 {
        for _ in 0..15 {
            group.node(1).propose(vec![1; 1 << 20]).unwrap();
        }

        let last_index = group.node(1).status().last_index;
        while group.node(1).status().applied_index < last_index {
            group.exchange();
        }

        // The entries in flight come on top of the 16 MiB.
        let status = group.node(3).status();
        assert!(status.last_index - status.applied_index <= 32, "{status:?}");
    }

    assert!(group.node(3).status().last_index < group.node(1).status().last_index);

    group.pausing.clear();
    group.wait_seconds(1);
    assert_eq!(applied_count(&group, 3), 8 * 15);
}

/// Node 3 falls behind in its log, and gets all entries once node 2 has fallen silent.
#[test]
fn needed_follower_applies_each_entry_of_a_full_backlog_once() {
    const WRITES: usize = 8 * 15;
    let mut group = group_of(3, &[3]);
    for _ in 0..8 {
        for _ in 0..15 {
            group.node(1).propose(vec![1; 1 << 20]).unwrap();
        }

        let last_index = group.node(1).status().last_index;
        while group.node(1).status().applied_index < last_index {
            group.exchange();
        }
    }

    group.nodes.remove(&2);
    while group.node(3).status().commit_index < group.node(1).status().last_index {
        group.nodes.values_mut().for_each(DurableNode::tick);
        group.exchange();
    }
    let status = group.node(3).status();
    assert!(
        status.commit_index - status.applied_index > 32,
        "{status:?}"
    );

    for _ in 0..WRITES {
        group.exchange();
    }
    assert_eq!(applied_count(&group, 3), WRITES);
}

/// Node 2 needs the vote of node 3, which is overloaded.
#[test]
fn follower_with_a_backlog_votes_after_its_leader_has_fallen_silent() {
    let mut group = group_of(3, &[3]);
    for _ in 0..2000 {
        group.node(1).propose("x").unwrap();
    }
    group.settle();

    group.nodes.remove(&1);
    group.wait_seconds(3);

    assert!(group.node(2).leading_term().is_some());
    assert!(group.node(3).is_paused());
}

/// Lets a fast member propose ten commands whenever the `slow` ones apply one. Returns the most
/// entries that any of these has left unapplied.
fn largest_backlog(group: &mut Group<Recorder>, proposer: u64, slow: &[u64]) -> u64 {
    group.pausing = slow.to_vec();
    let mut largest = 0;

    for _ in 0..10 * ELECTION_TICKS {
        for _ in 0..10 {
            if let Err(error) = group.node(proposer).propose("x") {
                assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
            }
        }
        group.nodes.values_mut().for_each(DurableNode::tick);
        group.exchange();

        for id in slow {
            let status = group.node(*id).status();
            largest = largest.max(status.last_index - status.applied_index);
        }
    }

    assert!(applied_count(group, proposer) > 5 * ELECTION_TICKS);
    largest
}

/// The commands of the few rounds before a leader learns of an overload.
const SHORT_BACKLOG: u64 = 100;

/// Regression: the leader accepted all forwards, and then refused every command for half a minute.
#[test]
fn slow_leader_accepts_only_the_commands_that_it_can_apply_soon() {
    let backlog = largest_backlog(&mut group_of(3, &[]), 2, &[1]);
    assert!(backlog <= SHORT_BACKLOG, "{backlog}");
}

/// Regression: after the death of a faster leader, no follower could campaign for half a minute.
#[test]
fn leader_keeps_to_the_pace_of_a_majority() {
    let mut group = group_of(3, &[]);
    let backlog = largest_backlog(&mut group, 1, &[2, 3]);
    assert!(backlog <= SHORT_BACKLOG, "{backlog}");

    // A dead follower does not count as a fast one.
    let mut group = group_of(3, &[]);
    group.nodes.remove(&3);
    group.wait_seconds(2);
    let backlog = largest_backlog(&mut group, 1, &[2]);
    assert!(backlog <= SHORT_BACKLOG, "{backlog}");
}

#[test]
fn slow_minority_does_not_hold_up_the_others() {
    let backlog = largest_backlog(&mut group_of(3, &[]), 1, &[3]);
    assert!(backlog > 10 * SHORT_BACKLOG, "{backlog}");
}
