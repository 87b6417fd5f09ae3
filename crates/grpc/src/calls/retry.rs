//! The repetition of a request's attempts until its deadline.
//!
//! Invariants:
//! 1. A command is retried only after an attempt without an effect, so it is applied at most once.
//! 2. After an attempt with an unknown outcome, a request succeeds or its outcome stays unknown.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::attempt::Call;
use crate::error::{ErrorKind, Result};

/// The back-off before the first retry. It doubles up to a tick, and a change of the leader ends
/// it.
const FIRST_BACKOFF: Duration = Duration::from_millis(2);

/// Says whether an attempt with an unknown outcome may be retried.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Effect {
    AtMostOnce,
    Idempotent,
}

impl Call {
    /// Makes attempts until one succeeds, must not be retried, or the deadline is near. Fails with
    /// the last error, whose kind becomes `OutcomeUnknown` if any attempt may have had an effect.
    pub(super) async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        effect: Effect,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let mut backoff = FIRST_BACKOFF;
        let mut may_have_effect = false;
        let mut leader = self.shared.published.watch_leader();

        loop {
            let error = match attempt().await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            may_have_effect |= error.is_outcome_unknown();
            let may_retry = error.is_retryable()
                || (error.is_outcome_unknown() && effect == Effect::Idempotent);

            // An attempt right before the deadline would only turn a clear error into an unknown
            // outcome.
            let has_time = Instant::now() + 2 * backoff < self.deadline;
            if !may_retry || !has_time {
                return Err(if may_have_effect {
                    error.with_kind(ErrorKind::OutcomeUnknown)
                } else {
                    error
                });
            }

            // The jitter separates two nodes that get `init` at the same time.
            let pause = backoff.mul_f64(0.5 + fastrand::f64() / 2.0);
            let pausing = timeout(pause, leader.changed());
            let stopping = &self.shared.tasks.stopping;
            backoff = match stopping.run_until_cancelled(pausing).await {
                // Earlier failures say nothing about a new leader.
                Some(Ok(_)) => FIRST_BACKOFF,
                _ => self.shared.options.tick.min(2 * backoff),
            };
        }
    }
}
