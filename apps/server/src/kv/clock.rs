//! The time for expiry: the median of the clocks of the cluster's members, so that one wrong clock
//! expires no key and stops no expiry.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::command::stamp;

/// Smaller differences are ignored, in milliseconds: the network can cause them.
const TOLERANCE_MS: i64 = 500;
/// How long a leader waits for its first comparison: two rounds with a member that does not
/// respond.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns this node's clock in milliseconds since the epoch.
pub fn now() -> u64 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since_epoch) => u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX),
        Err(_) => 0,
    }
}

/// The time of the cluster, which advances with this node's monotonic clock.
///
/// Invariants:
/// 1. A step of this node's clock has no effect before the clocks are compared.
/// 2. A minority of wrong clocks has no effect on a node that has compared them once.
/// 3. A leader waits for its first comparison, but not forever: members may respond too slowly.
#[derive(Debug)]
pub struct ClusterClock {
    started: Instant,
    /// The time at `started`, in milliseconds since the epoch.
    origin_ms: AtomicI64,
    /// Milliseconds by which this node's clock is ahead of the cluster.
    ahead_ms: AtomicI64,
    is_compared: AtomicBool,
    /// When a command first waited for a comparison.
    awaited_since: OnceLock<Instant>,
    /// Whether a majority of the compared clocks agreed.
    is_certain: AtomicBool,
    /// The time of the last command before the start, in milliseconds since the epoch, for the
    /// first comparison; 0: none.
    last_command_ms: AtomicI64,
    /// Milliseconds that are added to this node's clock, for tests of a wrong one.
    error_ms: AtomicI64,
}

impl Default for ClusterClock {
    fn default() -> Self {
        let clock = ClusterClock {
            started: Instant::now(),
            origin_ms: AtomicI64::new(0),
            ahead_ms: AtomicI64::new(0),
            is_compared: AtomicBool::new(false),
            awaited_since: OnceLock::new(),
            is_certain: AtomicBool::new(false),
            last_command_ms: AtomicI64::new(0),
            error_ms: AtomicI64::new(0),
        };
        // Until the first comparison, the time of the cluster is this node's clock.
        clock.set_ahead_ms(0);
        clock
    }
}

impl ClusterClock {
    /// Returns the time of the cluster in milliseconds since the epoch.
    pub fn now(&self) -> u64 {
        let now = self.origin_ms.load(Ordering::Relaxed) + self.elapsed_ms();
        u64::try_from(now).unwrap_or(0)
    }

    /// Stamps a command with the time of the cluster, as the leader does before it proposes one.
    ///
    /// # Errors
    /// The command is malformed, or the clocks have yet to be compared.
    pub fn stamp(&self, command: Vec<u8>) -> Result<Vec<u8>, String> {
        let is_usable = self.is_usable();
        let command = stamp(command, self.now()).map_err(|e| e.to_string())?;
        if !is_usable {
            return Err("the leader has not compared the clocks yet; retry later".to_owned());
        }
        Ok(command)
    }

    /// Returns this node's clock in milliseconds since the epoch.
    pub(crate) fn own_ms(&self) -> i64 {
        let now = i64::try_from(now()).unwrap_or(i64::MAX);
        now.saturating_add(self.error_ms.load(Ordering::Relaxed))
    }

