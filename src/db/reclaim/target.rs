//! The targets of a round, and the memory of those that have failed.

use std::collections::HashMap;

use super::backoff::Backoff;
use super::plan::{Candidate, Method};
use crate::error::Result;

/// A candidate of the plan, with the step that frees its dead bytes.
pub(crate) struct Target<'a> {
    pub candidate: Candidate,
    /// The name of the SST file or of the application's family. The other targets exist only once,
    /// so their method identifies them.
    pub name: Option<String>,
    /// Drops, moves or rewrites the target, and returns whether that had an effect.
    pub step: Box<dyn Fn() -> Result<bool> + 'a>,
}

/// Identifies a target across rounds.
#[derive(PartialEq, Eq, Hash)]
struct TargetKey {
    method: Method,
    name: Option<String>,
    /// The order of magnitude of the live bytes, as their number of leading zero bits. A target
    /// that has shrunk to half thus counts as new, because the entries that made an attempt fail
    /// may be deleted now.
    live_magnitude: u32,
}

impl TargetKey {
    fn of(target: &Target<'_>) -> Self {
        TargetKey {
            method: target.candidate.method,
            name: target.name.clone(),
            live_magnitude: target.candidate.usage.live.leading_zeros(),
        }
    }
}

/// The targets whose last attempt failed or had no effect.
#[derive(Default)]
pub(super) struct Failures(HashMap<TargetKey, Backoff>);

impl Failures {
    /// Returns false during the back-off after a failed attempt on this target.
    pub(super) fn is_ready(&self, target: &Target<'_>) -> bool {
        let backoff = self.0.get(&TargetKey::of(target));
        backoff.is_none_or(Backoff::is_over)
    }

    /// Records the result of a target's step.
    pub(super) fn record(&mut self, target: &Target<'_>, has_effect: Result<bool>) {
        let key = TargetKey::of(target);
        if matches!(has_effect, Ok(true)) {
            self.0.remove(&key);
        } else {
            self.0.entry(key).or_default().record(has_effect);
        }
    }

    /// Shortens the back-offs of the SST files and of the application's families.
    pub(super) fn retry_named_soon(&mut self) {
        for (key, backoff) in &mut self.0 {
            if key.name.is_some() {
                backoff.shorten();
            }
        }
    }

    /// Forgets the SST files and the application's families that are not among `targets`.
    pub(super) fn forget_former(&mut self, targets: &[Target<'_>]) {
        let is_target =
            |key: &TargetKey| targets.iter().any(|target| TargetKey::of(target) == *key);
        self.0.retain(|key, _| key.name.is_none() || is_target(key));
    }
}
