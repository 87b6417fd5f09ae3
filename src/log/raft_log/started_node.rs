//! The steps of a node that a log notes outside of its writes: the start, and the configuration
//! changes. Later writes are checked against them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::Ready;

use super::RaftLog;
use crate::error::{Error, Result};
use crate::format::record::ConfState;
use crate::log::batch::request::{IncomingSnapshot, Write};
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

    /// Takes over a caller's statement, and stores it without a sync if it changes a record. A
    /// group without records gets them with its first write, so a declaration does not create it.
    pub(crate) fn declare(&self, declaration: Declaration) -> Result<()> {
        self.commits.check_thread()?;
        self.check_writable()?;

        let needs_write = self.update_unstored(|state| {
            let mut next = state.clone();
            next.declare(declaration);

            let has_same_records =
                next.safeguards == state.safeguards && next.hard_state == state.hard_state;
            let needs_write = state.creation_id.is_some() && !has_same_records;
            if !needs_write {
                *state = next;
            }
            needs_write
        });
        if !needs_write {
            return Ok(());
        }

        let mut write = Write::default();
        write.rare_parts().declaration = Some(declaration);
        self.write_unsynced(write)
    }

    /// Notes the members before and after a change that `apply_conf_change` has applied. If the
    /// loop has recorded the change too early, with other members, corrects that record and its
    /// snapshot.
    pub(crate) fn observe_change(&self, change: ObservedChange) -> Result<()> {
        let index = change.index;
        let members = change.after.clone();

        let wrong_at = self.update_unstored(|state| {
            let history = Arc::make_mut(&mut state.member_history);
            let is_recorded = history.is_last_recorded_change(index);
            history.observe(change, state.applied, &state.unapplied_changes);

            let is_wrong = is_recorded && !state.conf_state.has_same_members(&members);
            is_wrong.then_some(state.applied)
        });

        match wrong_at {
            Some(applied) => self.correct_members(index, applied, members),
            None => Ok(()),
        }
    }

    /// Makes `members` the stored result of the change at `index`, which is at most `applied`.
    fn correct_members(&self, index: u64, applied: u64, members: ConfState) -> Result<()> {
        let mut write = Write::default();

        if self.state(GroupState::snapshot_index) >= index
            && let Some(snapshot) = self.load_snapshot()?
        {
            // The new record has the same data, or names the same file.
            let mut record = snapshot.record;
            Arc::make_mut(&mut record).conf_state = members.clone();
            write = Write::creating(IncomingSnapshot { record, file: None });
        }

        write.rare_parts().conf_state = Some((Box::new(members), applied));
        self.write(write)
    }

    /// Changes parts of the state that have no record. Excludes writes, each of which replaces the
    /// state by a copy.
    fn update_unstored<R>(&self, update: impl FnOnce(&mut GroupState) -> R) -> R {
        let _writer = self.writer.lock();
        update(&mut self.shared.memory.write().state)
    }

    /// Warns if the applied index moves past a configuration change that `apply_conf_change` has
    /// not seen, while `conf_state` still equals the stored configuration. The caller has then
    /// probably passed outdated members.
    ///
    /// The write is not refused, because a change that the application has rejected looks the same.
    pub(crate) fn warn_of_unchanged_members(&self, applied: u64, conf_state: &ConfState) {
        let ignored_change = self.state(|state| {
            let change = *state.unapplied_changes.first()?;
            let observed = state
                .member_history
                .observed_at(applied, &state.unapplied_changes);
            let is_suspect =
                change <= applied && observed.is_none() && *state.conf_state == *conf_state;
            is_suspect.then_some(change)
        });

        if let Some(change) = ignored_change
            && !self.trusts_conf_states.load(Ordering::Relaxed)
        {
            log::warn!(
                "group {}: index {applied} is recorded with the members from before the \
                 configuration change at {change}; unless that change had no effect, a restart \
                 will count votes wrongly; pass the result of apply_conf_change, not conf_state()",
                self.group
            );
        }
    }
}

#[cold]
fn repeated_entries(first: u64, applied: u64) -> Error {
    let reason = format!(
        "its committed entries begin at {first}, but those up to {applied} were applied before the \
         start; create the node with start_node, which sets Config::applied to match your state"
    );
    Error::invalid("ready", reason)
}
