//! The open groups of a store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::error::Result;

/// The open groups.
///
/// Invariant: a group is opened or destroyed under its [`Claim`], which lasts until a destruction
/// is durable. Its holder has no lock meanwhile, so other groups do not wait for its reads and
/// syncs.
pub(super) struct Groups<G> {
    open: Mutex<BTreeMap<u64, Arc<G>>>,
    claims: Arc<Claims>,
}

#[derive(Default)]
struct Claims {
    ids: Mutex<BTreeSet<u64>>,
    released: Condvar,
}

/// The exclusive right to open or destroy some groups. It does not keep the store open.
pub(super) struct Claim {
    claims: Arc<Claims>,
    ids: BTreeSet<u64>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut claimed = self.claims.ids.lock();
        for id in &self.ids {
            claimed.remove(id);
        }
        self.claims.released.notify_all();
    }
}

impl<G> Groups<G> {
    pub(super) fn new() -> Self {
        Groups {
            open: Mutex::default(),
            claims: Arc::default(),
        }
    }

    /// Returns a group, and calls `open` unless it is open already.
    pub(super) fn get(&self, id: u64, open: impl FnOnce() -> Result<G>) -> Result<Arc<G>> {
        let claim = self.claim([id].into());
        if let Some(group) = self.claimed(&claim).remove(&id) {
            return Ok(group);
        }
        let group = Arc::new(open()?);
        self.open.lock().insert(id, Arc::clone(&group));
        Ok(group)
    }

    /// Waits for the claims of these groups. Their ascending order prevents deadlocks.
    pub(super) fn claim(&self, ids: BTreeSet<u64>) -> Claim {
        let mut claimed = self.claims.ids.lock();
        for id in &ids {
            while !claimed.insert(*id) {
                self.claims.released.wait(&mut claimed);
            }
        }
        let claims = Arc::clone(&self.claims);
        Claim { claims, ids }
    }

    /// Returns those groups of a claim that are open.
    pub(super) fn claimed(&self, claim: &Claim) -> BTreeMap<u64, Arc<G>> {
        let open = self.open.lock();
        let found = |id: &u64| Some((*id, Arc::clone(open.get(id)?)));
        claim.ids.iter().filter_map(found).collect()
    }

    /// Forgets the groups of a claim. The caller still has those of [`claimed`](Self::claimed), so
    /// that no destructor runs under the lock.
    pub(super) fn remove(&self, claim: &Claim) {
        let mut open = self.open.lock();
        for id in &claim.ids {
            open.remove(id);
        }
    }

    /// Passes the open group with the lowest id from `id` on to `read`.
    pub(super) fn read_next<R>(&self, id: u64, read: impl FnOnce(&G) -> R) -> Option<R> {
        let open = self.open.lock();
        open.range(id..).next().map(|(_, group)| read(group))
    }

    /// Returns the number of handles of all open groups.
    pub(super) fn handles(&self) -> usize {
        let in_use = |group: &Arc<G>| Arc::strong_count(group) - 1;
        self.open.lock().values().map(in_use).sum()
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
        let _claim = groups.claim([1, 3].into());
        use_other().unwrap();
    }
}
