//! The steps of a node that a log notes outside of its writes: the start, and the configuration
//! changes. Later writes are checked against them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::Ready;
use raft::eraftpb::Entry;

use super::RaftLog;
use crate::error::{Error, Result};
use crate::format::record::ConfState;
use crate::log::batch::request::Write;
use crate::log::conf_changes::alter_members;
use crate::log::group_state::GroupState;
use crate::log::member_history::ObservedChange;
use crate::log::safeguards::Declaration;

impl RaftLog {
    /// Refuses the first `Ready` of a node if its committed entries were applied before the node
    /// began. Later ones only continue these entries.
    ///
    /// The present applied index would not do, because a loop may apply the entries first.
    #[inline]
    pub(crate) fn check_not_repeated(&self, ready: &Ready) -> Result<()> {
        if ready.number() > 1 {
            // The store does not see `RawNode::new`, but the next node begins after this write.
            self.note_applied_before_node();
            return Ok(());
        }

        let applied = self.applied_before_node.load(Ordering::Relaxed);
        match ready.committed_entries().first() {
            Some(first) if first.index <= applied => Err(repeated_entries(first.index, applied)),
            _ => Ok(()),
        }
    }

    /// Notes that the next first `Ready` is of a node that begins at the applied index or later.
    #[inline]
    pub(crate) fn note_applied_before_node(&self) {
        let applied = self.state(|state| state.applied);
        self.applied_before_node.store(applied, Ordering::Relaxed);
    }

    /// Takes over a caller's statements, and stores them without a sync if they change a record. A
    /// group without records gets those of a start with its first write, because each start repeats
    /// them.
    pub(crate) fn declare(&self, declarations: Vec<Declaration>) -> Result<()> {
        self.commits.check_thread()?;
        self.check_writable()?;

        let needs_write = self.update_unstored(|state| {
            let mut next = state.clone();
            for declaration in &declarations {
                next.declare(*declaration);
            }

            let has_same_records =
                next.safeguards == state.safeguards && next.hard_state == state.hard_state;
            let has_records = state.creation_id.is_some() || next.safeguards.requires_imports;
            let needs_write = has_records && !has_same_records;
            if !needs_write {
                *state = next;
            }
            needs_write
        });
        if !needs_write {
            return Ok(());
        }

        let mut write = Write::default();
        write.rare_parts().declarations = declarations;
        self.write_unsynced(write)
    }

    /// Notes the members before and after a change that `apply_conf_change` has applied.
    pub(crate) fn observe_change(&self, change: ObservedChange) {
        self.update_unstored(|state| {
            let history = Arc::make_mut(&mut state.member_history);
            history.observe(change, state.applied, &state.unapplied_changes);
        });
    }

    /// Changes parts of the state that have no record. Excludes writes, each of which replaces the
    /// state by a copy.
    fn update_unstored<R>(&self, update: impl FnOnce(&mut GroupState) -> R) -> R {
        let _writer = self.writer.lock();
        update(&mut self.shared.memory.write().state)
    }

    /// Returns the configuration changes at these indexes.
    pub(crate) fn read_changes(&self, indexes: &[u64]) -> Result<Vec<Entry>> {
        let mut changes = Vec::new();
        for &index in indexes {
            changes.extend(self.fetch(index, index + 1, None)?);
        }
        Ok(changes)
    }

    /// Refuses `members` as the configuration at `index` if they are still the stored ones,
    /// although the unapplied configuration changes up to `index` alter them.
    ///
    /// For example, the stored voters are 1 and 2, and entry 7 adds voter 3. A caller that records
    /// index 7 with the voters 1 and 2 has missed that change.
    ///
    /// Without a started node, the caller may be a migration, so it only gets a warning.
    pub(crate) fn check_members_are_new(&self, index: u64, members: &ConfState) -> Result<()> {
        if self.trusts_conf_states.load(Ordering::Relaxed) {
            return Ok(());
        }

        let passed_changes = self.state(|state| possibly_missed_changes(state, index, members));
        let Some(change) = passed_changes.first() else {
            return Ok(());
        };
        if !alter_members(members, &self.read_changes(&passed_changes)?) {
            return Ok(());
        }

        let reason = format!(
            "index {index} cannot have the members from before the configuration change at \
             {change}, or a restart would count votes wrongly; apply the change first and pass its \
             result, not conf_state(); if your loop rejects changes, call trust_conf_states after \
             each open"
        );
        if self.state(|state| state.is_started) {
            return Err(Error::invalid("conf_state", reason));
        }
        log::warn!("group {}: {reason}", self.group);
        Ok(())
    }
}

/// Returns the indexes of the changes that a caller may have missed if it passes `members` for
/// `index`. Only these have to be read.
fn possibly_missed_changes(state: &GroupState, index: u64, members: &ConfState) -> Vec<u64> {
    // Other members than the stored ones show that the caller applies the changes.
    if !state.conf_state.has_same_members(members) {
        return Vec::new();
    }

    // If the members at `index` were observed, `MemberHistory::check` compares with those.
    let changes = &state.unapplied_changes;
    if state.member_history.observed_at(index, changes).is_some() {
        return Vec::new();
    }

    changes
        .iter()
        .copied()
        .filter(|change| *change <= index)
        .collect()
}

#[cold]
fn repeated_entries(first: u64, applied: u64) -> Error {
    let reason = format!(
        "its committed entries begin at {first}, but those up to {applied} were applied before the \
         start; create the node with start_node, which sets Config::applied to match your state"
    );
    Error::invalid("ready", reason)
}
