//! Keys that expire, each written once.
//!
//! A key that was once absent must stay absent. While most clocks are right, it must also exist for
//! its time to live, and no longer.

use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;

/// The clocks of two nodes may differ by half a second unnoticed.
const TOLERANCE: Duration = Duration::from_secs(1);
/// Half of the reads are for the keys that were written last, so that several fall around each
/// expiry.
const KEYS_IN_USE: usize = 8;

/// The keys and their reads. Times are nanoseconds of the history's clock.
#[derive(Default)]
pub struct ExpiringKeys(Mutex<Vec<ExpiringKey>>);

struct ExpiringKey {
    name: String,
    time_to_live: Duration,
    written: Interval,
    reads: Vec<Read>,
}

struct Read {
    at: Interval,
    /// Whether the read found the key.
    exists: bool,
}

/// The time between a request and its response.
#[derive(Clone, Copy, Debug)]
pub struct Interval {
    /// When the request was sent.
    pub invoked: u64,
    /// When the response arrived.
    pub returned: u64,
}

impl ExpiringKeys {
    /// Records an acknowledged write.
    pub fn add(&self, name: String, time_to_live: Duration, written: Interval) {
        self.0.lock().push(ExpiringKey {
            name,
            time_to_live,
            written,
            reads: Vec::new(),
        });
    }

    /// Returns a key to read, and its number.
    pub fn choose(&self, rng: &mut Rng) -> Option<(usize, String)> {
        let keys = self.0.lock();
        // The last keys are seldom old enough to be overdue.
        let count = if rng.bool() { KEYS_IN_USE } else { keys.len() };
        let number = rng.usize(keys.len().saturating_sub(count)..keys.len().max(1));
        keys.get(number).map(|key| (number, key.name.clone()))
    }

    /// Records whether a read found the key with this number.
    pub fn record_read(&self, number: usize, at: Interval, exists: bool) {
        if let Some(key) = self.0.lock().get_mut(number) {
            key.reads.push(Read { at, exists });
        }
    }

    /// Returns the number of reads that found a key, and of the others.
    pub fn reads(&self) -> (usize, usize) {
        let keys = self.0.lock();
        let reads = keys.iter().flat_map(|key| &key.reads);
        let found = reads.clone().filter(|read| read.exists).count();
        (found, reads.count() - found)
    }

    /// Returns the reads that no order of the events explains.
    pub fn findings(&self, clocks_are_right: bool) -> Vec<String> {
        let keys = self.0.lock();
        let mut findings = Vec::new();
        for key in keys.iter() {
            let misses = key.reads.iter().filter(|read| !read.exists);
            let first_miss = misses.map(|read| read.at.returned).min();
            for Read { at, exists } in &key.reads {
                let problem = match exists {
                    true if first_miss.is_some_and(|miss| miss < at.invoked) => "came back",
                    true if clocks_are_right && key.must_be_absent(*at) => "exists too long",
                    false if clocks_are_right && key.must_exist(*at) => "expired early",
                    _ => continue,
                };
                findings.push(format!(
                    "{}: {problem}; written {:?} for {:?}, read {at:?}",
                    key.name, key.written, key.time_to_live
                ));
            }
        }
        findings
    }
}

impl ExpiringKey {
    fn must_be_absent(&self, read: Interval) -> bool {
        let since = read.invoked.saturating_sub(self.written.returned);
        Duration::from_nanos(since) > self.time_to_live + TOLERANCE
    }

    fn must_exist(&self, read: Interval) -> bool {
        let since = read.returned.saturating_sub(self.written.invoked);
        Duration::from_nanos(since) + TOLERANCE < self.time_to_live
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key lives for 10 seconds. Each read is given by its second and whether it found the key.
    #[test]
    fn findings_name_reads_that_contradict_the_time_to_live() {
        let at = |seconds: u64| Interval {
            invoked: seconds * 1_000_000_000,
            returned: seconds * 1_000_000_000 + 1,
        };
        let findings = |reads: &[(u64, bool)], clocks_are_right| {
            let keys = ExpiringKeys::default();
            keys.add("k".to_owned(), Duration::from_secs(10), at(0));
            for (seconds, exists) in reads {
                keys.record_read(0, at(*seconds), *exists);
            }
            keys.findings(clocks_are_right).len()
        };

        assert_eq!(findings(&[(8, true), (10, false), (12, false)], true), 0);
        assert_eq!(findings(&[(8, false)], true), 1);
        assert_eq!(findings(&[(12, true)], true), 1);
        assert_eq!(findings(&[(8, false), (12, false)], false), 0);
        assert_eq!(findings(&[(8, false), (9, true)], false), 1);
    }
}
