//! The entries that an asynchronous fetch has read, until a read takes them. Does no I/O.
//!
//! Often that read never comes, and raft-rs does not tell the storage. Two parties therefore *free*
//! a result, which means that they drop its entries:
//! - The log does so after a write that has made the result [useless](FetchResult::is_useful).
//! - The store's budget frees the oldest results at its limit. That covers the cases which no write
//!   shows, such as a follower that needs other entries by now.
//!
//! A read that finds a freed result is synchronous, so freeing never causes another fetch.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raft::eraftpb::Entry;

use crate::log::entry_cache::budget::{CacheBudget, CacheOwner};
use crate::log::group_state::GroupState;

/// The entries of one fetch.
///
/// Invariant: the budget counts `bytes` until `entries` is `None`.
pub(crate) struct FetchResult {
    entries: Mutex<Option<Vec<Entry>>>,
    /// The term of the leader that has asked for the entries.
    leader_term: u64,
    budget: Arc<CacheBudget>,
    bytes: usize,
    /// The position at which the budget lists this result.
    position: u64,
}

impl FetchResult {
    /// Counts `entries` in `budget`, and frees older results if the budget is exceeded. Returns
    /// `None` if the entries are larger than the whole budget.
    pub(crate) fn new(
        entries: Vec<Entry>,
        leader_term: u64,
        budget: &Arc<CacheBudget>,
    ) -> Option<Arc<Self>> {
        let payload_len = |entry: &Entry| entry.data.len() + entry.context.len();
        let payload_bytes: usize = entries.iter().map(payload_len).sum();
        let bytes = payload_bytes + entries.capacity() * size_of::<Entry>();

        let position = budget.add(bytes)?;
        let result = Arc::new(FetchResult {
            entries: Mutex::new(Some(entries)),
            leader_term,
            budget: Arc::clone(budget),
            bytes,
            position,
        });

        let owner: Weak<Self> = Arc::downgrade(&result);
        budget.list(position, &(owner as Weak<dyn CacheOwner>));
        budget.trim();
        Some(result)
    }

    /// Removes the entries and returns them, or `None` if the result has been freed.
    pub(crate) fn take(&self) -> Option<Vec<Entry>> {
        let entries = self.entries.lock().take()?;
        self.budget.release(self.bytes);
        self.budget.unlist(self.position);
        Some(entries)
    }

    pub(crate) fn free(&self) {
        drop(self.take());
    }

    /// Returns whether a read can still take the entries from a group in this state.
    fn is_useful(&self, state: &GroupState) -> bool {
        let entries = self.entries.lock();
        let entries = entries.as_deref().unwrap_or_default();
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return false;
        };

        // raft-rs does not repeat the reads of an earlier term. A write that replaces any of the
        // entries also replaces or removes the last one.
        state.hard_state.term == self.leader_term
            && first.index >= state.first_index()
            && state.terms.term(last.index) == Some(last.term)
    }
}

impl CacheOwner for FetchResult {
    fn shrink_cache(&self) {
        self.free();
    }
}

impl Drop for FetchResult {
    fn drop(&mut self) {
        self.free();
    }
}

/// The results of one group. The fetches own them, and the log frees them through this list.
#[derive(Default)]
pub(crate) struct FetchResults {
    results: Vec<Weak<FetchResult>>,
}

impl FetchResults {
    /// Adds a result. Frees it at once if a write during its fetch has made it useless.
    pub(crate) fn add(&mut self, result: &Arc<FetchResult>, state: &GroupState) {
        self.results.push(Arc::downgrade(result));
        self.free_useless(state);
    }

    /// Frees the results that no read can take from a group in this state.
    pub(crate) fn free_useless(&mut self, state: &GroupState) {
        self.free_unless(|result| result.is_useful(state));
    }

    pub(crate) fn free_all(&mut self) {
        self.free_unless(|_| false);
    }

    fn free_unless(&mut self, should_keep: impl Fn(&FetchResult) -> bool) {
        self.results.retain(|result| match result.upgrade() {
            Some(result) if should_keep(&result) => true,
            Some(result) => {
                result.free();
                false
            }
            None => false,
        });
    }
}
