//! Slow machines that the majority needs, and the shares of the nodes, in simulated time.

use std::time::Duration;

use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::harness::obstacle::{OBSTACLES, Obstacle};
use crate::harness::timeline::{ELECTION_TIMEOUT, MS, TICK, Timeline};

const NEARBY: Duration = Duration::from_micros(250);
const SLOW: Duration = Duration::from_millis(20);
const BACKLOG_BYTES_MAX: u64 = 16 << 20;

/// Returns a cluster that node 1 leads, with these times of an `apply`.
fn with_machines(apply_times: &[Duration], command_bytes: usize) -> Timeline {
    let mut timeline = Timeline::new(apply_times.len() as u64, NEARBY, Duration::ZERO);
    for (host, apply_time) in timeline.hosts.values_mut().zip(apply_times) {
        host.apply_time = *apply_time;
        host.command_bytes = command_bytes;
    }
    timeline
}

/// Runs for `seconds`, and returns the most entries that a machine of `ids` has had to apply.
fn largest_backlog(timeline: &mut Timeline, ids: &[u64], seconds: u32) -> u64 {
    let mut largest = 0;
    for _ in 0..10 * seconds {
        timeline.run_for(TICK);
        largest = ids
            .iter()
            .fold(largest, |largest, id| largest.max(timeline.backlog(*id)));
    }
    largest
}

/// Kills the leader, and returns the time until a command of a writer at `id` succeeds.
fn pause_after_kill(timeline: &mut Timeline, id: u64) -> Duration {
    timeline.kill(1);
    timeline.start_writers(id, 1);
    timeline.run_until(|timeline| !timeline.hosts[&id].successes.is_empty())
}

/// As many followers as the group can spare take no entries, so it needs all others. Their machines
/// take twice as long as that of the leader.
fn needed_slow_machine_sets_the_pace_next_to_followers_that_take_no_entries(effort: Effort) {
    let command_bytes = 64 << 10;
    let sizes = effort.choose(&[3, 5][..], &[3, 5, 7]);
    for (&voters, obstacle) in sizes
        .iter()
        .flat_map(|size| OBSTACLES.map(|kind| (size, kind)))
    {
        let slow = Vec::from_iter(2..=voters / 2 + 1);
        let blocked = voters / 2 + 2..=voters;
        let mut timeline = with_machines(&vec![SLOW / 2; voters as usize], command_bytes);
        for id in &slow {
            timeline.host(*id).apply_time = SLOW;
        }
        for id in blocked.clone() {
            timeline.host(id).obstacle = Some(obstacle);
        }

        timeline.start_writers(1, 16);
        let seconds = effort.choose(10, 45);
        let backlog = largest_backlog(&mut timeline, &slow, seconds);
        let rate = timeline.host(1).successes.len() as u32 / seconds;

        for id in blocked {
            timeline.host(id).obstacle = None;
        }
        let pause = pause_after_kill(&mut timeline, 2);

        println!("{voters} voters, {obstacle:?}: backlog {backlog}, {rate}/s, pause {pause:.1?}");
        assert!(backlog * command_bytes as u64 <= BACKLOG_BYTES_MAX);
        assert!(rate >= 45);
        assert!(pause <= 3 * ELECTION_TIMEOUT);
    }
}
brief_and_thorough!(needed_slow_machine_sets_the_pace_next_to_followers_that_take_no_entries);

/// Node 3 catches up whenever its disk has space, and could then carry far more commands than the
/// machine of node 2 applies until the next time. With the slower of its two machines, it reports
/// an overload each time.
#[test]
fn follower_that_takes_entries_now_and_then_does_not_lift_the_throttle() {
    for apply_time in [MS, 5 * MS] {
        let mut timeline = with_machines(&[MS, SLOW, apply_time], 1);
        timeline.host(3).obstacle = Some(Obstacle::FullDiskWithGaps);
        timeline.start_writers(1, 16);
        let first_backlog = largest_backlog(&mut timeline, &[2], 3);

        let later_backlog = largest_backlog(&mut timeline, &[2], 10);

        println!("{apply_time:?}: backlog {first_backlog}, and later {later_backlog}");
        assert!(later_backlog <= first_backlog);
    }
}

