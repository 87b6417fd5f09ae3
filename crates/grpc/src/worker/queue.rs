//! The commands that wait on their callers' node, and the order in which they begin.
//!
//! The leader decides how many commands the group takes, and shares them among the nodes. This
//! queue only keeps the order within one node, and leaves the question of deadlines to
//! [`Admission`]. It has no clock.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::admission::{Admission, Admitted, Load};

/// The pause after a refusal. It doubles up to a tick, until a command succeeds.
const FIRST_BACKOFF: Duration = Duration::from_millis(2);

/// The size and the time limits of a command.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub len: usize,
    /// The moment at which the command has waited for half of its time. It is *late* then.
    pub halftime: Instant,
    pub deadline: Instant,
}

/// A command with its place in the queue.
pub(super) struct Queued<T> {
    place: u64,
    limits: Limits,
    pub command: T,
}

/// The record of a command that has begun.
pub(super) struct Begun<T> {
    pub queued: Queued<T>,
    admitted: Admitted,
    since: Instant,
}

/// Invariants:
/// 1. Commands begin in the order of their arrival, also after the leader has refused them as busy.
///    Only a late command that lacks the time to succeed lets others pass. Otherwise the whole node
///    would run at the pace that this command's deadline allows.
/// 2. `admission` counts exactly the commands that have begun and not ended.
pub(super) struct Queue<T> {
    waiting: VecDeque<Queued<T>>,
    last_place: u64,
    admission: Admission,
    /// The time of the next attempt after a refusal.
    retry_at: Option<Instant>,
    backoff: Duration,
    tick: Duration,
}

impl<T> Queue<T> {
    pub(super) fn new(tick: Duration) -> Self {
        Queue {
            waiting: VecDeque::new(),
            last_place: 0,
            admission: Admission::new(tick),
            retry_at: None,
            backoff: FIRST_BACKOFF,
            tick,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn push(&mut self, command: T, limits: Limits) {
        self.last_place += 1;
        self.waiting.push_back(Queued {
            place: self.last_place,
            limits,
            command,
        });
    }

    /// Returns when a command may begin, unless that depends on another event.
    pub(super) fn next_begin(&self, load: Load, now: Instant) -> Option<Instant> {
        match self.next_position(load, now) {
            Some(_) => Some(now),
            None if self.is_empty() => None,
            None => self.retry_at,
        }
    }

    fn next_position(&self, load: Load, now: Instant) -> Option<usize> {
        if !self.admission.has_room() {
            return None;
        }

        for (position, Queued { limits, .. }) in self.waiting.iter().enumerate() {
            let is_late = now >= limits.halftime;
            let mut required_time = self.admission.required_time(load, limits.len);
            if is_late {
                required_time = required_time.max(self.admission.least_time());
            }

            if required_time <= limits.deadline.saturating_duration_since(now) {
                return Some(position);
            }
            if !is_late {
                break;
            }
        }
        None
    }

    /// Takes the next command that may begin. One of the three calls below has to end it.
    pub(super) fn begin(&mut self, load: Load, now: Instant) -> Option<Begun<T>> {
        if self.retry_at.take_if(|time| *time <= now).is_some() {
            self.admission.allow_retry();
        }

        let queued = self.waiting.remove(self.next_position(load, now)?)?;
        Some(Begun {
            admitted: self.admission.begin(load, queued.limits.len),
            queued,
            since: now,
        })
    }

    pub(super) fn succeed(&mut self, begun: Begun<T>, now: Instant) -> T {
        self.admission
            .record_success(begun.admitted, now - begun.since);
        self.backoff = FIRST_BACKOFF;
        self.end(begun)
    }

    /// Ends a command that has failed, or whose caller has given up.
    pub(super) fn end(&mut self, begun: Begun<T>) -> T {
        self.admission.end(begun.admitted);
        begun.queued.command
    }

    /// Puts a command that was refused as busy back in its place. The next attempt waits for the
    /// end of another command, or for a back-off.
    pub(super) fn put_back(&mut self, begun: Begun<T>, now: Instant) {
        self.admission.end(begun.admitted);
        self.admission.record_refusal();

        let is_earlier = |queued: &Queued<T>| queued.place < begun.queued.place;
        let position = self.waiting.partition_point(is_earlier);
        self.waiting.insert(position, begun.queued);

        if self.retry_at.is_none() {
            self.retry_at = Some(now + self.backoff);
            self.backoff = self.tick.min(2 * self.backoff);
        }
    }

    /// Removes the waiting commands for which `should_go` holds, and returns them.
    pub(super) fn remove(&mut self, should_go: impl Fn(&T) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        for queued in std::mem::take(&mut self.waiting) {
            if should_go(&queued.command) {
                removed.push(queued.command);
            } else {
                self.waiting.push_back(queued);
            }
        }
        removed
    }

    /// Shrinks an unused window. Call it once per election timeout.
    pub(super) fn shrink(&mut self) {
        self.admission.shrink();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const TICK: Duration = Duration::from_millis(100);
    const TIMEOUT: Duration = Duration::from_secs(10);
    const IDLE: Load = Load {
        unapplied_entries: 0,
        apply_time: Duration::ZERO,
    };

    fn limits(now: Instant, timeout: Duration) -> Limits {
        Limits {
            len: 1,
            halftime: now + timeout / 2,
            deadline: now + timeout,
        }
    }

    fn begin_all(queue: &mut Queue<u64>, now: Instant) -> Vec<Begun<u64>> {
        Vec::from_iter(std::iter::from_fn(|| queue.begin(IDLE, now)))
    }

    fn numbers(begun: &[Begun<u64>]) -> Vec<u64> {
        Vec::from_iter(begun.iter().map(|begun| begun.queued.command))
    }

    #[test]
    fn refused_commands_keep_their_places_and_are_retried_one_at_a_time() {
        let mut now = Instant::now();
        let mut queue = Queue::new(TICK);
        for number in 1..=20 {
            queue.push(number, limits(now, TIMEOUT));
        }

        // The leader takes the first and the third one.
        let mut refused = begin_all(&mut queue, now);
        let accepted = [refused.remove(0), refused.remove(1)];
        for begun in refused {
            queue.put_back(begun, now);
        }

        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert!(queue.begin(IDLE, now).is_none());
            let retry_at = queue.next_begin(IDLE, now).unwrap();
            pauses.push((retry_at - now).as_millis());
            now = retry_at;

            let mut retries = begin_all(&mut queue, now);
            assert_eq!(numbers(&retries), [2]);
            queue.put_back(retries.remove(0), now);
        }
        assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 100, 100]);

        // Each success lets two further commands begin, without a wait for the back-off.
        for begun in accepted {
            queue.succeed(begun, now);
        }
        assert_eq!(numbers(&begin_all(&mut queue, now)), [2, 4, 5, 6]);
    }

