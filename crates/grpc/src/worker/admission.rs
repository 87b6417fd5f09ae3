//! Whether a command has the time to succeed. This module has no clock.
//!
//! A command that has begun can only succeed or end as unknown, while one that still waits can fail
//! without an effect. The leader limits the load of the group, but knows no deadlines. So each node
//! lets the commands of its callers begin only on these conditions:
//!
//! - **The work ahead of a command ends well before its deadline.**
//! - **A burst begins slowly**, because its commands may be slower than all earlier ones. A
//!   *window* grows with each success, shrinks while it is not used, and closes at a refusal, as in
//!   TCP (RFC 5681 and 7661).

use std::time::Duration;

/// A command needs this many times the machine's work ahead of it before its deadline.
const WORK_SAFETY_FACTOR: u32 = 2;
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
    /// Returns the time that the machine needs for its work, with `commands` of this node in
    /// progress. A follower's latest ones are not in its log yet.
    pub(super) fn work(&self, commands: u64) -> Duration {
        times(self.apply_time, self.unapplied_entries.max(commands))
    }
}

/// A command that has begun.
#[derive(Clone, Copy)]
pub(super) struct Admitted {
    slots: u64,
    /// The slots that were used when it began, including its own.
    used_slots: u64,
    /// The work of the machine that was ahead of it.
    work: Duration,
}

/// The commands of this node's callers that have begun, and have no outcome yet.
///
/// Invariant: an idle node requires no time, so no outdated measurement can block it.
pub(super) struct Admission {
    tick: Duration,
    commands: u64,
    used_slots: u64,
    window_slots: u64,
    /// The most used slots since the last call of `shrink`.
    peak_slots: u64,
    /// The latency of the last successful command beyond the work ahead of it, divided by the slots
    /// that were used at its begin.
    slot_time: Duration,
    /// The whole latency of that command.
    latency: Duration,
}

impl Admission {
    pub(super) fn new(tick: Duration) -> Self {
        Admission {
            tick,
            commands: 0,
            used_slots: 0,
            window_slots: WINDOW_MIN,
            peak_slots: 0,
            slot_time: Duration::ZERO,
            latency: Duration::ZERO,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.used_slots < self.window_slots
    }

    /// Returns the time that a command of `len` bytes needs before its deadline, if it begins now.
    pub(super) fn required_time(&self, load: Load, len: usize) -> Duration {
        let work = load.work(self.commands);
        let work_time = work.saturating_mul(WORK_SAFETY_FACTOR);
        if self.commands == 0 {
            return work_time;
        }

        // A slow link or disk shows only in the latency. Assume the worst, that it grows with the
        // commands in progress. If it does not, the next success corrects the estimate.
        let slots = LATENCY_SAFETY_FACTOR * self.used_slots + slots_of(len);
        work_time.max(work.saturating_add(times(self.slot_time, slots)))
    }

    /// Returns the time that a command needs even on an idle node, if its wait has brought it close
    /// to its deadline.
    pub(super) fn least_time(&self) -> Duration {
        times(self.latency.max(self.tick), LATENCY_SAFETY_FACTOR)
    }

    /// Counts a command of `len` bytes that has begun.
    pub(super) fn begin(&mut self, load: Load, len: usize) -> Admitted {
        let work = load.work(self.commands);
        let slots = slots_of(len);
        self.commands += 1;
        self.used_slots += slots;
        self.peak_slots = self.peak_slots.max(self.used_slots);

        Admitted {
            slots,
            used_slots: self.used_slots,
            work,
        }
    }

    /// Counts the end of a command, whatever its outcome.
    pub(super) fn end(&mut self, command: Admitted) {
        self.commands -= 1;
        self.used_slots -= command.slots;
    }

    /// Notes the latency of a success, and widens the window up to twice its recent use.
    pub(super) fn record_success(&mut self, command: Admitted, latency: Duration) {
        self.latency = latency;
        let link_time = latency.saturating_sub(command.work);
        self.slot_time = link_time / u32::try_from(command.used_slots).unwrap_or(u32::MAX);
        if self.window_slots < 2 * self.peak_slots {
            self.window_slots += command.slots;
        }
    }

    /// Closes the window. The leader would refuse further commands too.
    pub(super) fn record_refusal(&mut self) {
        self.window_slots = self.window_slots.min(self.used_slots);
    }

    /// Opens the window for one command.
    pub(super) fn allow_retry(&mut self) {
        self.window_slots = self.window_slots.max(self.used_slots + 1);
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
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const IDLE: Load = Load {
        unapplied_entries: 0,
        apply_time: Duration::ZERO,
    };
    const TIMEOUT: Duration = Duration::from_secs(10);

    fn admission() -> Admission {
        Admission::new(100 * MS)
    }

    impl Admission {
        fn admits(&self, load: Load, len: usize, time_left: Duration) -> bool {
            self.has_room() && self.required_time(load, len) <= time_left
        }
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
            begun.push(admission.begin(IDLE, len));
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
            let command = admission.begin(IDLE, 1);
            succeed(&mut admission, command, MS);
        }

        assert_eq!(round(&mut admission, 1, Duration::ZERO), 8);
    }

    #[test]
    fn burst_of_large_commands_begins_with_few() {
        assert_eq!(round(&mut admission(), 256 << 10, Duration::ZERO), 2);
    }

    #[test]
    fn command_waits_unless_the_work_ahead_ends_well_before_its_deadline() {
        let mut admission = admission();
        assert!(admission.admits(load(150, 5 * MS), 1, 1500 * MS));
        assert!(!admission.admits(load(151, 5 * MS), 1, 1500 * MS));

        // A slow disk or link shows only in the latency.
        let slow = admission.begin(IDLE, 1);
        succeed(&mut admission, slow, 600 * MS);
        let next = admission.begin(IDLE, 1);
        assert!(!admission.admits(load(1, MS), 1, 1500 * MS));

        admission.end(next);
        assert!(admission.admits(load(0, TIMEOUT), 1, MS));
    }

    /// The commands of other nodes have taken most of the last latency. Own commands overlap with
    /// these, so that time counts only once.
    #[test]
    fn work_of_the_machine_is_not_taken_for_a_slow_link() {
        let busy = load(10, 100 * MS);
        let mut admission = admission();
        let alone = admission.begin(busy, 1);
        succeed(&mut admission, alone, 1100 * MS);

        admission.begin(busy, 1);
        admission.begin(busy, 1);

        assert!(admission.admits(busy, 1, 2000 * MS));
    }

    /// Regression: after one quick command on an idle link, the whole window began at once, and its
    /// last commands timed out.
    #[test]
    fn wide_window_is_not_filled_on_a_slow_link() {
        let mut admission = admission();
        for _ in 0..6 {
            round(&mut admission, 1, Duration::ZERO);
        }

        let alone = admission.begin(IDLE, 1);
        succeed(&mut admission, alone, 50 * MS);

        // These take half of the timeout.
        assert_eq!(round(&mut admission, 1, Duration::ZERO), 100);
    }

    #[test]
    fn large_command_needs_the_time_for_its_own_bytes() {
        let len = 4 << 20;
        let mut admission = admission();
        admission.window_slots = 1000;
        let alone = admission.begin(IDLE, len);
        succeed(&mut admission, alone, 4000 * MS);

        admission.begin(IDLE, len);
        assert!(admission.admits(load(1, MS), 1, TIMEOUT));
        assert!(!admission.admits(load(1, MS), len, TIMEOUT));
    }
}
