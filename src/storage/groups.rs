//! The open groups of a store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::error::Result;

/// The open groups, and their shares of the entry cache.
///
/// Invariants:
/// 1. One thread at a time opens or destroys a group. It holds no lock meanwhile, so other groups do
///    not wait for its reads and syncs.
/// 2. The cache has at least as many equal shares as there are groups, and at most a quarter more.
///    The spare ones keep the work per opened or destroyed group constant on average.
pub(super) struct Groups<G> {
    state: Mutex<State<G>>,
    released: Condvar,
    cache_bytes: usize,
    set_cache_bytes: fn(&G, usize),
}

struct State<G> {
    open: BTreeMap<u64, Arc<G>>,
    claimed: BTreeSet<u64>,
    shares: usize,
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
    pub(super) fn new(cache_bytes: usize, set_cache_bytes: fn(&G, usize)) -> Self {
        Groups {
            state: Mutex::new(State {
                open: BTreeMap::new(),
                claimed: BTreeSet::new(),
                shares: 1,
            }),
            released: Condvar::new(),
            cache_bytes,
            set_cache_bytes,
        }
    }

    /// Returns a group, and calls `open` unless it is open already.
    pub(super) fn get(&self, id: u64, open: impl FnOnce() -> Result<G>) -> Result<Arc<G>> {
        let (_claim, found) = self.claim(id);
        if let Some(group) = found {
            return Ok(group);
        }
        let group = Arc::new(open()?);
        let mut state = self.state.lock();
        (self.set_cache_bytes)(&group, self.cache_bytes / state.shares);
        state.open.insert(id, Arc::clone(&group));
        self.share_cache(&mut state);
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
        let mut state = self.state.lock();
        state.open.remove(&id);
        self.share_cache(&mut state);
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

    fn share_cache(&self, state: &mut State<G>) {
        let count = state.open.len().max(1);
        if (count..=count + count / 4).contains(&state.shares) {
            return;
        }
        state.shares = count + count / 8;
        for group in state.open.values() {
            (self.set_cache_bytes)(group, self.cache_bytes / state.shares);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each opened or destroyed group changed the share of all others.
    #[test]
    fn shares_fit_the_cache_and_change_rarely() {
        const BYTES: usize = 1 << 30;
        type Shares = Mutex<Vec<usize>>;
        let groups = Groups::<Shares>::new(BYTES, |group, bytes| group.lock().push(bytes));
        let check = |open: &[Arc<Shares>]| {
            let shares = open.iter().map(|group| *group.lock().last().unwrap());
            assert!((BYTES / 4 * 3..=BYTES).contains(&shares.sum()));
        };
        let mut all = Vec::new();
        for id in 0..500 {
            all.push(groups.get(id, || Ok(Shares::default())).unwrap());
            check(&all);
        }
        for id in (1..500).rev() {
            groups.remove(id, |_| Ok(())).unwrap();
            check(&all[..id as usize]);
        }
        let changes: usize = all.iter().map(|group| group.lock().len()).sum();
        assert!(changes < 25 * all.len(), "{changes}");
    }

    #[test]
    fn other_groups_are_usable_while_one_is_opened_or_destroyed() {
        let groups = Groups::<()>::new(0, |(), _| {});
        let use_other = || groups.get(2, || Ok(())).map(drop);
        groups.get(1, use_other).unwrap();
        groups.remove(1, |_| use_other()).unwrap();
    }
}
