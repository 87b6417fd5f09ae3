//! The decision when a waiting command may begin. This module has no clock.
//!
//! A command that has begun can only succeed or end as unknown, while one that still waits can fail
//! without an effect. Each node therefore keeps the excess of its callers' commands out of the log:
//!
//! - **The work in progress is short.** The node's commands together take a fraction of an election
//!   timeout to apply, which also bounds the wait of reads and of a new leader.
//! - **A command has the time to succeed.** The work ahead of it ends well before its deadline.
//! - **A burst begins slowly**, because its commands may be slower than all earlier ones. A
//!   *window* grows with each success, and shrinks while it is not used, as in TCP (RFC 5681 and
//!   7661).
//!
//! Each node decides for its own callers, because only it knows their deadlines, and they wait for
//! its own machine. At the leader, a common queue would prefer the leader's callers. The leader's
//! `DurableNode` adds a limit for all: it refuses commands while its own work is long.

use std::time::Duration;

/// The part of an election timeout that the commands of one node may take to apply. Three nodes
/// thus stay below the limit of the leader, which is a half.
const WORK_DIVISOR: u32 = 8;
/// A command needs this many times the machine's work ahead of it before its deadline.
const WORK_SAFETY_FACTOR: u32 = 3;
/// A command needs its own latency, and this many times that of the commands ahead of it, before
/// its deadline. On a slow link the estimate is exact, so the factor is the only margin. A higher
/// one would keep commands from overlapping on a long link, where overlapping costs nothing.
const LATENCY_SAFETY_FACTOR: u64 = 2;
/// The least window, in slots. With the default timeout, the first burst on three nodes succeeds if
/// its commands take up to 400 ms each.
const WINDOW_MIN: u64 = 8;
/// A command takes one slot, and a further one for each such size. A slow link thus limits a burst
/// of large commands, as a slow machine limits one of small commands.
const SLOT_BYTES: usize = 64 << 10;

/// The work that the node's log and machine have at one moment.
#[derive(Clone, Copy)]
pub(super) struct Load {
    /// The entries in the log that are not applied yet, from the callers of all nodes.
    pub unapplied_entries: u64,
    /// The average time of an `apply`.
    pub apply_time: Duration,
}

impl Load {
    fn time_of(&self, commands: u64) -> Duration {
        times(self.apply_time, commands)
    }
}

/// A command that has begun.
#[derive(Clone, Copy)]
pub(super) struct Admitted {
    slots: u64,
    /// The slots that were used when it began, including its own.
    used_slots: u64,
}

/// The commands of this node's callers that have begun, and have no outcome yet.
///
/// Invariant: an idle node admits any command, so no outdated measurement can block it.
pub(super) struct Admission {
    work_max: Duration,
    commands: u64,
    used_slots: u64,
    window_slots: u64,
    /// The most used slots since the last call of `shrink`.
    peak_slots: u64,
    /// The latency of the last successful command, divided by the slots that were used at its
    /// begin.
    slot_time: Duration,
}