/// A quarter of an election timeout would be 25 MiB of these commands.
#[test]
fn backlog_of_large_commands_stays_within_its_bytes() {
    let mut timeline = with_machines(&[SLOW / 2, SLOW], 1 << 20);
    timeline.start_writers(1, 2);

    let backlog = largest_backlog(&mut timeline, &[2], 4);

    assert!(backlog << 20 <= BACKLOG_BYTES_MAX, "{backlog}");
}

/// The majority needs one of the two slow members. The slower one gets no entries once its backlog
/// is full, and does not hold up the writes.
#[test]
fn slowest_machine_is_not_needed_because_another_slow_one_is() {
    let command_bytes = 128 << 10;
    let mut timeline = with_machines(&[SLOW / 2, SLOW, 5 * SLOW], command_bytes);
    timeline.start_writers(1, 16);

    let backlog = largest_backlog(&mut timeline, &[3], 12);

    // The entries in flight come on top.
    assert!(
        backlog * command_bytes as u64 <= 3 * BACKLOG_BYTES_MAX / 2,
        "{backlog}"
    );
    assert!(timeline.host(1).successes.len() >= 12 * 45);
}

/// Node 2 has fallen far behind while it was not needed. Then it has taken all entries, which
/// node 3 lacks, so only node 2 can win.
#[test]
fn member_with_a_full_backlog_leads_if_no_other_can() {
    let command_bytes = 64 << 10;
    let mut timeline = with_machines(&[SLOW / 4, SLOW, SLOW / 4], command_bytes);
    timeline.start_writers(1, 16);
    timeline.run_for(3 * ELECTION_TIMEOUT);
    timeline.host(3).obstacle = Some(Obstacle::FullDisk);
    timeline.run_for(ELECTION_TIMEOUT);
    assert!(timeline.backlog(2) * command_bytes as u64 > 2 * BACKLOG_BYTES_MAX);

    timeline.host(3).obstacle = None;
    let pause = pause_after_kill(&mut timeline, 3);

    assert_eq!(timeline.leader(), Some(2));
    assert!(pause <= ELECTION_TIMEOUT, "{pause:?}");
}

/// Starts these numbers of writers, and returns the successes of each node in 20 s. As in the runtime,
/// the load begins slowly.
fn successes_of(timeline: &mut Timeline, writers: &[u64]) -> Vec<usize> {
    let round_time = 2 * timeline.host(2).apply_time;
    for round in 0..100 {
        for (id, count) in (1..).zip(writers) {
            timeline.start_writers(id, u64::from(round < *count));
        }
        timeline.run_for(round_time);
    }

    for host in timeline.hosts.values_mut() {
        host.successes.clear();
    }
    timeline.run_for(Duration::from_secs(20));

    let hosts = timeline.hosts.values();
    assert!(hosts.clone().all(|host| host.unknown_outcomes == 0));
    Vec::from_iter(hosts.map(|host| host.successes.len()))
}

/// The leader has four times as many writers as each follower, and they retry without a round trip.
/// Its machine is as slow as the others, or much faster.
fn each_node_gets_its_share_of_a_slow_group(effort: Effort) {
    for &voters in effort.choose(&[5][..], &[3, 4, 5, 7]) {
        for (leader_time, follower_time) in [(SLOW, SLOW), (MS, SLOW), (10 * SLOW, 10 * SLOW)] {
            let mut apply_times = vec![follower_time; voters];
            apply_times[0] = leader_time;
            let mut writers = vec![16; voters];
            writers[0] = 64;

            let successes = successes_of(&mut with_machines(&apply_times, 1), &writers);

            let capacity = (20_000 / follower_time.as_millis()) as usize;
            println!("{apply_times:?}: {successes:?} of {capacity}");
            for count in successes {
                assert!(10 * count * voters >= 8 * capacity);
            }
        }
    }
}
brief_and_thorough!(each_node_gets_its_share_of_a_slow_group);

#[test]
fn share_that_a_node_does_not_use_goes_to_the_others() {
    let mut timeline = with_machines(&[SLOW; 7], 1);

    let successes = successes_of(&mut timeline, &[1, 64, 1, 1, 1, 1, 1]);

    assert!(successes.iter().sum::<usize>() >= 950, "{successes:?}");
    assert!(successes.iter().all(|count| *count >= 20), "{successes:?}");
}
