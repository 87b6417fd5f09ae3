//! The records of a group as they are on disk, sound or not.

pub mod log;

use std::fmt;

use anyhow::Result;
use raft_rocks::internal::record::{
    self, AppliedConfState, FirstIndex, HardState, LastIndex, MetaRecord, SnapshotRecord,
    UncommitIndex,
};
use raft_rocks::keys::{self, Meta};
use raft_rocks::tools::View;
use raft_rocks::{COLUMN_FAMILIES, Error};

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

    /// Returns the highest recorded commit index, `None` if the hard state is faulty.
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
        let (Ok(first), Ok(last)) = (&self.first, &self.last) else {
            return 0;
        };
        let end = last.last_index.saturating_add(1);
        end.saturating_sub(first.first_index)
    }
}

/// What the store has of the data of a group's state machine, apart from the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineData {
    /// The data is elsewhere, corrupt or not examined, or the group has no `DurableNode`.
    Unknown,
    /// The data is incomplete until the node has restored the stored snapshot.
    Restoring,
    /// The data is intact, and contains all entries up to this index.
    Applied(u64),
}

impl MachineData {
    fn read(view: &View, states: &States) -> MachineData {
        let Ok(AppliedConfState { applied, .. }) = states.conf_state else {
            return MachineData::Unknown;
        };
        if !view.has_machine_in_store(states.group) {
            return MachineData::Unknown;
        }

        if let Ok(snapshot) = &states.snapshot
            && snapshot.index == applied
            && !view.has_restored(states.group, applied)
        {
            return MachineData::Restoring;
        }

        for family in view.families() {
            let belongs_to_application = !COLUMN_FAMILIES.contains(&family.as_str());
            if belongs_to_application && view.check_sst_files(family).is_err() {
                return MachineData::Unknown;
            }
        }
        MachineData::Applied(applied)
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
    /// call.
    pub fn read(view: &View, group: u64, progress: impl FnMut(u64)) -> Result<GroupScan> {
        let states = States::read(view, group)?;
        let snapshot_corruption = match &states.snapshot {
            Ok(record) => corruption(view.check_snapshot(group, record))?,
            Err(_) => None,
        };

        // The examination reads all data of the application, so only a repair is worth it.
        let refusal = corruption(view.check_group(group))?;
        let data = match refusal {
            Some(_) => MachineData::read(view, &states),
            None => MachineData::Unknown,
        };

        let recorded_last = states.last.as_ref().map_or(0, |last| last.last_index);
        Ok(GroupScan {
            log: LogScan::read(view, group, recorded_last, progress),
            data,
            states,
            snapshot_corruption,
            metadata_corruption: corruption(view.check_metadata(group))?,
            refusal,
        })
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
