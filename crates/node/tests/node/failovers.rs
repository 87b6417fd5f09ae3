//! The pause after the loss of a leader, and the writes next to a slow machine, in simulated time.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft::eraftpb::MessageType::{
    MsgAppend, MsgRequestPreVote, MsgRequestPreVoteResponse, MsgRequestVote, MsgRequestVoteResponse,
};
use raft_rocks_node::Envelope;
use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::harness::timeline::{ELECTION_TIMEOUT, MS, TICK, Timeline};
use crate::harness::wire::Inspect;

/// The mean delay of a message within a data centre.
const NEARBY: Duration = Duration::from_micros(250);
const NO_SYNC_TIME: Duration = Duration::ZERO;

/// The limit for a pause between idle nodes that waits for no tick.
const NO_TICK: Duration = Duration::from_millis(20);
/// Two ticks, with their jitter and the election after them.
const TWO_TICKS: Duration = Duration::from_millis(220);

/// The pauses of many elections, ascending.
#[derive(Debug)]
struct Pauses {
    times: Vec<Duration>,
    /// The elections that took more than one term.
    split_votes: u32,
}

impl Pauses {
    /// Calls `lose` with the leader again and again, and measures the time until the next commit.
    fn measure(
        timeline: &mut Timeline,
        runs: u32,
        mut lose: impl FnMut(&mut Timeline, u64),
    ) -> Self {
        let mut times = Vec::new();
        let mut split_votes = 0;

        for _ in 0..runs {
            let leader = timeline.leader().unwrap();
            let term = timeline.status(leader).term;
            lose(timeline, leader);
            times.push(timeline.wait_for_leader(term));

            let new_term = timeline.status(timeline.leader().unwrap()).term;
            split_votes += u32::from(new_term > term + 1);
            timeline.rest();
        }

        times.sort_unstable();
        let pauses = Pauses { times, split_votes };
        let mean = pauses.mean();
        let longest = pauses.longest();
        println!("{runs} runs: mean {mean:.1?}, longest {longest:.1?}, {split_votes} split votes");
        pauses
    }

    fn mean(&self) -> Duration {
        self.times.iter().sum::<Duration>() / self.times.len() as u32
    }

    fn longest(&self) -> Duration {
        *self.times.last().unwrap()
    }
}

/// Lets the leader send a few commands, so that its loss leaves logs of different lengths.
fn stream_commands(timeline: &mut Timeline, leader: u64, mean_delay: Duration) {
    for _ in 0..4 {
        timeline.propose(leader, 1);
        let time = mean_delay.mul_f64(0.7 * timeline.rng.f64());
        timeline.run_for(time);
    }
}

fn kills(voters: u64, mean_delay: Duration, sync_time: Duration, runs: u32) -> Pauses {
    let mut timeline = Timeline::new(voters, mean_delay, sync_time);
    Pauses::measure(&mut timeline, runs, |timeline, leader| {
        stream_commands(timeline, leader, mean_delay);
        timeline.kill(leader);
    })
}

fn followers(timeline: &Timeline, leader: u64) -> Vec<u64> {
    Vec::from_iter(timeline.hosts.keys().copied().filter(|id| *id != leader))
}

/// Appends one entry that only `receiver` gets.
fn send_last_entry_to(timeline: &mut Timeline, leader: u64, receiver: u64) {
    timeline.fault = Some(Box::new(move |envelope| {
        let is_lost = envelope.kind() == Some(MsgAppend) && envelope.to() != receiver;
        vec![Duration::ZERO; usize::from(!is_lost)]
    }));

    let last_index = timeline.status(leader).last_index;
    timeline.run_until(|timeline| timeline.status(receiver).last_index >= last_index);
    while timeline.status(leader).last_index == last_index {
        timeline.propose(leader, 1);
        timeline.run_for(10 * MS);
    }
    timeline.run_until(|timeline| timeline.status(receiver).last_index > last_index);
    timeline.fault = None;
}

/// Regression: an early pre-vote waited for a tick, and a shorter log for several.
fn kill_of_an_idle_leader_waits_for_no_tick(effort: Effort) {
    for voters in [3, 5] {
        let pauses = kills(voters, NEARBY, NO_SYNC_TIME, effort.choose(60, 500));
        assert!(pauses.longest() <= NO_TICK, "{pauses:?}");
    }
}
brief_and_thorough!(kill_of_an_idle_leader_waits_for_no_tick);