    fn elapsed_ms(&self) -> i64 {
        i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX)
    }

    /// Returns by how many milliseconds this node's clock is ahead of the cluster; 0 if the
    /// difference is small.
    pub fn ahead_ms(&self) -> i64 {
        self.ahead_ms.load(Ordering::Relaxed)
    }

    /// Returns whether the clocks of a majority of the members were compared.
    pub(crate) fn is_compared(&self) -> bool {
        self.is_compared.load(Ordering::Acquire)
    }

    /// Returns whether a leader may put the time into the log. The first call starts the wait for a
    /// comparison.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_compared()
            || self.awaited_since.get_or_init(Instant::now).elapsed() >= COMPARISON_TIMEOUT
    }

    /// Returns whether the last comparison found no majority with the same time.
    pub fn is_disputed(&self) -> bool {
        self.is_compared() && !self.is_certain()
    }

    /// Returns whether a member has the cluster's time. This node's clock is `ahead_of`
    /// milliseconds ahead of that member's.
    pub(crate) fn is_right(&self, ahead_of: i64) -> bool {
        (ahead_of - self.ahead_ms()).abs() < TOLERANCE_MS
    }

    /// Returns whether the clocks of a majority of the members agreed at the last comparison.
    pub(crate) fn is_certain(&self) -> bool {
        self.is_certain.load(Ordering::Relaxed)
    }

    /// Adds an error to this node's clock, for tests, and takes the result as the cluster's time.
    pub fn set_error_ms(&self, error: i64) {
        self.error_ms.store(error, Ordering::Relaxed);
        self.set_ahead_ms(0);
    }

    /// Remembers the time of the last command in the state. If the first comparison finds two
    /// median clocks, it chooses the one that is nearer to this time.
    pub fn set_last_command(&self, time: u64) {
        let time = i64::try_from(time).unwrap_or(0);
        self.last_command_ms.store(time, Ordering::Relaxed);
    }

    /// Sets the time of the cluster to this node's clock minus `ahead` milliseconds.
    fn set_ahead_ms(&self, ahead: i64) {
        let origin = self.own_ms() - ahead - self.elapsed_ms();
        self.origin_ms.store(origin, Ordering::Relaxed);
        self.ahead_ms.store(ahead, Ordering::Relaxed);
    }

    /// Compares this node's clock with those of other members. `ahead_of` has the milliseconds by
    /// which it is ahead of each. Without a majority of this many voters, nothing changes.
    pub fn compare(&self, ahead_of: &[i64], voters: usize) {
        // This node's own clock takes part, with a difference of 0.
        let mut clocks = [ahead_of, &[0]].concat();
        if 2 * clocks.len() <= voters {
            return;
        }

        clocks.sort_unstable();
        let fast = clocks.get((clocks.len() - 1) / 2);
        let slow = clocks.get(clocks.len() / 2);
        let (Some(&fast), Some(&slow)) = (fast, slow) else {
            return;
        };
        let ahead = self.choose_between_medians(fast, slow);

        let agreeing = clocks
            .iter()
            .filter(|clock| (*clock - ahead).abs() < TOLERANCE_MS);
        let is_certain = 2 * agreeing.count() > voters.max(clocks.len());
        if !is_certain && !self.is_disputed() {
            tracing::warn!(
                "no majority of the members agrees on the time, so keys may expire early or late; check \
                 the time synchronisation of all nodes"
            );
        }

        let ahead = if ahead.abs() < TOLERANCE_MS { 0 } else { ahead };
        let before = self.ahead_ms();
        self.set_ahead_ms(ahead);
        self.is_certain.store(is_certain, Ordering::Relaxed);
        self.is_compared.store(true, Ordering::Release);

        if ahead == 0 && before != 0 {
            tracing::info!("this node's clock agrees with the other members again");
        } else if ahead != 0 && before == 0 {
            let seconds = ahead as f64 / 1_000.0;
            tracing::warn!(
                "this node's clock is {seconds:.1} s ahead of the other members; check its time \
                 synchronisation"
            );
        }
    }

    /// Returns by how many milliseconds this node is ahead of the cluster, given by how many it is
    /// ahead of the faster and the slower median clock. With an odd number of clocks, both are
    /// equal.
    fn choose_between_medians(&self, fast: i64, slow: i64) -> i64 {
        let last_command_ms = self.last_command_ms.swap(0, Ordering::Relaxed);
        if last_command_ms == 0 {
            // Stay as near as possible to the cluster's time so far.
            let now = i64::try_from(self.now()).unwrap_or(i64::MAX);
            return (self.own_ms() - now).clamp(fast, slow);
        }

        // This is the first comparison after a restart: choose the clock that is nearer to the last
        // command.
        let downtime = self.own_ms() - last_command_ms - self.elapsed_ms();
        if downtime - fast < slow - downtime {
            fast
        } else {
            slow
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;
    const HOUR: u64 = 3_600_000;
    /// Times count as equal within this many milliseconds, because the test itself takes time.
    const SLACK: u64 = 60_000;

    #[test]
    fn one_wrong_clock_is_outvoted() {
        // Each case has this node's lead over the other clocks, the number of members, and the
        // expected lead over the cluster.
        for (ahead_of, members, expected) in [
            (&[][..], 1, 0),
            (&[DAY, DAY + 3], 3, DAY),
            (&[-DAY, 4], 3, 0),
            (&[-DAY, -DAY], 3, -DAY),
            (&[100, 200], 3, 0),
            // Either of the two may be wrong.
            (&[DAY], 3, 0),
            (&[-DAY], 3, 0),
            (&[DAY, 0, -DAY, DAY], 5, 0),
        ] {
            let clock = ClusterClock::default();
            clock.compare(ahead_of, members);
            assert_eq!(clock.ahead_ms(), expected, "{ahead_of:?}");
            // A majority agrees except in the last three cases.
            let has_majority = ahead_of.len() != 1 && members != 5;
            assert_eq!(clock.is_certain(), has_majority, "{ahead_of:?}");
        }

        let clock = ClusterClock::default();
        clock.compare(&[DAY, DAY], 3);
        clock.compare(&[], 3);
        assert_eq!(clock.ahead_ms(), DAY, "too few answers");
        clock.compare(&[DAY], 3);
        assert_eq!(
            clock.ahead_ms(),
            DAY,
            "the other one confirms the time so far"
        );
    }

    #[test]
    fn time_without_majority_is_disputed_but_usable() {
        let clock = ClusterClock::default();
        assert!(!clock.is_disputed());
        for (ahead_of, voters, is_disputed) in [
            (&[DAY][..], 3, true),
            (&[3], 3, false),
            (&[DAY, -DAY], 3, true),
            (&[DAY, 3], 3, false),
            (&[DAY, 0, -DAY, DAY], 5, true),
            (&[DAY, DAY + 3], 3, false),
            // One of the clocks belongs to a learner.
            (&[0, DAY, DAY], 3, true),
            (&[], 1, false),
        ] {
            clock.compare(ahead_of, voters);
            assert_eq!(clock.is_disputed(), is_disputed, "{ahead_of:?}");
            assert!(clock.is_usable());
        }
    }

    #[test]
    fn last_command_decides_between_two_clocks() {
        for ahead in [DAY, -DAY, 0] {
            let clock = ClusterClock::default();
            clock.set_last_command(now());
            clock.set_error_ms(ahead);
            // One of the two clocks is right, and the other is wrong by a day.
            clock.compare(&[if ahead == 0 { DAY } else { ahead }], 3);
            assert!(clock.now().abs_diff(now()) < SLACK);
        }

        // The cluster was down for an hour, and the other clock begins again in 1970.
        let clock = ClusterClock::default();
        clock.set_last_command(now() - HOUR);
        clock.compare(&[i64::try_from(now()).unwrap()], 3);
        assert!(clock.now().abs_diff(now()) < SLACK);
    }

    #[test]
    fn step_of_own_clock_has_no_effect() {
        let clock = ClusterClock::default();
        clock.compare(&[0, 0], 3);
        let before = clock.now();
        // The clock is set a day ahead, and then corrected.
        for ahead in [DAY, 0] {
            clock.error_ms.store(ahead, Ordering::Relaxed);
            assert!(clock.now().abs_diff(before) < SLACK);
            clock.compare(&[ahead, ahead], 3);
            assert!(clock.now().abs_diff(before) < SLACK);
        }
    }
}
