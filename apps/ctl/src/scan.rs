//! The records of a group as they are on disk, sound or not.

pub mod log;

use std::cell::OnceCell;
use std::fmt;
use std::ops::Range;

use anyhow::Result;
use raft_rocks::internal::record::{
    self, AppliedConfState, FirstIndex, HardState, LastIndex, MetaRecord, SnapshotRecord,
    UncommitIndex,
};
use raft_rocks::keys::{self, Meta};
use raft_rocks::tools::View;
use raft_rocks::{COLUMN_FAMILIES, Error};
use raft_rocks_node::tools as node_records;

use self::log::LogScan;
use crate::exit::Exit;

/// Why a record cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordFault {
    Missing,
    /// The bytes are not those of the record that was written; the text says how they differ.
    Corrupt(String),
}

impl fmt::Display for RecordFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RecordFault::Missing => "none",
            RecordFault::Corrupt(how) => how,
        })
    }
}

/// A decoded record, or the reason why it cannot be used.
type Stored<R> = Result<R, RecordFault>;

/// The records that describe a group: everything but its entries.
pub struct States {
    pub group: u64,
    pub first: Stored<FirstIndex>,
    pub last: Stored<LastIndex>,
    pub hard_state: Stored<HardState>,
    pub conf_state: Stored<AppliedConfState>,
    /// The first uncommitted index.
    pub uncommit: Stored<UncommitIndex>,
    /// [`RecordFault::Missing`] is no fault here: a group can be without a snapshot.
    pub snapshot: Stored<SnapshotRecord>,
    /// Whether openraft runs the group. It keeps its vote and its members in separate records.
    pub is_of_openraft: bool,
}

/// Returns whether a group has one of the records of raft-rocks-openraft, even an unreadable one.
pub fn is_of_openraft(view: &View, group: u64) -> bool {
    let names = ["openraft/vote", "openraft/purged", "openraft/copying"];
    let keys = names.map(|name| keys::metadata(group, name.as_bytes()));
    keys.iter().any(|key| matches!(view.get(key), Ok(Some(_))))
}

impl States {
    pub fn read(view: &View, group: u64) -> Result<States> {
        Ok(States {
            group,
            first: read_record(view, group)?,
            last: read_record(view, group)?,
            hard_state: read_record(view, group)?,
            conf_state: read_record(view, group)?,
            uncommit: read_record(view, group)?,
            snapshot: read_record(view, group)?,
            is_of_openraft: is_of_openraft(view, group),
        })
    }

    /// Returns the faulty records.
    pub fn faults(&self) -> Vec<(Meta, &RecordFault)> {
        let snapshot = self.snapshot.as_ref().err();
        let snapshot = snapshot.filter(|fault| **fault != RecordFault::Missing);

        let faults = [
            (Meta::FirstIndex, self.first.as_ref().err()),
            (Meta::LastIndex, self.last.as_ref().err()),
            (Meta::HardState, self.hard_state.as_ref().err()),
            (Meta::ConfState, self.conf_state.as_ref().err()),
            (Meta::UncommitIndex, self.uncommit.as_ref().err()),
            (Meta::Snapshot, snapshot),
        ];
        faults
            .into_iter()
            .filter_map(|(meta, fault)| Some((meta, fault?)))
            .collect()
    }

    /// Returns the highest recorded commit index, `None` if the hard state is faulty. An open
    /// refuses an uncommit index that disagrees, but a repair keeps the entries before that index.
    pub fn commit(&self) -> Option<u64> {
        let hard_state = self.hard_state.as_ref().ok()?;
        let mut commit = hard_state.commit;
        if let Ok(last) = &self.last {
            commit = commit.max(last.commit);
        }
        if let Ok(uncommit) = &self.uncommit {
            commit = commit.max(uncommit.uncommit_index.saturating_sub(1));
        }
        Some(commit)
    }

    /// Returns the number of entries between the recorded bounds, 0 if a bound is faulty.
    pub fn expected_entries(&self) -> u64 {
        self.expected_entries_in(0..u64::MAX)
    }

    /// Returns the number of [expected entries](Self::expected_entries) within `indexes`.
    pub fn expected_entries_in(&self, indexes: Range<u64>) -> u64 {
        let (Ok(first), Ok(last)) = (&self.first, &self.last) else {
            return 0;
        };
        let start = first.first_index.max(indexes.start);
        let end = last.last_index.saturating_add(1).min(indexes.end);
        end.saturating_sub(start)
    }
}

/// The condition of the application's column families, which all groups share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rows {
    /// The store has no such family, or only empty ones.
    Absent,
    Intact,
    Unreadable,
}

impl Rows {
    /// Reads all data of the application.
    pub fn read(view: &View) -> Rows {
        let mut rows = Rows::Absent;
        for family in view.families() {
            if COLUMN_FAMILIES.contains(&family.as_str()) {
                continue;
            }
            match view
                .check_sst_files(family)
                .and_then(|()| view.has_rows(family))
            {
                Ok(true) => rows = Rows::Intact,
                Ok(false) => {}
                Err(_) => return Rows::Unreadable,
            }
        }
        rows
    }
}