    /// The work ahead takes 1.5 s, for which a command needs three.
    #[test]
    fn command_without_the_time_to_succeed_lets_others_pass_once_it_is_late() {
        let now = Instant::now();
        let load = Load {
            unapplied_entries: 75,
            apply_time: 20 * MS,
        };
        let mut queue = Queue::new(TICK);
        queue.push(1, limits(now, 2000 * MS));
        queue.push(2, limits(now, TIMEOUT));

        assert!(queue.begin(load, now + 999 * MS).is_none());
        let begun = queue.begin(load, now + 1000 * MS).unwrap();
        assert_eq!(queue.end(begun), 2);

        // It has kept its place, but does not begin right before its deadline.
        assert!(queue.begin(IDLE, now + 1801 * MS).is_none());
        assert_eq!(numbers(&begin_all(&mut queue, now + 1800 * MS)), [1]);
    }

    /// The reason for the latency of a simulated command.
    #[derive(Clone, Copy)]
    enum Link {
        /// Any number of commands can overlap.
        Long,
        /// Each command waits for the earlier ones.
        Slow,
    }

    /// Lets 32 callers repeat commands of 205 ms for 10 s, after a single one on an idle node.
    /// Returns the successes, and asserts that no command ends after its deadline.
    fn simulate(link: Link, timeout: Duration) -> u64 {
        let latency = 205 * MS;
        let start = Instant::now() + latency;
        let mut queue = Queue::new(TICK);
        queue.push(start, limits(start, timeout));
        let alone = queue.begin(IDLE, start - latency).unwrap();
        queue.succeed(alone, start);

        // Each command is its own deadline.
        let mut running = VecDeque::<(Instant, Begun<Instant>)>::new();
        let mut successes = 0;
        for now in (0..10_000).map(|millis| start + millis * MS) {
            while running.front().is_some_and(|(end, _)| *end <= now) {
                queue.succeed(running.pop_front().unwrap().1, now);
                successes += 1;
            }

            queue.remove(|deadline| *deadline <= now);
            while queue.len() + running.len() < 32 {
                queue.push(now + timeout, limits(now, timeout));
            }

            while let Some(begun) = queue.begin(IDLE, now) {
                let end = match (link, running.back()) {
                    (Link::Slow, Some((last_end, _))) => *last_end + latency,
                    _ => now + latency,
                };
                assert!(end <= begun.queued.command);
                running.push_back((end, begun));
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
