//! Rate limit for log lines that remote peers can trigger.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_rocks::printable;

/// The default of the least time between two lines.
const INTERVAL: Duration = Duration::from_secs(1);

/// Logs at most one line per interval, by default a second, and counts the suppressed ones.
#[derive(Debug)]
pub struct RateLimitedLog {
    interval: Duration,
    last: Mutex<Option<Instant>>,
    suppressed: AtomicU64,
}

impl Default for RateLimitedLog {
    fn default() -> Self {
        RateLimitedLog::new(INTERVAL)
    }
}

impl RateLimitedLog {
    pub(crate) fn new(interval: Duration) -> Self {
        RateLimitedLog {
            interval,
            last: Mutex::default(),
            suppressed: AtomicU64::default(),
        }
    }

    /// Logs `message` as a warning, with the number of lines suppressed since the last one.
    pub fn warn(&self, message: impl FnOnce() -> String) {
        let message = || printable(&message());
        match self.admit() {
            None => {}
            Some(0) => log::warn!("{}", message()),
            Some(suppressed) => log::warn!("{}; {suppressed} similar lines suppressed", message()),
        }
    }

    /// Records a line. Returns `None` if it must be suppressed, and otherwise the number of lines
    /// suppressed since the last one.
    fn admit(&self) -> Option<u64> {
        let now = Instant::now();
        let mut last = self.last.lock();
        if last.is_some_and(|last| now.duration_since(last) < self.interval) {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }

        *last = Some(now);
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_one_line_and_a_count() {
        let log = RateLimitedLog::default();
        assert_eq!(log.admit(), Some(0));
        for _ in 0..1_000 {
            assert_eq!(log.admit(), None);
        }
        *log.last.lock() = Instant::now().checked_sub(INTERVAL);
        assert_eq!(log.admit(), Some(1_000));
        assert_eq!(log.admit(), None);
    }
}
