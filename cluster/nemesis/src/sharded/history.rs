//! The operations on the counters, and the check of each shard's history.
//!
//! Each shard adds its own number, so that an entry of another shard shows in its value.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use raft_storage_conformance::linearizability::{Operation, Transition, Verdict, check_within};

/// Limit of the search for an order; beyond it a shard is undecided.
const CONFIGURATIONS_MAX: usize = 2_000_000;

/// An action on a counter, with its observed result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds the amount and returns the sum, which is `None` without a response.
    Add {
        amount: u64,
        sum: Option<u64>,
    },
    Get {
        value: u64,
    },
}

impl Transition for Action {
    type State = u64;

    fn apply(&self, state: &u64) -> Option<u64> {
        let (next, observed) = match *self {
            Action::Add { amount, sum } => (state + amount, sum),
            Action::Get { value } => (*state, Some(value)),
        };
        observed.is_none_or(|value| value == next).then_some(next)
    }
}

/// The operations that took effect, or may have. The key of an operation is its shard.
#[derive(Default)]
pub struct History {
    clock: AtomicU64,
    is_closed: AtomicBool,
    operations: Mutex<Vec<Operation<Action>>>,
}

impl History {
    /// Returns a time that is later than all earlier ones.
    pub fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Tells the clients to end after their current operation.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Records an operation that ends now.
    pub fn record(&self, shard: u64, invoked: u64, action: Action) {
        let has_response = !matches!(action, Action::Add { sum: None, .. });
        self.operations.lock().push(Operation {
            key: shard,
            action,
            invoked,
            returned: has_response.then(|| self.now()),
        });
    }

    /// Returns the shards that have acknowledged an addition that was invoked after this time.
    pub fn written_since(&self, time: u64) -> BTreeSet<u64> {
        let operations = self.operations.lock();
        let recent = operations.iter().rev();
        recent
            .take_while(|operation| operation.returned.is_none_or(|returned| returned > time))
            .filter(|operation| operation.invoked > time)
            .filter(|operation| matches!(operation.action, Action::Add { sum: Some(_), .. }))
            .map(|operation| operation.key)
            .collect()
    }

    /// Returns the numbers of operations with and without a response.
    pub fn counts(&self) -> (usize, usize) {
        let operations = self.operations.lock();
        let known = operations
            .iter()
            .filter_map(|operation| operation.returned)
            .count();
        (known, operations.len() - known)
    }

    /// Checks that the history of each shard is linearizable.
    pub fn check(&self) -> Verdict<Action> {
        check_within(&self.operations.lock(), CONFIGURATIONS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(sum: Option<u64>) -> Action {
        Action::Add { amount: 3, sum }
    }

    fn get(value: u64) -> Action {
        Action::Get { value }
    }

    fn is_accepted(actions: &[Action]) -> bool {
        let history = History::default();
        for action in actions {
            history.record(3, history.now(), *action);
        }
        history.check() == Verdict::Linearizable
    }

    #[test]
    fn addition_without_response_takes_effect_at_most_once() {
        assert!(is_accepted(&[add(None), get(0), add(Some(3)), get(3)]));
        assert!(is_accepted(&[add(None), get(0), add(Some(3)), get(6)]));
        assert!(!is_accepted(&[add(None), get(6)]));
    }

    #[test]
    fn check_refuses_lost_addition_stale_read_and_foreign_entry() {
        assert!(!is_accepted(&[add(Some(3)), add(Some(3))]));
        assert!(!is_accepted(&[add(Some(3)), get(0)]));
        assert!(!is_accepted(&[add(None), add(None), get(4)]));
    }
}
