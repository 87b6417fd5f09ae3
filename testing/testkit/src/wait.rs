//! Polling for a condition that no event announces.

use std::time::{Duration, Instant};

/// Timeout for steps that take milliseconds on an idle machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Timeout for work that takes seconds on an idle machine. It is far more than a busy machine
/// needs, but less than the limit in `.config/nextest.toml`.
pub const WORK_DEADLINE: Duration = DEADLINE.saturating_mul(5);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// A condition did not hold in time.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {timeout:?}: {condition}")]
pub struct TimedOut {
    condition: String,
    timeout: Duration,
}

/// Counts down to a [`TimedOut`].
struct Deadline {
    end: Instant,
    timeout: Duration,
}

impl Deadline {
    fn after(timeout: Duration) -> Self {
        let end = Instant::now() + timeout;
        Deadline { end, timeout }
    }

    /// Returns the pause before the next poll. It is a tenth of the time so far, so that a long
    /// wait leaves the processors to the work that it awaits.
    fn pause(&self) -> Duration {
        let left = self.end.saturating_duration_since(Instant::now());
        (self.timeout.saturating_sub(left) / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }

    fn check(&self, condition: &str) -> Result<(), TimedOut> {
        if Instant::now() < self.end {
            return Ok(());
        }
        Err(TimedOut {
            condition: condition.to_owned(),
            timeout: self.timeout,
        })
    }
}

/// Polls until there is a result.
///
/// # Errors
/// There was none within [`DEADLINE`].
pub async fn try_until<T>(
    condition: &str,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> Result<T, TimedOut> {
    let deadline = Deadline::after(DEADLINE);
    loop {
        if let Some(result) = poll().await {
            return Ok(result);
        }
        deadline.check(condition)?;
        tokio::time::sleep(deadline.pause()).await;
    }
}

/// Polls until there is a result.
///
/// # Panics
/// There was none within [`DEADLINE`].
pub async fn until<T>(condition: &str, poll: impl AsyncFnMut() -> Option<T>) -> T {
    let polled = try_until(condition, poll).await;
    polled.unwrap_or_else(|timed_out| panic!("{timed_out}"))
}

/// Polls until there is a result, and blocks the thread.
///
/// # Panics
/// There was none within [`DEADLINE`].
pub fn until_blocking<T>(condition: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_blocking(DEADLINE, condition, poll)
}

/// Polls like [`until_blocking`], for the result of much work, such as a rewrite of many SST files.
///
/// # Panics
/// There was none within [`WORK_DEADLINE`].
pub fn until_work_ends<T>(condition: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_blocking(WORK_DEADLINE, condition, poll)
}

#[expect(clippy::disallowed_methods, reason = "between two polls")]
fn poll_blocking<T>(timeout: Duration, condition: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Deadline::after(timeout);
    loop {
        if let Some(result) = poll() {
            return result;
        }
        if let Err(timed_out) = deadline.check(condition) {
            panic!("{timed_out}");
        }
        std::thread::sleep(deadline.pause());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn polls_until_there_is_a_result() {
        let mut polls = 0;
        let third = async || {
            polls += 1;
            (polls == 3).then_some("result")
        };
        assert_eq!(until("the third poll", third).await, "result");

        let third = || {
            polls += 1;
            (polls == 6).then_some("result")
        };
        assert_eq!(until_blocking("the third poll", third), "result");
    }

    #[test]
    fn timeout_names_the_condition() {
        let deadline = Deadline {
            end: Instant::now(),
            timeout: DEADLINE,
        };
        let timed_out = deadline.check("a leader").unwrap_err();
        assert_eq!(timed_out.to_string(), "timed out after 60s: a leader");
    }
}
