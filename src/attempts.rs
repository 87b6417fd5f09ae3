//! The back-off from optional work that has stopped paying. Reads no clock.

/// The most occasions from one attempt to the next. Work that never pays thus costs about 3 % of
/// what it would cost at each occasion.
const INTERVAL_MAX: u32 = 32;

/// Chooses the occasions on which optional work is attempted.
///
/// Each failure doubles the interval to the next attempt: 1, 2, 4 and up to [`INTERVAL_MAX`]
/// occasions. A success halves it, and the next occasion gets an attempt in any case. Rare failures
/// therefore skip nothing.
#[derive(Default)]
pub(crate) struct Attempts {
    interval: u32,
    /// The occasions that remain to be skipped.
    skips: u32,
}

impl Attempts {
    /// Counts an occasion, and returns whether it gets an attempt.
    pub(crate) fn is_due(&mut self) -> bool {
        let is_due = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        is_due
    }

    pub(crate) fn record_success(&mut self) {
        self.interval /= 2;
    }

    pub(crate) fn record_failure(&mut self) {
        self.interval = (2 * self.interval).clamp(1, INTERVAL_MAX);
        self.skips = self.interval - 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns those of 200 occasions that get an attempt.
    fn attempted(pays: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut attempts = Attempts::default();
        let mut attempted = Vec::new();
        for occasion in 0..200 {
            if !attempts.is_due() {
                continue;
            }

            attempted.push(occasion);
            if pays(occasion) {
                attempts.record_success();
            } else {
                attempts.record_failure();
            }
        }
        attempted
    }

    #[test]
    fn failures_double_the_interval_up_to_its_limit() {
        let expected = [0, 1, 3, 7, 15, 31, 63, 95, 127, 159, 191];
        assert_eq!(attempted(|_| false), expected);
    }

    #[test]
    fn first_success_ends_the_back_off() {
        let attempted = attempted(|occasion| occasion >= 100);
        assert_eq!(attempted[8..], Vec::from_iter(127..200));
    }

    #[test]
    fn single_failures_skip_nothing() {
        assert_eq!(attempted(|occasion| occasion % 2 == 0).len(), 200);
    }
}