fn kill_with_round_trips_of_30_ms_takes_six_of_them(effort: Effort) {
    let pauses = kills(5, 15 * MS, NO_SYNC_TIME, effort.choose(40, 300));
    assert!(pauses.mean() <= 183 * MS, "{pauses:?}");
    assert_eq!(pauses.split_votes, 0);
}
brief_and_thorough!(kill_with_round_trips_of_30_ms_takes_six_of_them);

/// Regression: silence took the random timeout, which is up to twice as long.
fn silent_leader_is_replaced_after_one_election_timeout(effort: Effort) {
    for voters in [3, 5] {
        let mut timeline = Timeline::new(voters, NEARBY, NO_SYNC_TIME);
        let pauses = Pauses::measure(&mut timeline, effort.choose(30, 300), |timeline, leader| {
            stream_commands(timeline, leader, NEARBY);
            timeline.cut(leader);
        });
        assert!(pauses.longest() <= ELECTION_TIMEOUT + TICK, "{pauses:?}");
    }
}
brief_and_thorough!(silent_leader_is_replaced_after_one_election_timeout);

/// Each survivor waits for the sync of its last entries, and the first turns overlap. The pause
/// also has the syncs of both votes, and one for the first entry of the new term.
fn slow_syncs_split_no_vote(effort: Effort) {
    let sync_time = 250 * MS;
    for voters in [3, 5] {
        let pauses = kills(voters, NEARBY, sync_time, effort.choose(30, 200));
        assert_eq!(pauses.split_votes, 0);
        assert!(pauses.longest() <= 6 * sync_time, "{pauses:?}");
    }
}
brief_and_thorough!(slow_syncs_split_no_vote);

/// Regression: both survivors campaigned when they had applied their logs, at the same moment.
fn equal_backlogs_split_no_vote(effort: Effort) {
    // With the longest commands, a single one outlasts a turn. The last backlog is an overload.
    for (voters, apply_time, commands) in [(3, 10, 40), (5, 10, 40), (3, 300, 2), (3, 10, 100)] {
        let mut timeline = Timeline::new(voters, NEARBY, NO_SYNC_TIME);
        for host in timeline.hosts.values_mut() {
            host.apply_time = apply_time * MS;
        }

        let pauses = Pauses::measure(&mut timeline, effort.choose(15, 120), |timeline, leader| {
            timeline.propose(leader, commands);
            let time = 50 * MS + TICK.mul_f64(timeline.rng.f64());
            timeline.run_for(time);
            timeline.kill(leader);
        });
        assert_eq!(pauses.split_votes, 0);
        assert!(pauses.longest() <= ELECTION_TIMEOUT / 2, "{pauses:?}");
    }
}
brief_and_thorough!(equal_backlogs_split_no_vote);

/// Both survivors get their turns at the same moment, as after a long stall of their hosts.
#[test]
fn simultaneous_campaigns_leave_one_candidate() {
    let mut timeline = Timeline::new(3, NEARBY, NO_SYNC_TIME);
    let pauses = Pauses::measure(&mut timeline, 20, |timeline, leader| {
        timeline.cut(leader);
        timeline.run_for(MS);
        for id in followers(timeline, leader) {
            timeline.node(id).report_dead(leader);
            timeline.node(id).campaign();
            timeline.propose(id, 0);
        }
    });
    assert_eq!(pauses.split_votes, 0);
    assert!(pauses.longest() <= NO_TICK, "{pauses:?}");
}

/// The restarted member has not heard of the leader. It has the lowest id in some runs, and the
/// only copy of the last entry in others.
#[test]
fn kill_right_after_the_restart_of_a_member_waits_for_no_tick() {
    let mut timeline = Timeline::new(3, NEARBY, NO_SYNC_TIME);
    let pauses = Pauses::measure(&mut timeline, 30, |timeline, leader| {
        let ids = followers(timeline, leader);
        let receiver = *timeline.rng.choice(&ids).unwrap();
        send_last_entry_to(timeline, leader, receiver);

        timeline.kill(leader);
        timeline.run_for(MS);
        let restarted = timeline.rng.choice(ids).unwrap();
        timeline.restart(restarted);
    });
    assert!(pauses.longest() <= NO_TICK, "{pauses:?}");
}