impl Admission {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Admission {
            work_max: election_timeout / WORK_DIVISOR,
            commands: 0,
            used_slots: 0,
            window_slots: WINDOW_MIN,
            peak_slots: 0,
            slot_time: Duration::ZERO,
        }
    }

    /// Returns whether a command of `len` bytes may begin now, if its deadline is `time_left` away.
    pub(super) fn admits(&self, load: Load, len: usize, time_left: Duration) -> bool {
        let mut required_time = self.work_ahead(load).saturating_mul(WORK_SAFETY_FACTOR);

        // A slow link or disk shows only in the latency. Assume the worst, that it grows with the
        // commands in progress. If it does not, the next success corrects the estimate.
        if self.commands > 0 {
            let slots = LATENCY_SAFETY_FACTOR * self.used_slots + slots_of(len);
            required_time = required_time.max(times(self.slot_time, slots));
        }

        self.used_slots < self.window_slots
            && !self.is_machine_saturated(load)
            && required_time <= time_left
    }

    /// Returns whether the machine has so much work that it explains why commands wait.
    pub(super) fn is_machine_slow(&self, load: Load) -> bool {
        self.work_ahead(load) >= self.work_max
    }

    fn work_ahead(&self, load: Load) -> Duration {
        // A follower's latest commands are not in its log yet.
        load.time_of(load.unapplied_entries.max(self.commands))
    }

    /// Returns whether the commands in progress keep the machine busy. That takes two, so that one
    /// is replicated while the other one is applied.
    fn is_machine_saturated(&self, load: Load) -> bool {
        self.commands >= 2 && load.time_of(self.commands) >= self.work_max
    }

    /// Counts a command of `len` bytes that has begun.
    pub(super) fn begin(&mut self, len: usize) -> Admitted {
        let slots = slots_of(len);
        self.commands += 1;
        self.used_slots += slots;
        self.peak_slots = self.peak_slots.max(self.used_slots);

        Admitted {
            slots,
            used_slots: self.used_slots,
        }
    }

    /// Counts the end of a command, whatever its outcome.
    pub(super) fn end(&mut self, command: Admitted) {
        self.commands -= 1;
        self.used_slots -= command.slots;
    }

    /// Notes the latency of a success, and widens the window up to twice its recent use.
    pub(super) fn record_success(&mut self, command: Admitted, latency: Duration) {
        self.slot_time = latency / u32::try_from(command.used_slots).unwrap_or(u32::MAX);
        if self.window_slots < 2 * self.peak_slots {
            self.window_slots += command.slots;
        }
    }

    /// Cuts the window to twice its use since the last call. Call it once per election timeout.
    pub(super) fn shrink(&mut self) {
        self.window_slots = self.window_slots.min(2 * self.peak_slots).max(WINDOW_MIN);
        self.peak_slots = self.used_slots;
    }
}

fn slots_of(len: usize) -> u64 {
    1 + (len / SLOT_BYTES) as u64
}

