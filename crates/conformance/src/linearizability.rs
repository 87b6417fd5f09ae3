//! A checker for linearizability: whether the operations of concurrent clients can have happened
//! one after the other.
//!
//! It uses the search of Wing and Gong with Lowe's memory of visited configurations ("Testing for
//! linearizability", 2016). A history is linearizable if that of each key is (Herlihy and Wing,
//! 1990), so each key has a separate search.

use std::collections::HashSet;
use std::hash::Hash;

/// An action on one key, with its observed result.
pub trait Transition: Clone + PartialEq {
    /// The state of a key. The default is that of a new key.
    type State: Clone + Default + Eq + Hash;

    /// Returns the next state, or `None` if the observed result contradicts `state`.
    fn apply(&self, state: &Self::State) -> Option<Self::State>;
}

/// An action on a register, with its observed result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Replaces the value and returns the old one.
    Swap {
        /// The new value.
        new: u64,
        /// The old value, or `None` without a response.
        old: Option<u64>,
    },
    /// Reads the value.
    Get {
        /// The value.
        value: u64,
    },
}

impl Transition for Action {
    type State = u64;

    fn apply(&self, state: &u64) -> Option<u64> {
        match *self {
            Action::Swap { new, old } => old.is_none_or(|old| old == *state).then_some(new),
            Action::Get { value } => (value == *state).then_some(value),
        }
    }
}

/// An operation of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation<A = Action> {
    /// The key.
    pub key: u64,
    /// The action.
    pub action: A,
    /// The time of the request.
    pub invoked: u64,
    /// The time of the response. Without one, the operation may take effect at any later time, or
    /// never.
    pub returned: Option<u64>,
}

/// The value of a new key.
pub const UNWRITTEN: u64 = 0;

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict<A = Action> {
    /// The history is linearizable.
    Linearizable,
    /// The operations on this key are not linearizable. They are listed in order of invocation.
    Violated(u64, Vec<Operation<A>>),
    /// The search for this key exceeded the limit of configurations.
    Undecided(u64),
}

/// Checks a history.
///
/// # Errors
/// The first key that breaks linearizability, with its history in order of invocation.
pub fn check<A: Transition>(history: &[Operation<A>]) -> Result<(), (u64, Vec<Operation<A>>)> {
    match check_within(history, usize::MAX) {
        Verdict::Violated(key, operations) => Err((key, operations)),
        Verdict::Linearizable | Verdict::Undecided(_) => Ok(()),
    }
}

/// Checks a history, but gives up on a key once its search has stored too many states. Their number
/// grows exponentially with the operations that have no response.
pub fn check_within<A: Transition>(
    history: &[Operation<A>],
    configurations_max: usize,
) -> Verdict<A> {
    let mut keys: Vec<u64> = history.iter().map(|operation| operation.key).collect();
    keys.sort_unstable();
    keys.dedup();

    let mut undecided = None;
    for key in keys {
        let operations = history.iter().filter(|operation| operation.key == key);
        let mut operations: Vec<Operation<A>> = operations.cloned().collect();
        operations.sort_by_key(|operation| operation.invoked);
        match is_linearizable(&operations, configurations_max) {
            Some(true) => {}
            Some(false) => return Verdict::Violated(key, operations),
            None => undecided = undecided.or(Some(key)),
        }
    }
    undecided.map_or(Verdict::Linearizable, Verdict::Undecided)
}

/// The completed operations as bits, and the resulting state.
type Configuration<S> = (Vec<u64>, S);

/// Returns whether the operations on one key are linearizable, or `None` if the search exceeds the
/// limit.
fn is_linearizable<A: Transition>(
    operations: &[Operation<A>],
    configurations_max: usize,
) -> Option<bool> {
    let answered_count = operations
        .iter()
        .filter(|operation| operation.returned.is_some())
        .count();
    let words = operations.len().div_ceil(64);
    let mut seen: HashSet<Configuration<A::State>> = HashSet::new();
    let mut pending = vec![((vec![0; words], A::State::default()), 0)];

    while let Some(((done, state), finished)) = pending.pop() {
        if finished == answered_count {
            return Some(true);
        }
        if seen.len() > configurations_max {
            return None;
        }

        for (position, returned, next_state) in candidates(operations, &done, &state) {
            let mut done = done.clone();
            set(&mut done, position);
            let next = (done, next_state);
            if seen.insert(next.clone()) {
                pending.push((next, finished + usize::from(returned)));
            }
        }
    }
    Some(false)
}