#[test]
fn each_voter_that_is_down_costs_at_most_two_ticks() {
    let mut timeline = Timeline::new(5, NEARBY, NO_SYNC_TIME);
    let pauses = Pauses::measure(&mut timeline, 60, |timeline, leader| {
        let ids = followers(timeline, leader);
        let absent = timeline.rng.choice(ids).unwrap();
        timeline.cut(absent);
        stream_commands(timeline, leader, NEARBY);
        timeline.kill(leader);
    });
    assert!(pauses.longest() <= TWO_TICKS, "{pauses:?}");
}

/// Loses all messages after `term`, except those of elections.
fn lose_messages_of_later_leaders(timeline: &mut Timeline, term: u64) {
    timeline.fault = Some(Box::new(move |envelope| {
        let is_lost = !is_part_of_election(envelope) && envelope.term() > term;
        vec![Duration::ZERO; usize::from(!is_lost)]
    }));
}

/// Kills the leader, and lets its successor win an election whose result no other node learns.
/// Returns the successor.
fn elect_unheard_successor(timeline: &mut Timeline, leader: u64) -> u64 {
    let term = timeline.status(leader).term;
    lose_messages_of_later_leaders(timeline, term);
    timeline.kill(leader);

    timeline.run_until(|timeline| timeline.leader().is_some());
    timeline.run_for(5 * MS);
    timeline.fault = None;
    timeline.leader().unwrap()
}

/// Regression: the voters ignored the report, because they did not know that node as their leader.
#[test]
fn kill_of_a_successor_before_its_first_append_costs_at_most_two_ticks() {
    for voters in [5, 7] {
        let mut timeline = Timeline::new(voters, NEARBY, NO_SYNC_TIME);
        for _ in 0..20 {
            let leader = timeline.leader().unwrap();
            stream_commands(&mut timeline, leader, NEARBY);
            let successor = elect_unheard_successor(&mut timeline, leader);
            let term = timeline.status(successor).term;

            timeline.kill(successor);

            let pause = timeline.wait_for_leader(term);
            assert!(pause <= TWO_TICKS, "{pause:?}");
            timeline.rest();
        }
    }
}

/// Node 1 is down and has the first turn, so reports that restarted the turns would stop them all.
#[test]
fn repeated_reports_of_an_unheard_successor_do_not_delay_the_election() {
    let mut timeline = Timeline::new(5, NEARBY, NO_SYNC_TIME);
    let successor = elect_unheard_successor(&mut timeline, 1);
    let term = timeline.status(successor).term;

    timeline.kill(successor);
    for id in followers(&timeline, successor) {
        for repetition in 1..100 {
            timeline.report_dead(id, successor, repetition * TICK / 2);
        }
    }

    let pause = timeline.wait_for_leader(term);
    assert!(pause <= TWO_TICKS, "{pause:?}");
}

/// The successor's messages take five ticks, in which the voters hear of the former leader's death
/// again.
#[test]
fn report_of_another_node_does_not_depose_an_unheard_successor() {
    let mut timeline = Timeline::new(5, NEARBY, NO_SYNC_TIME);
    let successor = elect_unheard_successor(&mut timeline, 1);
    let term = timeline.status(successor).term;
    timeline.fault = Some(Box::new(move |envelope| {
        vec![5 * TICK * u32::from(envelope.sender() == successor)]
    }));

    for id in followers(&timeline, successor) {
        timeline.report_dead(id, 1, MS);
    }
    timeline.run_for(ELECTION_TIMEOUT);

    assert_eq!(timeline.leader(), Some(successor));
    assert_eq!(timeline.status(successor).term, term);
}

/// Node 5 still follows node 1 when it gets the request of node 2, and learns of both deaths in the
/// reverse order.
#[test]
fn kept_request_of_a_dead_candidate_gets_no_vote() {
    let mut timeline = Timeline::new(5, NEARBY, NO_SYNC_TIME);
    let term = timeline.status(1).term;
    lose_messages_of_later_leaders(&mut timeline, term);
    timeline.cut(1);
    for id in [2, 3, 4] {
        timeline.report_dead(id, 1, MS);
    }
    timeline.run_until(|timeline| timeline.leader() == Some(2));
    timeline.run_for(MS);
    timeline.cut(2);

    timeline.report_dead(5, 2, MS);
    timeline.report_dead(5, 1, MS);
    timeline.run_until(|timeline| timeline.status(5).leader.is_none());

    assert_eq!(timeline.status(5).term, term);
}

