//! The pauses between attempts that have no effect.

use std::time::{Duration, Instant};

use crate::error::{Error, Reason, Result};

/// The longest time between two rounds, and the shortest back-off.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// A measurement is followed by a pause of this many times its duration, which limits the share of
/// time that the thread spends measuring.
pub(crate) const PAUSE_PER_MEASUREMENT: u32 = 20;

/// The longest pause after attempts without effect.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// Doubles the pause between attempts that have no effect, for example because a reader pins the
/// old records, an entry is corrupt, or a quota is reached.
#[derive(Default)]
pub(crate) struct Backoff {
    last_failure: Option<FailedAttempt>,
}

#[derive(Clone, Copy)]
struct FailedAttempt {
    time: Instant,
    /// The pause before the next attempt.
    pause: Duration,
}

impl Backoff {
    /// Returns whether the next attempt may begin.
    pub(crate) fn is_over(&self) -> bool {
        self.last_failure
            .is_none_or(|failure| failure.time.elapsed() >= failure.pause)
    }

    /// Resets the current pause to the shortest one.
    pub(crate) fn shorten(&mut self) {
        if let Some(failure) = &mut self.last_failure {
            failure.pause = TICK;
        }
    }

    /// Records the result of an attempt. An effect ends the back-off. An attempt without effect
    /// lengthens it, and so does an error, which is also logged. A refusal by the admission rule
    /// changes nothing.
    pub(crate) fn record(&mut self, has_effect: Result<bool>) {
        match has_effect {
            Ok(true) => self.last_failure = None,
            Ok(false) => self.lengthen(),
            // Do not back off: a refusal by the admission rule is cheap, and space can return at
            // any moment.
            Err(Error(Reason::NoSpaceForWrite { .. })) => {}
            Err(e) => {
                log::warn!("cannot return the space of deleted records: {e}");
                self.lengthen();
            }
        }
    }

    /// Records a failed attempt. The first pause is one [`TICK`], and each further one is twice as
    /// long.
    fn lengthen(&mut self) {
        let pause = match self.last_failure {
            Some(failure) => (2 * failure.pause).min(BACKOFF_MAX),
            None => TICK,
        };
        let time = Instant::now();
        self.last_failure = Some(FailedAttempt { time, pause });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause begins at `TICK` (1 s), and doubles up to `BACKOFF_MAX` (600 s).
    #[test]
    fn pauses_grow_until_an_attempt_has_an_effect() {
        let mut backoff = Backoff::default();
        let without_effect = || Ok(false);
        let with_effect = Ok(true);
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            backoff.record(without_effect());
            assert_eq!(backoff.last_failure.unwrap().pause.as_secs(), seconds);
        }
        assert!(!backoff.is_over());

        backoff.shorten();
        assert_eq!(backoff.last_failure.unwrap().pause, TICK);

        backoff.record(with_effect);
        assert!(backoff.is_over());
    }
}
