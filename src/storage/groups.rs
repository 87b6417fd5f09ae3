//! The open groups of a store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::error::Result;

/// The open groups.
///
/// Invariant: one thread at a time opens or destroys a group. It holds no lock meanwhile, so other groups do
/// not wait for its reads and syncs.
pub(super) struct Groups<G> {
    state: Mutex<State<G>>,
    released: Condvar,
}

struct State<G> {
    open: BTreeMap<u64, Arc<G>>,
    claimed: BTreeSet<u64>,
}

/// The exclusive right to open or destroy a group.
struct Claim<'a, G> {
    groups: &'a Groups<G>,
    id: u64,
}

impl<G> Drop for Claim<'_, G> {
    fn drop(&mut self) {
        self.groups.state.lock().claimed.remove(&self.id);
        self.groups.released.notify_all();
    }
}

impl<G> Groups<G> {
    pub(super) fn new() -> Self {
        Groups {
            state: Mutex::new(State {
                open: BTreeMap::new(),
                claimed: BTreeSet::new(),
            }),
            released: Condvar::new(),
        }
    }

    /// Returns a group, and calls `open` unless it is open already.
    pub(super) fn get(&self, id: u64, open: impl FnOnce() -> Result<G>) -> Result<Arc<G>> {
        let (_claim, found) = self.claim(id);
        if let Some(group) = found {
            return Ok(group);
        }
        let group = Arc::new(open()?);
        self.state.lock().open.insert(id, Arc::clone(&group));
        Ok(group)
    }

    /// Removes a group if `destroy` succeeds, which gets the group if it is open.
    pub(super) fn remove(
        &self,
        id: u64,
        destroy: impl FnOnce(Option<&G>) -> Result<()>,
    ) -> Result<()> {
        let (_claim, found) = self.claim(id);
        destroy(found.as_deref())?;
        self.state.lock().open.remove(&id);
        Ok(())
    }

    /// Returns the number of handles of all open groups.
    pub(super) fn handles(&self) -> usize {
        let in_use = |group: &Arc<G>| Arc::strong_count(group) - 1;
        self.state.lock().open.values().map(in_use).sum()
    }

    fn claim(&self, id: u64) -> (Claim<'_, G>, Option<Arc<G>>) {
        let mut state = self.state.lock();
        while !state.claimed.insert(id) {
            self.released.wait(&mut state);
        }
        (Claim { groups: self, id }, state.open.get(&id).cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_groups_are_usable_while_one_is_opened_or_destroyed() {
        let groups = Groups::<()>::new();
        let use_other = || groups.get(2, || Ok(())).map(drop);
        groups.get(1, use_other).unwrap();
        groups.remove(1, |_| use_other()).unwrap();
    }
}