/// The voter with the first turn repeats its request at each tick, and hears no response.
#[test]
fn deaf_voter_costs_at_most_two_ticks() {
    let mut timeline = Timeline::new(5, NEARBY, NO_SYNC_TIME);
    timeline.fault = Some(Box::new(|envelope| {
        vec![Duration::ZERO; usize::from(envelope.to() != 2)]
    }));

    timeline.kill(1);

    let pause = timeline.wait_for_leader(2);
    assert!(pause <= TWO_TICKS, "{pause:?}");
}

fn is_part_of_election(envelope: &Envelope) -> bool {
    let kinds = [
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
    ];
    envelope.is_turn() || envelope.kind().is_some_and(|kind| kinds.contains(&kind))
}

/// One message of each election is lost, late or repeated. A lost vote costs a random timeout.
fn faulty_message_costs_at_most_the_ordinary_timeout(effort: Effort) {
    for voters in [3, 5] {
        let mut timeline = Timeline::new(voters, NEARBY, NO_SYNC_TIME);
        let pauses = Pauses::measure(&mut timeline, effort.choose(40, 400), |timeline, leader| {
            stream_commands(timeline, leader, NEARBY);

            let mut rng = timeline.rng.fork();
            let mut earlier_messages = rng.i32(0..2 * voters as i32);
            timeline.fault = Some(Box::new(move |envelope| {
                earlier_messages -= i32::from(is_part_of_election(envelope));
                if earlier_messages != -1 || !is_part_of_election(envelope) {
                    return vec![Duration::ZERO];
                }
                faulty_delays(&mut rng)
            }));
            timeline.kill(leader);
        });
        assert!(
            pauses.longest() <= 2 * ELECTION_TIMEOUT + TICK,
            "{pauses:?}"
        );
    }
}
brief_and_thorough!(faulty_message_costs_at_most_the_ordinary_timeout);

fn faulty_delays(rng: &mut Rng) -> Vec<Duration> {
    let delay = rng.choice([MS, TICK, 3 * TICK, ELECTION_TIMEOUT]).unwrap();
    rng.choice([vec![], vec![delay], vec![Duration::ZERO, delay]])
        .unwrap()
}

/// Both followers take their leader for dead, and their pre-votes are held up until it is back.
/// Each follower then gets a wrong report by itself, and all messages of all elections so far.
#[test]
fn late_messages_of_elections_depose_no_leader_that_a_majority_hears() {
    let mut timeline = Timeline::new(3, NEARBY, NO_SYNC_TIME);
    let recorded = Rc::new(RefCell::new(Vec::new()));
    let record = |holds_responses: bool| {
        let recorded = Rc::clone(&recorded);
        Box::new(move |envelope: &Envelope| {
            if is_part_of_election(envelope) {
                recorded.borrow_mut().push(envelope.clone());
            }
            let is_held = holds_responses && envelope.kind() == Some(MsgRequestPreVoteResponse);
            vec![Duration::ZERO; usize::from(!is_held)]
        })
    };

    timeline.fault = Some(record(false));
    Pauses::measure(&mut timeline, 6, |timeline, leader| {
        stream_commands(timeline, leader, NEARBY);
        timeline.kill(leader);
    });
    let leader = timeline.leader().unwrap();
    let term = timeline.status(leader).term;

    timeline.fault = Some(record(true));
    for id in followers(&timeline, leader) {
        timeline.report_dead(id, leader, Duration::ZERO);
    }
    timeline.run_for(5 * TICK);
    timeline.fault = None;

    for id in followers(&timeline, leader) {
        timeline.node(id).report_dead(leader);
        timeline.node(id).campaign();
        timeline.propose(id, 0);
        timeline.run_for(Duration::ZERO);

        // The responses come first, or a request would make the node give way.
        let mut envelopes = recorded.borrow().clone();
        envelopes.sort_by_key(|envelope| envelope.kind() != Some(MsgRequestPreVoteResponse));
        envelopes
            .into_iter()
            .for_each(|envelope| timeline.deliver(envelope));
        timeline.run_for(5 * TICK);
    }

    assert_eq!(timeline.leader(), Some(leader));
    assert_eq!(timeline.status(leader).term, term);
}