fn times(time: Duration, count: u64) -> Duration {
    time.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const TIMEOUT: Duration = Duration::from_secs(10);

    fn admission() -> Admission {
        Admission::new(2000 * MS)
    }

    fn load(unapplied_entries: u64, apply_time: Duration) -> Load {
        Load {
            unapplied_entries,
            apply_time,
        }
    }

    /// Begins commands as long as they are admitted, lets all succeed, and returns their number.
    fn round(admission: &mut Admission, len: usize, apply_time: Duration) -> u64 {
        let mut begun = Vec::new();
        while admission.admits(load(0, apply_time), len, TIMEOUT) {
            begun.push(admission.begin(len));
        }

        for command in &begun {
            succeed(admission, *command, MS);
        }
        begun.len() as u64
    }

    fn succeed(admission: &mut Admission, command: Admitted, latency: Duration) {
        admission.end(command);
        admission.record_success(command, latency);
    }

    #[test]
    fn window_doubles_in_each_round_and_shrinks_while_it_is_unused() {
        let mut admission = admission();
        let rounds = [(); 3].map(|()| round(&mut admission, 1, Duration::ZERO));
        assert_eq!(rounds, [8, 16, 32]);

        admission.shrink();
        assert_eq!(round(&mut admission, 1, Duration::ZERO), 64);

        admission.shrink();
        admission.shrink();
        assert_eq!(round(&mut admission, 1, Duration::ZERO), 8);
    }

    #[test]
    fn single_writer_does_not_widen_the_window() {
        let mut admission = admission();
        for _ in 0..1000 {
            let command = admission.begin(1);
            succeed(&mut admission, command, MS);
        }

        assert_eq!(round(&mut admission, 1, Duration::ZERO), 8);
    }

    #[test]
    fn burst_of_large_commands_begins_with_few() {
        assert_eq!(round(&mut admission(), 256 << 10, Duration::ZERO), 2);
    }

    #[test]
    fn commands_in_progress_take_an_eighth_of_an_election_timeout_to_apply() {
        for (apply_time, expected) in [(5 * MS, 50), (50 * MS, 5), (500 * MS, 2)] {
            let mut admission = admission();
            let rounds = [(); 5].map(|()| round(&mut admission, 1, apply_time));
            assert_eq!(rounds[4], expected);
        }
    }

    #[test]
    fn command_waits_unless_the_work_ahead_ends_well_before_its_deadline() {
        let mut admission = admission();
        assert!(admission.admits(load(100, 5 * MS), 1, 1500 * MS));
        assert!(!admission.admits(load(101, 5 * MS), 1, 1500 * MS));

        // A slow disk or link shows only in the latency.
        let slow = admission.begin(1);
        succeed(&mut admission, slow, 600 * MS);
        let next = admission.begin(1);
        assert!(!admission.admits(load(1, MS), 1, 1500 * MS));

        admission.end(next);
        assert!(admission.admits(load(0, TIMEOUT), 1, MS));
    }

    /// Regression: after one quick command on an idle link, the whole window began at once, and its
    /// last commands timed out.
    #[test]
    fn wide_window_is_not_filled_on_a_slow_link() {
        let mut admission = admission();
        for _ in 0..6 {
            round(&mut admission, 1, Duration::ZERO);
        }

        let alone = admission.begin(1);
        succeed(&mut admission, alone, 50 * MS);

        // These take half of the timeout.
        assert_eq!(round(&mut admission, 1, Duration::ZERO), 100);
    }

    #[test]
    fn large_command_needs_the_time_for_its_own_bytes() {
        let len = 4 << 20;
        let mut admission = admission();
        admission.window_slots = 1000;
        let alone = admission.begin(len);
        succeed(&mut admission, alone, 4000 * MS);

        admission.begin(len);
        assert!(admission.admits(load(1, MS), 1, TIMEOUT));
        assert!(!admission.admits(load(1, MS), len, TIMEOUT));
    }

    /// The reason for the latency of a simulated command.
    #[derive(Clone, Copy)]
    enum Link {
        /// Any number of commands can overlap.
        Long,
        /// Each command waits for the earlier ones.
        Slow,
    }

    /// A simulated command that has not begun.
    struct Waiting {
        deadline: Duration,
        withdrawal: Duration,
    }

    impl Waiting {
        fn new(now: Duration, deadline: Duration) -> Waiting {
            Waiting {
                deadline,
                withdrawal: now + (deadline - now) / 2,
            }
        }
    }

    /// Lets 32 callers repeat commands of 205 ms for 10 s, after a single one on an idle node.
    /// Returns the successes, and asserts that no command ends after its deadline.
    fn simulate(link: Link, timeout: Duration) -> u64 {
        let latency = 205 * MS;
        let mut admission = admission();
        let alone = admission.begin(1);
        succeed(&mut admission, alone, latency);

        let mut waiting = VecDeque::new();
        let mut begun = VecDeque::new();
        let mut successes = 0;

        for now in (0..10_000).map(|millis| millis * MS) {
            while let Some(&(command, since, end)) = begun.front()
                && end <= now
            {
                begun.pop_front();
                succeed(&mut admission, command, now - since);
                successes += 1;
            }

            // A caller withdraws its command after half of its time, and queues it again.
            let (overdue, patient) = waiting
                .into_iter()
                .partition(|command: &Waiting| command.withdrawal <= now);
            waiting = patient;
            for command in overdue {
                if now + 100 * MS < command.deadline {
                    waiting.push_back(Waiting::new(now, command.deadline));
                }
            }
            while waiting.len() + begun.len() < 32 {
                waiting.push_back(Waiting::new(now, now + timeout));
            }

            while let Some(&Waiting { deadline, .. }) = waiting.front()
                && admission.admits(load(0, Duration::ZERO), 1, deadline - now)
            {
                let end = match (link, begun.back()) {
                    (Link::Slow, Some(&(_, _, last_end))) => last_end + latency,
                    _ => now + latency,
                };

                assert!(end <= deadline);
                waiting.pop_front();
                begun.push_back((admission.begin(1), now, end));
            }
        }
        successes
    }

    /// Regression: one command ran at a time, so no success could correct the estimate.
    #[test]
    fn commands_overlap_on_a_long_link_with_a_timeout_of_five_round_trips() {
        let impatient = simulate(Link::Long, 1000 * MS);
        let patient = simulate(Link::Long, 2000 * MS);

        println!("{impatient} successes against {patient}");
        assert!(patient >= 1400);
        assert!(10 * impatient >= 9 * patient);
    }

    #[test]
    fn slow_link_stays_busy_and_delays_no_command_beyond_its_deadline() {
        for timeout in [1000 * MS, 2000 * MS, 5000 * MS] {
            assert_eq!(simulate(Link::Slow, timeout), 48);
        }
    }
}
