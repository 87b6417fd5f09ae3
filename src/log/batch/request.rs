//! The contents of one write of a group, as the caller has collected them.

use std::borrow::Cow;
use std::sync::Arc;

use raft::eraftpb::{Entry, SnapshotMetadata};

use super::ready::Expectations;
use crate::format::record::{ConfState, HardState, SnapshotRecord};
use crate::log::safeguards::Declaration;
use crate::rows::changes::ApplicationChange;
use crate::snapshots::writer::StagedSnapshot;

/// The contents of one write; empty by default.
///
/// Each append moves this struct several times. To keep it small, the rare parts are in a box.
#[derive(Default)]
pub(crate) struct Write<'a> {
    /// Whether the snapshot and the entries come from a `Ready` of raft-rs.
    pub is_from_raft_ready: bool,
    /// Whether to sync by policy even if raft acknowledges nothing of the write.
    pub must_sync: bool,
    /// Whether the write skips the checks of queue capacity and disk space.
    pub is_unchecked: bool,
    /// Whether a write that does not block may wait in the queue for later ones.
    pub is_deferred: bool,
    /// Whether the caller has exempted the write from the limits of its own writes.
    pub is_marked_replicated: bool,
    /// The first run of consecutive entries. Any further runs are in [`RareParts::runs`].
    pub entries: Cow<'a, [Entry]>,
    pub hard_state: Option<HardState>,
    pub commit: Option<u64>,
    pub rare_parts: Option<Box<RareParts<'a>>>,
}

/// The parts that most writes lack.
#[derive(Default)]
pub(crate) struct RareParts<'a> {
    /// A snapshot that replaces the whole log, usually one from the leader.
    pub install: Option<Box<IncomingSnapshot>>,
    /// The first index to delete, with all later ones.
    pub truncate: Option<u64>,
    /// Further runs of entries, as the caller has added them.
    pub runs: Vec<Cow<'a, [Entry]>>,
    pub rewind: Option<Box<Rewind>>,
    /// A configuration, and the applied index at which it is in effect.
    pub conf_state: Option<(Box<ConfState>, u64)>,
    pub applied: Option<u64>,
    /// A snapshot of the group's own state machine, which leaves the log unchanged.
    pub create: Option<Box<IncomingSnapshot>>,
    /// Deletes the stored snapshot if it has this index.
    pub discard: Option<u64>,
    pub compact: Option<Compact>,
    /// The initial configuration, refused if the group has a term, a configuration or a log.
    pub initialize: Option<Box<ConfState>>,
    /// Names of metadata records with their new values; `None` deletes the record.
    pub metadata: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// Changes to the application's column families.
    pub application: Vec<ApplicationChange>,
    /// The group whose [`OwnedFamilies`](crate::OwnedFamilies) make the `application` changes, or
    /// `None` for any other caller. An owned column family accepts changes only from its owner.
    pub family_owner: Option<u64>,
    /// Whether the caller accepts that a power cut can lose the rows and the metadata.
    pub is_unsynced: bool,
    pub declarations: Vec<Declaration>,
    /// For a `Ready` without entries, the data with which encoding detects that the caller has
    /// removed them with `Ready::take_entries`.
    pub(super) taken_entries_check: Option<Expectations>,
}

impl RareParts<'_> {
    /// Returns the snapshot to install or to create. No write has both.
    pub(super) fn snapshot(&self) -> Option<&IncomingSnapshot> {
        self.install.as_deref().or(self.create.as_deref())
    }

    /// Returns whether the write changes rows or metadata.
    pub(super) fn has_data(&self) -> bool {
        !self.application.is_empty() || !self.metadata.is_empty()
    }
}