/// Returns the operations that can come next: for each its position, whether it had a response, and
/// the resulting state. An operation qualifies if it was invoked before any remaining one returned,
/// and its result fits the state. The search tries the last candidate first.
///
/// Of equal operations without a response only the earliest one counts, which may take the place of
/// any later one. They are tried last: most of them never took effect.
fn candidates<A: Transition>(
    operations: &[Operation<A>],
    done: &[u64],
    state: &A::State,
) -> Vec<(usize, bool, A::State)> {
    let remaining = || {
        let numbered = operations.iter().enumerate();
        numbered.filter(|(position, _)| !is_set(done, *position))
    };
    let first_return = remaining()
        .filter_map(|(_, operation)| operation.returned)
        .min();
    // The operations are in order of invocation.
    let eligible = remaining().take_while(|(_, operation)| {
        first_return.is_none_or(|first_return| operation.invoked <= first_return)
    });

    let mut unanswered_actions: Vec<&A> = Vec::new();
    let mut answered = Vec::new();
    let mut unanswered = Vec::new();
    for (position, operation) in eligible {
        let returned = operation.returned.is_some();
        if !returned {
            if unanswered_actions.contains(&&operation.action) {
                continue;
            }
            unanswered_actions.push(&operation.action);
        }

        let Some(next) = operation.action.apply(state) else {
            continue;
        };
        match returned {
            true => answered.push((position, true, next)),
            // An operation without a response that changes nothing here can be left for later.
            false if next == *state => {}
            false => unanswered.push((position, false, next)),
        }
    }

    answered.reverse();
    unanswered.append(&mut answered);
    unanswered
}

fn is_set(bits: &[u64], position: usize) -> bool {
    bits.get(position / 64)
        .is_some_and(|word| word >> (position % 64) & 1 == 1)
}

fn set(bits: &mut [u64], position: usize) {
    if let Some(word) = bits.get_mut(position / 64) {
        *word |= 1 << (position % 64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn swap(new: u64, old: Option<u64>, invoked: u64, returned: Option<u64>) -> Operation {
        Operation {
            key: 1,
            action: Action::Swap { new, old },
            invoked,
            returned,
        }
    }

    fn get(value: u64, invoked: u64, returned: u64) -> Operation {
        Operation {
            key: 1,
            action: Action::Get { value },
            invoked,
            returned: Some(returned),
        }
    }

    #[test]
    fn concurrent_operations_may_have_any_order() {
        let history = [
            swap(5, Some(6), 1, Some(10)),
            swap(6, Some(0), 2, Some(9)),
            get(5, 11, 12),
        ];
        assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn read_of_overwritten_value_is_violation() {
        let history = [
            swap(5, Some(0), 1, Some(2)),
            swap(6, Some(5), 3, Some(4)),
            get(5, 5, 6),
        ];
        assert!(check(&history).is_err());
    }

    #[test]
    fn operation_without_response_may_happen_late_or_never() {
        let open = swap(7, None, 1, None);
        let late = [open, get(0, 2, 3), get(7, 4, 5)];
        let never = [open, get(0, 2, 3), get(0, 4, 5)];
        let both = [open, get(7, 2, 3), get(0, 4, 5)];
        assert_eq!(check(&late), Ok(()));
        assert_eq!(check(&never), Ok(()));
        assert!(check(&both).is_err());
    }

    /// Twenty writes of 7 have no response. They explain twenty swaps that find a 7, but not 21.
    #[test]
    fn equal_operations_without_response_may_each_happen() {
        let open = |invoked| swap(7, None, invoked, None);
        let back = |invoked, old| swap(0, Some(old), invoked, Some(invoked + 1));
        let mut history: Vec<Operation> = (1..=20).map(open).collect();
        history.extend((0..20).map(|n| back(100 + 2 * n, 7)));
        assert_eq!(check(&history), Ok(()));
        history.push(back(200, 7));
        assert!(check(&history).is_err());
    }

    #[test]
    fn operations_without_response_may_have_any_order() {
        let open = [swap(7, None, 1, None), swap(8, None, 2, None)];
        for (first, then) in [(7, 8), (8, 7)] {
            let seen = [get(first, 3, 4), get(then, 5, 6)];
            assert_eq!(check(&[&open[..], &seen].concat()), Ok(()));
        }
    }

    #[test]
    fn search_beyond_the_limit_is_undecided() {
        let mut history: Vec<Operation> = (1..=20).map(|new| swap(new, None, new, None)).collect();
        history.push(get(99, 100, 101));
        assert_eq!(check_within(&history, 100), Verdict::Undecided(1));
    }

    #[test]
    fn swapped_responses_are_violation() {
        let history = [swap(5, Some(6), 1, Some(2)), swap(6, Some(5), 1, Some(2))];
        assert!(check(&history).is_err());
    }

    #[test]
    fn keys_are_checked_separately() {
        let mut other = get(9, 1, 2);
        other.key = 2;
        let Err((key, _)) = check(&[get(0, 1, 2), other]) else {
            panic!("a value that was never written was read");
        };
        assert_eq!(key, 2);
    }
}