/// The first pre-vote after the leader's death is held up. It arrives without the number of its
/// campaign, and then with it.
#[test]
fn pre_vote_counts_only_with_number_of_its_campaign() {
    let mut timeline = Timeline::new(3, NEARBY, NO_SYNC_TIME);
    let leader = timeline.leader().unwrap();
    let term = timeline.status(leader).term;

    let held = Rc::new(RefCell::new(Vec::new()));
    let responses = Rc::clone(&held);
    timeline.fault = Some(Box::new(move |envelope: &Envelope| {
        if envelope.kind() != Some(MsgRequestPreVoteResponse) {
            return vec![Duration::ZERO];
        }
        responses.borrow_mut().push(envelope.clone());
        Vec::new()
    }));

    timeline.rest();
    timeline.kill(leader);
    timeline.run_for(NO_TICK);
    let pre_vote = held.borrow()[0].clone();
    let candidate = pre_vote.to();

    let unnumbered = pre_vote.altered(|wire| wire.message.context.clear());
    timeline.deliver(unnumbered.unwrap());
    timeline.run_for(NO_TICK);
    assert_eq!(timeline.status(candidate).term, term);

    timeline.deliver(pre_vote);
    timeline.run_for(NO_TICK);
    assert_eq!(timeline.status(candidate).term, term + 1);
}

const SLOW_APPLY_TIME: Duration = Duration::from_millis(20);

/// Returns three voters after 30 s of full load on the two fast ones. The machine of `slow` takes
/// twice as long as theirs, and has a backlog of about as many seconds.
fn after_full_load(slow: u64, command_bytes: usize) -> Timeline {
    let mut timeline = Timeline::new(3, NEARBY, NO_SYNC_TIME);
    for id in 1..=3 {
        timeline.host(id).command_bytes = command_bytes;
        if id == slow {
            timeline.host(id).apply_time = SLOW_APPLY_TIME;
        } else {
            timeline.host(id).apply_time = SLOW_APPLY_TIME / 2;
            timeline.start_writers(id, 16);
        }
    }

    timeline.run_for(Duration::from_secs(30));
    assert!(timeline.status(1).commit_index > timeline.status(slow).applied_index + 1200);
    timeline
}

/// Asserts that the writers of `fast` succeed again within two election timeouts, at a third of the
/// rate of `slow` or more, and that the backlog of `slow` shrinks.
fn assert_writes_go_on(timeline: &mut Timeline, fast: u64, slow: u64) {
    timeline.run_for(2 * ELECTION_TIMEOUT);
    timeline.host(fast).successes.clear();
    let backlog = timeline.backlog(slow);

    // The callers of the slow member must neither get unknown outcomes nor take the others' share.
    timeline.start_writers(slow, 16);
    for _ in 0..10 {
        timeline.run_for(Duration::from_secs(1));
        let successes = std::mem::take(&mut timeline.host(fast).successes).len();
        assert!((17..=35).contains(&successes), "{successes} in a second");
    }

    assert!(timeline.backlog(slow) < backlog - 200);
    assert_eq!(timeline.host(fast).unknown_outcomes, 0);
    assert_eq!(timeline.host(slow).unknown_outcomes, 0);
}

/// Regression: the leader refused all commands until the backlog of the needed member was gone.
#[test]
fn writes_go_on_when_the_slow_member_becomes_needed() {
    for (killed, fast) in [(1, 2), (2, 1)] {
        let mut timeline = after_full_load(3, 1);

        timeline.kill(killed);

        assert_writes_go_on(&mut timeline, fast, 3);
    }
}

/// Regression: beyond 16 MiB, the member took an entry only after it had applied another one. The
/// first commit thus waited for its whole lag.
#[test]
fn writes_go_on_when_a_slow_member_with_a_full_backlog_becomes_needed() {
    for (killed, fast) in [(1, 2), (2, 1)] {
        let mut timeline = after_full_load(3, 32_000);
        assert!(timeline.status(3).last_index + 300 < timeline.status(1).last_index);

        timeline.kill(killed);

        assert_writes_go_on(&mut timeline, fast, 3);
    }
}

/// Regression: the only voter that could win did not campaign before it had applied its log.
#[test]
fn slow_member_with_the_last_entry_leads_at_once_and_takes_the_commands_of_the_other() {
    for (slow, fast) in [(2, 3), (3, 2)] {
        let mut timeline = after_full_load(slow, 1);
        send_last_entry_to(&mut timeline, 1, slow);

        timeline.kill(1);

        assert!(timeline.wait_for_leader(2) < 3 * TICK);
        assert_eq!(timeline.leader(), Some(slow));
        assert_writes_go_on(&mut timeline, fast, slow);
    }
}

