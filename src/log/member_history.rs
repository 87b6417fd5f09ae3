//! The members of a group at other indexes than the applied one. Does no I/O.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::format::record::{ConfState, FormerMembers};

/// The number of the latest changes whose former members are all stored. Each change writes them
/// again, so without a limit the written bytes would grow with the square of the changes.
const RECENT_CHANGES_MAX: usize = 32;

/// The configurations that the store has learnt for the indexes of its log.
///
/// The store cannot derive them from the entries, because an application may reject a change.
///
/// Invariants:
/// 1. Both lists may have gaps, but all that they say is true. Changes are committed before they
///    enter either list, so no truncation outdates an item.
/// 2. Each applied change after the first key of `observed` has a key there too. The unapplied ones
///    are in [`GroupState::unapplied_changes`](super::group_state::GroupState::unapplied_changes).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberHistory {
    /// The members before the applied changes in the log, by ascending index. With them, a node can
    /// start from data that is behind the applied index. [Some](Self::to_store) are stored.
    former: Vec<FormerMembers>,
    /// The members that a node has had in this process, from each index up to the next change. They
    /// are `None` after a change that the application has applied without `apply_conf_change`.
    observed: BTreeMap<u64, Option<ConfState>>,
}

/// A call of `apply_conf_change`.
pub(crate) struct ObservedChange {
    pub index: u64,
    pub before: ConfState,
    pub after: ConfState,
}

impl MemberHistory {
    /// Returns a history with these stored items.
    pub(crate) fn of(former: Vec<FormerMembers>) -> Self {
        let observed = BTreeMap::new();
        MemberHistory { former, observed }
    }

    /// Returns the former members that are stored with the first index.
    ///
    /// These are the ones before the recent changes, and before the first change of the log and the
    /// first after the snapshot. Data that is further behind starts before one of these two.
    pub(crate) fn to_store(&self, snapshot_index: u64) -> impl Iterator<Item = &FormerMembers> {
        let older_len = self.former.len().saturating_sub(RECENT_CHANGES_MAX);
        let (older, recent) = self.former.split_at(older_len);

        let covered_len = older.partition_point(|former| former.change <= snapshot_index);
        let (covered, uncovered) = older.split_at(covered_len);
        let firsts = [covered.first(), uncovered.first()];
        firsts.into_iter().flatten().chain(recent)
    }

    /// Returns the members before the change at `index`, or else before the nearest earlier change
    /// for which they are known.
    pub(crate) fn former_up_to(&self, index: u64) -> Option<&FormerMembers> {
        self.former.iter().rfind(|former| former.change <= index)
    }

    /// Notes that a running node has the stored `members` at the `applied` index.
    pub(crate) fn observe_stored(&mut self, applied: u64, members: &ConfState) {
        self.observed.insert(applied, Some(members.clone()));
    }

    /// Notes a change of a group with this `applied` index and these `unapplied_changes`.
    pub(crate) fn observe(
        &mut self,
        change: ObservedChange,
        applied: u64,
        unapplied_changes: &[u64],
    ) {
        // A snapshot has overtaken the change, so its result says nothing about later indexes.
        if change.index <= applied {
            return;
        }

        let index_before = change.index - 1;
        if self.observed_at(index_before, unapplied_changes).is_none() {
            let since = last_change_up_to(index_before, unapplied_changes).unwrap_or(applied);
            self.observed.insert(since, Some(change.before));
        }
        self.observed.insert(change.index, Some(change.after));
    }

    /// Returns the members at `index` if they were observed.
    pub(crate) fn observed_at(&self, index: u64, unapplied_changes: &[u64]) -> Option<&ConfState> {
        let (&since, members) = self.observed.range(..=index).next_back()?;
        match last_change_up_to(index, unapplied_changes) {
            Some(change) if change > since => None,
            _ => members.as_ref(),
        }
    }

    /// Refuses `members` as the configuration at `index` if others were observed.
    pub(crate) fn check(
        &self,
        index: u64,
        members: &ConfState,
        unapplied_changes: &[u64],
    ) -> Result<()> {
        match self.observed_at(index, unapplied_changes) {
            Some(observed) if !observed.has_same_members(members) => {
                let reason = format!(
                    "index {index} has the members {observed:?}, not {members:?}; pass the result \
                     of apply_conf_change for the last change up to this index"
                );
                Err(Error::invalid("conf_state", reason))
            }
            _ => Ok(()),
        }
    }

    /// Notes that the applied index passes these `changes`. `before_first` is the configuration
    /// before the first of them, if it is known.
    pub(crate) fn pass(&mut self, changes: &[u64], mut before_first: Option<&ConfState>) {
        for &change in changes {
            // After a lowered applied index, the change is passed for the second time.
            let stored_len = self.former.partition_point(|former| former.change < change);
            self.former.truncate(stored_len);

            let observed = self.observed_at(change - 1, changes);
            if let Some(members) = observed.or(before_first.take()).cloned() {
                self.former.push(FormerMembers { change, members });
            }

            if !self.observed.is_empty() {
                self.observed.entry(change).or_default();
            }
        }
    }

    /// Forgets the members at the indexes before `truncated`, at which no node can start.
    pub(crate) fn compact(&mut self, truncated: u64) {
        self.former.retain(|former| former.change > truncated);

        if let Some((&since, _)) = self.observed.range(..=truncated).next_back() {
            self.observed = self.observed.split_off(&since);
        }
    }
}

/// Returns the last of the ascending `changes` that is at most `index`.
fn last_change_up_to(index: u64, changes: &[u64]) -> Option<u64> {
    let count = changes.partition_point(|change| *change <= index);
    changes.get(count.checked_sub(1)?).copied()
}