/// The known facts about the data of a group's state machine, apart from the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineData {
    /// The data is corrupt or not examined, or the store has no sign of it.
    Unknown,
    /// The data is in memory, so each start restores the snapshot at the applied index.
    InMemory,
    /// The data is incomplete until the node has restored the stored snapshot.
    Restoring,
    /// The data is intact, and contains all entries up to the applied index.
    Applied,
    /// The data should contain all applied entries, but only the operator can confirm that.
    /// It is in another database, or in rows that a plain `RawNode` maintains.
    Unverified,
}

impl MachineData {
    /// Examines the data of a machine that is not known to be in memory.
    fn read(view: &View, states: &States, rows: Rows) -> MachineData {
        let Ok(AppliedConfState { applied, .. }) = states.conf_state else {
            return MachineData::Unknown;
        };

        let group = states.group;
        if !node_records::has_machine_in_store(view, group) {
            let is_external = node_records::has_machine_in_memory(view, group) == Some(false);
            let may_have_rows =
                !node_records::has_durable_node(view, group) && rows == Rows::Intact;
            if is_external || may_have_rows {
                return MachineData::Unverified;
            }
            return MachineData::Unknown;
        }

        if let Ok(snapshot) = &states.snapshot
            && snapshot.index == applied
            && !node_records::has_restored(view, group, applied)
        {
            return MachineData::Restoring;
        }

        match rows {
            Rows::Absent | Rows::Intact => MachineData::Applied,
            Rows::Unreadable => MachineData::Unknown,
        }
    }
}

/// Everything that a group has on disk.
pub struct GroupScan {
    pub states: States,
    pub log: LogScan,
    /// Why the snapshot's file is not the one that was written.
    pub snapshot_corruption: Option<Error>,
    /// The first corrupt metadata record.
    pub metadata_corruption: Option<Error>,
    /// The error with which an open refuses the group.
    pub refusal: Option<Error>,
    pub data: MachineData,
}

impl GroupScan {
    /// Reads a whole group and calls `progress` with the number of entries read since the last
    /// call. `rows` is filled by the first group that needs it.
    pub fn read(
        view: &View,
        group: u64,
        rows: &OnceCell<Rows>,
        progress: impl FnMut(u64),
    ) -> Result<GroupScan> {
        let states = States::read(view, group)?;
        let snapshot_corruption = match &states.snapshot {
            Ok(record) => corruption(view.check_snapshot(group, record))?,
            Err(_) => None,
        };

        let refusal = corruption(view.check_group(group))?;
        let data = if node_records::has_machine_in_memory(view, group) == Some(true) {
            MachineData::InMemory
        } else if refusal.is_some() {
            // The examination reads all data of the application, so only a repair is worth it.
            MachineData::read(view, &states, *rows.get_or_init(|| Rows::read(view)))
        } else {
            MachineData::Unknown
        };

        // Without its first index, a log cannot be read past a corrupt block.
        let recorded_first = states
            .first
            .as_ref()
            .map_or(u64::MAX, |first| first.first_index);
        let recorded_last = states.last.as_ref().map_or(0, |last| last.last_index);
        Ok(GroupScan {
            log: LogScan::read(view, group, recorded_first..=recorded_last, progress)?,
            data,
            states,
            snapshot_corruption,
            metadata_corruption: corruption(view.check_metadata(group))?,
            refusal,
        })
    }

    /// Returns whether a machine in memory has applied entries, but no record of a snapshot.
    pub fn lacks_needed_snapshot(&self) -> bool {
        let has_applied = matches!(&self.states.conf_state, Ok(state) if state.applied > 0);
        let lacks_snapshot = matches!(self.states.snapshot, Err(RecordFault::Missing));
        self.data == MachineData::InMemory && has_applied && lacks_snapshot
    }

    /// Returns the term of a faulty entry if the other records prove it.
    pub fn term_of_lost(&self, index: u64) -> Option<u64> {
        let last = self.states.last.as_ref().ok()?;
        if index >= last.last_index {
            return (index == last.last_index).then_some(last.last_term);
        }

        // Terms never decrease, so an entry between two entries of one term has that term too.
        let first = self.states.first.as_ref().ok()?;
        let before = self.log.term_before(index).unwrap_or(first.truncated_term);
        let after = self.log.term(index + 1).unwrap_or(last.last_term);
        (before == after).then_some(after)
    }
}

/// Returns the corruption that a check has found. Fails if the check could not read the files.
fn corruption(checked: raft_rocks::Result<()>) -> Result<Option<Error>> {
    match checked {
        Ok(()) => Ok(None),
        Err(e) if Exit::from_store(&e) == Exit::Failed => Err(e.into()),
        Err(e) => Ok(Some(e)),
    }
}

fn read_record<R: MetaRecord>(view: &View, group: u64) -> Result<Stored<R>> {
    match view.get(&keys::meta(group, R::META)) {
        Ok(None) => Ok(Err(RecordFault::Missing)),
        Ok(Some(bytes)) => Ok(record::decode_meta(group, &bytes).map_err(|corruption| {
            RecordFault::Corrupt(format!(
                "{} instead of {}",
                corruption.found, corruption.expected
            ))
        })),
        // RocksDB cannot read the SST file that contains the record.
        Err(e) if Exit::from_store(&e) == Exit::Lost => {
            Ok(Err(RecordFault::Corrupt(e.to_string())))
        }
        Err(e) => Err(e.into()),
    }
}