/// Returns three voters with equal logs. The machines of `slow` have a minute of work.
fn with_backlogs(slow: &[u64]) -> Timeline {
    let mut timeline = Timeline::new(3, NEARBY, NO_SYNC_TIME);
    for id in slow {
        timeline.host(*id).apply_time = SLOW_APPLY_TIME;
    }

    timeline.propose(1, 3000);
    timeline.run_for(ELECTION_TIMEOUT);
    timeline
}

/// Node 3 gets its report with that of node 2, or only after the turn.
#[test]
fn overloaded_voter_with_the_lowest_id_passes_its_turn_at_once() {
    for report_delay in [MS, 3 * SLOW_APPLY_TIME] {
        let mut timeline = with_backlogs(&[2]);
        timeline.cut(1);
        timeline.report_dead(2, 1, MS);
        timeline.report_dead(3, 1, report_delay);

        // Each step of the slow member waits for a command: the report, the pre-vote, and the vote.
        timeline.run_for(report_delay);
        let pause = timeline.run_until(|timeline| timeline.leader().is_some());
        assert!(pause < TICK, "{pause:?}");
        assert_eq!(timeline.leader(), Some(3));
    }
}

/// Node 2 campaigns as at its ordinary timeout, in the moment in which node 3 has the turn.
#[test]
fn campaigning_voter_does_not_give_way_to_an_overloaded_one_with_a_lower_id() {
    let mut timeline = with_backlogs(&[2]);
    timeline.cut(1);
    timeline.run_for(TICK);

    // The requests cross on their way.
    let requests = Rc::new(RefCell::new(Vec::new()));
    let held_requests = Rc::clone(&requests);
    timeline.fault = Some(Box::new(move |envelope| {
        if envelope.kind() == Some(MsgRequestPreVote) {
            held_requests.borrow_mut().push(envelope.clone());
        }
        Vec::new()
    }));
    for id in [2, 3] {
        timeline.node(id).report_dead(1);
        timeline.node(id).campaign();
        timeline.propose(id, 0);
    }
    timeline.run_until(|_| requests.borrow().len() == 4);

    timeline.fault = None;
    for request in requests.take() {
        timeline.deliver(request);
    }
    let pause = timeline.wait_for_leader(2);
    assert!(pause < TICK, "{pause:?}");
    assert_eq!(timeline.leader(), Some(3));
}

/// Node 5 refuses its pre-vote. As the leader, it would throttle a group that does not need it.
#[test]
fn overloaded_voter_with_the_last_entry_does_not_lead_if_others_can_win() {
    let mut timeline = Timeline::new(5, 15 * MS, NO_SYNC_TIME);
    timeline.host(5).apply_time = 5 * MS;

    Pauses::measure(&mut timeline, 10, |timeline, leader| {
        assert_ne!(leader, 5);
        timeline.propose(leader, 800);
        timeline.run_for(ELECTION_TIMEOUT);
        send_last_entry_to(timeline, leader, 5);
        timeline.kill(leader);
    });
}

#[test]
fn overloaded_voters_with_equal_logs_campaign_at_the_ordinary_timeout() {
    let mut timeline = with_backlogs(&[2, 3]);

    timeline.kill(1);

    let pause = timeline.wait_for_leader(2);
    assert!(
        (ELECTION_TIMEOUT - TICK..3 * ELECTION_TIMEOUT).contains(&pause),
        "{pause:?}"
    );
}

/// raft-rs would give up the campaign, after it has read the whole backlog in vain.
#[test]
fn voter_with_a_change_in_its_backlog_campaigns_only_after_that_change() {
    let mut timeline = with_backlogs(&[2]);
    let node = timeline.node(1);
    node.change_members(&[(AddLearnerNode, 4)]).unwrap();
    let change_index = node.status().last_index;
    timeline.run_until(|timeline| timeline.status(2).commit_index == change_index);
    send_last_entry_to(&mut timeline, 1, 2);

    timeline.kill(1);

    timeline.run_until(|timeline| timeline.status(2).applied_index >= change_index);
    assert_eq!(timeline.status(2).term, 2);
    assert!(timeline.wait_for_leader(2) < 2 * ELECTION_TIMEOUT + TICK);
}