impl<'a> Write<'a> {
    /// Returns the rare parts, and allocates them at the first call.
    pub(crate) fn rare_parts(&mut self) -> &mut RareParts<'a> {
        self.rare_parts.get_or_insert_default()
    }

    /// Returns the runs of entries in their order. The first may be empty.
    #[inline]
    pub(crate) fn runs(&self) -> impl Iterator<Item = &[Entry]> {
        let later_runs = self.rare_parts.as_ref().map_or(&[][..], |rare| &rare.runs);
        std::iter::once(&self.entries)
            .chain(later_runs)
            .map(|run| &**run)
    }

    /// Adds a run of consecutive entries, which is appended after the runs added so far.
    #[inline]
    pub(crate) fn push_entries(&mut self, entries: &'a [Entry]) {
        if self.entries.is_empty() {
            self.entries = entries.into();
        } else if !entries.is_empty() {
            self.rare_parts().runs.push(entries.into());
        }
    }

    /// Makes the encoding refuse the write if the caller has taken the entries out of `ready`. Call
    /// this only for a write without entries.
    pub(crate) fn refuse_if_entries_were_taken(&mut self, ready: &raft::Ready) {
        if let Some(expectations) = Expectations::of(ready) {
            self.rare_parts().taken_entries_check = Some(expectations);
        }
    }

    /// Returns whether the write has rows or metadata, and its caller relies on their durability.
    pub(crate) fn has_durable_data(&self) -> bool {
        let rare_parts = self.rare_parts.as_deref();
        rare_parts.is_some_and(|parts| parts.has_data() && !parts.is_unsynced)
    }

    /// Returns whether the write may be published in memory before it is durable.
    ///
    /// That is safe if it has only metadata, keys of the application, a created snapshot and a
    /// compaction. The first two are not kept in memory, and raft acknowledges neither of the
    /// others to another node.
    #[inline]
    pub(crate) fn may_be_visible_early(&self) -> bool {
        let Some(RareParts {
            install: None,
            truncate: None,
            runs,
            rewind: None,
            conf_state: None,
            applied: None,
            create: _,
            discard: None,
            compact: _,
            initialize: None,
            metadata: _,
            application: _,
            family_owner: _,
            is_unsynced: _,
            declarations,
            taken_entries_check: None,
        }) = self.rare_parts.as_deref()
        else {
            return false;
        };

        let has_entries = !self.entries.is_empty() || !runs.is_empty();
        !has_entries
            && declarations.is_empty()
            && self.hard_state.is_none()
            && self.commit.is_none()
    }

    /// Makes the snapshot files permanent. Dropping the write without this call deletes them.
    ///
    /// This takes the rare parts away. Call it before the commit: even if the commit fails, a
    /// record that names the files may have reached the disk.
    #[inline]
    pub(crate) fn keep_files(&mut self) {
        let Some(rare_parts) = self.rare_parts.take() else {
            return;
        };
        let snapshots = rare_parts.install.into_iter().chain(rare_parts.create);
        snapshots
            .filter_map(|snapshot| snapshot.file)
            .for_each(StagedSnapshot::keep);
    }

    /// Clones the borrowed entries.
    pub(crate) fn into_owned(self) -> Write<'static> {
        let owned = |run: Cow<'_, [Entry]>| Cow::Owned(run.into_owned());
        let rare_parts = self.rare_parts.map(|rare_parts| RareParts {
            runs: rare_parts.runs.into_iter().map(owned).collect(),
            install: rare_parts.install,
            truncate: rare_parts.truncate,
            rewind: rare_parts.rewind,
            conf_state: rare_parts.conf_state,
            applied: rare_parts.applied,
            create: rare_parts.create,
            discard: rare_parts.discard,
            compact: rare_parts.compact,
            initialize: rare_parts.initialize,
            metadata: rare_parts.metadata,
            application: rare_parts.application,
            family_owner: rare_parts.family_owner,
            is_unsynced: rare_parts.is_unsynced,
            declarations: rare_parts.declarations,
            taken_entries_check: rare_parts.taken_entries_check,
        });

        Write {
            is_from_raft_ready: self.is_from_raft_ready,
            must_sync: self.must_sync,
            is_unchecked: self.is_unchecked,
            is_deferred: self.is_deferred,
            is_marked_replicated: self.is_marked_replicated,
            entries: owned(self.entries),
            hard_state: self.hard_state,
            commit: self.commit,
            rare_parts: rare_parts.map(Box::new),
        }
    }
}

/// A snapshot to be stored: its record, and the file if the data is not in the record.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    pub record: Arc<SnapshotRecord>,
    pub file: Option<StagedSnapshot>,
}

impl IncomingSnapshot {
    /// Returns a snapshot whose data is copied into its record.
    pub(crate) fn inline(metadata: &SnapshotMetadata, data: &[u8]) -> Self {
        let record = SnapshotRecord {
            index: metadata.index,
            term: metadata.term,
            conf_state: metadata.get_conf_state().into(),
            data: data.to_vec(),
            file: None,
        };
        IncomingSnapshot {
            record: Arc::new(record),
            file: None,
        }
    }

    /// Returns a snapshot whose data has already been written to `file`.
    pub(crate) fn staged(file: StagedSnapshot) -> Self {
        IncomingSnapshot {
            record: Arc::new(file.record()),
            file: Some(file),
        }
    }
}

/// The return to a lower applied index, for a node whose state machine has lost the later entries.
/// No other write may lower that index.
pub(crate) struct Rewind {
    pub index: u64,
    /// The configuration at `index`.
    pub conf_state: ConfState,
    /// The indexes of the configuration changes that are then no longer applied, ascending.
    pub conf_changes: Vec<u64>,
}

/// A requested compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compact {
    /// The new first index.
    pub to: u64,
    /// Whether the application has registered a snapshot producer, which creates snapshots on
    /// demand. The compaction may then delete entries that the stored snapshot does not cover.
    pub has_producer: bool,
}
