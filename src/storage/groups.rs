//! The open groups of a store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use crate::error::Result;

/// The open groups.
///
/// Invariant: a thread opens or destroys a group only while it holds the [`Claim`] of the group's
/// id. For a destruction, the claim lasts until the write is durable. A claim keeps no mutex
/// locked, so other groups do not wait for these reads and syncs.
pub(super) struct Groups<G> {
    open: Mutex<BTreeMap<u64, Arc<G>>>,
    claims: Arc<Claims>,
}

/// The group ids that are currently claimed.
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

    /// Returns the group `id`. If it is not open yet, calls `open` and keeps the result. Waits
    /// while another thread opens or destroys this group.
    pub(super) fn get(&self, id: u64, open: impl FnOnce() -> Result<G>) -> Result<Arc<G>> {
        let _claim = self.claim([id].into());
        let open_group = self.open.lock().get(&id).cloned();
        if let Some(group) = open_group {
            return Ok(group);
        }

        let group = Arc::new(open()?);
        self.open.lock().insert(id, Arc::clone(&group));
        Ok(group)
    }

    /// Claims these ids, and waits for those that another thread has claimed. All threads claim in
    /// ascending order, which prevents deadlocks.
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
        let open_group = |id: &u64| Some((*id, Arc::clone(open.get(id)?)));
        claim.ids.iter().filter_map(open_group).collect()
    }

    /// Removes the groups of a claim from the open groups. The caller must still hold the result of
    /// [`claimed`](Self::claimed), so that no group's destructor runs under the lock.
    pub(super) fn remove(&self, claim: &Claim) {
        let mut open = self.open.lock();
        for id in &claim.ids {
            open.remove(id);
        }
    }

    /// Calls `read` with the first open group whose id is at least `id`.
    pub(super) fn read_next<R>(&self, id: u64, read: impl FnOnce(&G) -> R) -> Option<R> {
        let open = self.open.lock();
        open.range(id..).next().map(|(_, group)| read(group))
    }

    /// Returns the number of open groups.
    pub(super) fn len(&self) -> usize {
        self.open.lock().len()
    }

    /// Returns the number of handles of all open groups.
    pub(super) fn handles(&self) -> usize {
        // The map's own reference is not a handle.
        let handles = |group: &Arc<G>| Arc::strong_count(group) - 1;
        self.open.lock().values().map(handles).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test runs on one thread, so it would deadlock if group 2 had to wait for another group.
    #[test]
    fn other_groups_are_usable_while_one_is_opened_or_destroyed() {
        let groups = Groups::<()>::new();
        let use_other = || groups.get(2, || Ok(())).map(drop);

        // Use group 2 in the middle of the open of group 1.
        groups.get(1, use_other).unwrap();

        // Use it again while groups 1 and 3 are claimed, as for their destruction.
        let _claim = groups.claim([1, 3].into());
        use_other().unwrap();
    }
}
