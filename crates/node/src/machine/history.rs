//! The id of a group's history, by which a start recognises the external data of another group.
//!
//! The only initial member of a group, or else a leader that knows no id, draws a random one. Each
//! envelope names the id of its sender, and the machine stores it with its index. All members thus
//! accept each other's data, but not that of another group with the same name and initial members.
//!
//! Two leaders can draw an id each, for example while older builds, which pass none on, are among
//! the voters. A node therefore keeps and passes on all ids that it has heard, and gives the
//! lowest to its machine.
//!
//! ```text
//! metadata record: | id: 8, big-endian | further ids |
//! ```

use std::collections::BTreeSet;

use raft_rocks::{Batch, RaftMachineStorage};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, ErrorKind, Reason, Result};
use crate::machine::{DataLocation, StateMachine};
use crate::membership::identity::BOOTSTRAP_INDEX;
use crate::random::random_number;

/// The name of the metadata record. It is not a part of the identity, which a forced cluster
/// replaces, and from which older builds would drop it.
const RECORD: &str = "durable-node/history";

/// The ids under which this node knows the history of its group.
///
/// Invariants:
/// 1. An id is durable in the store before the machine gets it, unless it is from the machine.
/// 2. No id is ever removed, so older data of the group stays acceptable.
#[derive(Default)]
pub(crate) struct History {
    ids: BTreeSet<u64>,
    /// Whether the machine has external data. The node of another machine ignores all ids.
    is_used: bool,
    /// Whether the only id is from the machine, and the store lacks it.
    is_unsaved: bool,
    /// The number of calls of `next_id_to_send`.
    turns: u64,
}

impl History {
    /// Reads the ids at a start, and refuses the data of another history. Writes nothing.
    pub(crate) fn load(storage: &RaftMachineStorage, machine: &impl StateMachine) -> Result<Self> {
        let DataLocation::External { applied_index } = machine.location() else {
            return Ok(History::default());
        };
        let mut history = History {
            ids: read_ids(storage)?,
            is_used: true,
            ..History::default()
        };

        let Some(found) = machine.history_id() else {
            return Ok(history);
        };

        // A new group can begin with the former data of another one, and must not inherit its id.
        // The data has that id until its first restore has succeeded, or until the first command.
        let has_applied_entries = applied_index > BOOTSTRAP_INDEX;

        match history.id() {
            // The store is adopted, or is from an older build, so it has no evidence.
            None if has_applied_entries => {
                history.ids.insert(found);
                history.is_unsaved = true;
            }
            Some(expected) if applied_index > 0 && !history.ids.contains(&found) => {
                let reason = format!(
                    "its data belongs to another cluster: it has the history id {found:016x}, and \
                     the store has {expected:016x}; correct the paths, or move this data aside and \
                     replace the node"
                );
                return Err(Error::invalid("machine", reason));
            }
            _ => {}
        }
        Ok(history)
    }

    /// Returns the id for the machine.
    pub(crate) fn id(&self) -> Option<u64> {
        self.ids.first().copied()
    }

    /// Returns one of the ids for the next envelopes, so that the other members learn all of them.
    /// A fixed rotation could be in step with the heartbeats, which would then miss an id.
    pub(crate) fn next_id_to_send(&mut self) -> Option<u64> {
        if self.ids.len() < 2 {
            return self.id();
        }

        self.turns += 1;
        let choice = xxh3_64(&self.turns.to_be_bytes()) as usize % self.ids.len();
        self.ids.iter().nth(choice).copied()
    }

    /// Stores an id that `load` has taken from the machine, once the start has accepted its data.
    pub(crate) fn save(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        if self.is_unsaved {
            write_ids(storage, &self.ids)?;
            self.is_unsaved = false;
        }
        Ok(())
    }

    /// Draws the id of a new group. `batch` must be durable before the next call of the machine.
    pub(crate) fn draw_first<'a>(&mut self, batch: Batch<'a>) -> Result<Batch<'a>> {
        if !self.is_used {
            return Ok(batch);
        }

        let id = random_number()?;
        self.ids = BTreeSet::from([id]);
        Ok(batch.put_metadata(RECORD, id.to_be_bytes()))
    }

    /// Draws an id unless one is known. Only a leader may call this.
    pub(crate) fn draw_if_missing(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        if !self.is_used || self.id().is_some() {
            return Ok(());
        }
        self.learn(storage, random_number()?)
    }

    /// Adds an id of this group. On a full disk it stays unknown, and a later call tries again.
    pub(crate) fn learn(&mut self, storage: &RaftMachineStorage, id: u64) -> Result<()> {
        if !self.is_used || self.ids.contains(&id) {
            return Ok(());
        }

        let mut ids = self.ids.clone();
        ids.insert(id);
        match write_ids(storage, &ids) {
            Ok(()) => self.ids = ids,
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn read_ids(storage: &RaftMachineStorage) -> Result<BTreeSet<u64>> {
    let record = storage.metadata(RECORD)?.unwrap_or_default();
    let (ids, []) = record.as_chunks() else {
        return Err(Error(Reason::CorruptRecord {
            name: RECORD,
            evidence: format!("expected a multiple of 8 bytes, found {}", record.len()),
        }));
    };
    Ok(ids.iter().copied().map(u64::from_be_bytes).collect())
}

fn write_ids(storage: &RaftMachineStorage, ids: &BTreeSet<u64>) -> Result<()> {
    let record = Vec::from_iter(ids.iter().flat_map(|id| id.to_be_bytes()));
    let batch = storage.batch().put_metadata(RECORD, record);
    Ok(batch.must_sync().write()?)
}
