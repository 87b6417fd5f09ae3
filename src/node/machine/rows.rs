//! Machines whose state is whole column families, and the snapshots that the node makes of them.
//!
//! A snapshot reads a pinned view, so it can run in a job. A restore has these steps:
//! 1. Before raft-rs sees a received snapshot, the node checks its version, its families and the
//!    disk space. A refused snapshot thus leaves the log and the rows as they are.
//! 2. A Ready installs the snapshot. From now on, each start repeats the restore until it is
//!    complete (see [`super::applier`]).
//! 3. One write deletes all rows. If disk space is short, a compaction frees theirs, which is why
//!    no view may be pinned.
//! 4. The rows are written in parts.
//!
//! The rows go through the WAL. An ingestion of SST files would take sequence numbers outside of
//! it, which loses later writes if WALs are recycled.

mod codec;

use std::io::{Read, Write};

use self::codec::{Encoder, Totals};
use super::context::{Context, WRITE_BYTES};
use crate::error::{ErrorKind, Result};
use crate::files::snapshot::reader::SnapshotReader;
use crate::node::machine::{
    DataLocation, FrozenState, MachineResult, StateMachine, into_node_result,
};
use crate::node::snapshot::streams::read_snapshot;
use crate::rocks::db::reader::DatabaseReader;
use crate::rocks::records::application::{RowBuffer, RowChange};
use crate::rocks::space::rule::BulkWrite;
use crate::storage::RaftMachineStorage;
use crate::storage::rows::OwnedFamilies;

/// The bytes that an SST file adds to a row: sequence number, lengths, filter and index.
const SST_ROW_OVERHEAD_BYTES: u64 = 16;
/// The bytes that a memtable adds to a row.
const MEMTABLE_ROW_OVERHEAD_BYTES: usize = 64;

/// A state machine whose whole state is the rows of some column families in the store.
///
/// Each such machine is a [`StateMachine`] with [`DataLocation::Store`]. The node writes its
/// snapshots on another thread, and restores them.
///
/// ```
/// use raft_rocks::node::{Context, DurableNode, MachineResult, NodeConfig, RowMachine};
/// use raft_rocks::{RaftMachineStorage, StoreOptions};
///
/// struct Journal;
///
/// impl RowMachine for Journal {
///     type Output = ();
///
///     fn families(&self) -> Vec<&str> {
///         vec!["lines"]
///     }
///     fn apply(&mut self, line: &[u8], context: &mut Context) -> MachineResult<()> {
///         context.put("lines", context.index().to_be_bytes(), line);
///         Ok(())
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let options = StoreOptions::default().with_column_families(Journal.families());
/// let storage = RaftMachineStorage::create(&dir, options)?;
/// let mut node = DurableNode::bootstrap(storage, NodeConfig::new("journal", 1), Journal, &[1])?;
/// node.propose("first")?;
/// node.handle_readies(drop)?;
/// assert_eq!(node.storage().store().database().scan("lines", ..)?.count(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Any other machine has to write its own snapshots:
///
/// ```compile_fail,E0046
/// use raft_rocks::node::{Context, MachineResult, StateMachine};
///
/// struct Forgetful;
///
/// impl StateMachine for Forgetful {
///     type Output = ();
///
///     fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
///         Ok(())
///     }
/// }
/// ```
pub trait RowMachine {
    /// The result of a command, for its proposer.
    type Output;

    /// Returns the names of the machine's column families, which must not change while it runs.
    ///
    /// **A restore deletes all their rows.** A start therefore fails with
    /// [`ErrorKind::InvalidInput`] if one of them belongs to another group of the store, running or
    /// stopped, until that group is destroyed. It also fails unless they are in
    /// [`StoreOptions::column_families`](crate::StoreOptions::column_families), and after
    /// `open_with_db`. A change of any other family stops the node. While the node exists, the
    /// store refuses all other writes to its families.
    ///
    /// A later version may add a family, which must be empty at that restart. Once it has rows, its
    /// snapshots stop older nodes, and a start that no longer names it fails.
    fn families(&self) -> Vec<&str>;

    /// Checks or changes a command on the leader, as [`StateMachine::check_command`] does.
    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        let _ = command;
        Ok(())
    }

    /// Applies a committed command, as [`StateMachine::apply`] does.
    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Self::Output>;

    /// Rebuilds the values in memory from the rows, as [`StateMachine::reload`] does.
    fn reload(&mut self, context: &Context<'_>) -> MachineResult<()> {
        let _ = context;
        Ok(())
    }
}

#[diagnostic::do_not_recommend]
impl<M: RowMachine> StateMachine for M {
    type Output = <M as RowMachine>::Output;

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        RowMachine::check_command(self, command)
    }

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Self::Output> {
        let output = RowMachine::apply(self, command, context)?;

        // A snapshot covers only the machine's families, so a change of any other family would make
        // the replicas diverge.
        let families = self.families();
        if let Some(other) = context
            .changed_families()
            .find(|family| !families.contains(family))
        {
            return Err(format!(
                "it has changed the column family {other:?}; add that to RowMachine::families"
            )
            .into());
        }
        Ok(output)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context<'_>) -> MachineResult<()> {
        write_rows(&context.stored()?.pinned(), &sorted_families(self), out)
    }

    fn freeze(&mut self, context: &Context<'_>) -> MachineResult<Option<FrozenState>> {
        let view = context.storage()?.store().pinned_reader();
        let families = sorted_families(self);

        Ok(Some(Box::new(move |out| {
            write_rows(view.reader(), &families, out)
        })))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context<'_>) -> MachineResult<()> {
        let storage = context.storage()?;
        let owned = sorted_families(self);
        let nonempty_families = codec::read_families(snapshot, &owned)?;

        clear(storage, &owned)?;

        let mut totals = Totals::default();
        for family in nonempty_families {
            restore_family(storage, family, snapshot, &mut totals)?;
        }
        if Totals::read(snapshot)? != totals {
            return Err(codec::malformed().into());
        }
        Ok(())
    }

    fn reload(&mut self, context: &Context<'_>) -> MachineResult<()> {
        RowMachine::reload(self, context)
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn row_families(&self) -> Option<Vec<&str>> {
        Some(self.families())
    }
}

/// Returns each family once, in an order that is the same on all nodes.
fn sorted_families(machine: &impl RowMachine) -> Vec<String> {
    let mut families = Vec::from_iter(machine.families().into_iter().map(str::to_owned));
    families.sort_unstable();
    families.dedup();
    families
}

/// Writes the rows of these families as a snapshot, which leaves out the empty families.
fn write_rows(
    view: &DatabaseReader<'_>,
    families: &[String],
    out: &mut dyn Write,
) -> MachineResult<()> {
    let mut nonempty_families = Vec::new();
    for family in families {
        if view.scan(family, ..)?.next().is_some() {
            nonempty_families.push(family.as_str());
        }
    }

    let mut encoder = Encoder::begin(out, &nonempty_families)?;
    for family in nonempty_families {
        view.visit_rows(family, |key, value| {
            MachineResult::Ok(encoder.add_row(key, value)?)
        })?;
        encoder.end_family()?;
    }
    Ok(encoder.finish()?)
}

/// Deletes all rows of these families, in preparation for a restore of the stored snapshot. Also
/// compacts the families to free their disk space, unless the disk has plenty for the new rows.
pub(in crate::node) fn clear(storage: &RaftMachineStorage, families: &[String]) -> Result<()> {
    /// Restored rows take less than this multiple of their snapshot's size, even if they are tiny.
    const PLENTY_FACTOR: u64 = 16;

    let mut batch = storage.batch();
    for family in families {
        batch = batch.delete_range(family, ..);
    }
    batch.write_unsynced()?;
    log::trace!(
        "group {}: deleted the rows of {families:?}",
        storage.group_id()
    );

    // The store doubles the size of a write of entries, for the WAL and an SST file, so ask it for
    // half of the space.
    let store = storage.store();
    let half_of_plenty = PLENTY_FACTOR / 2 * storage.snapshot_bytes();
    let space_check = store.check_space(BulkWrite::Entries, half_of_plenty);
    if space_check.is_ok() {
        return Ok(());
    }

    for family in families {
        match store.compact_family(family) {
            // A reader of the application pins the old rows. The new ones may fit all the same.
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            result => result?,
        }
    }
    Ok(())
}

/// Writes the next family of a snapshot to the store in parts of about [`WRITE_BYTES`], and adds
/// its rows to `totals`. An empty block ends the family.
fn restore_family(
    storage: &RaftMachineStorage,
    family: &str,
    snapshot: &mut dyn Read,
    totals: &mut Totals,
) -> MachineResult<()> {
    let mut is_complete = false;
    while !is_complete {
        let mut part = RowBuffer {
            bytes: Vec::with_capacity(WRITE_BYTES),
            lens: Vec::new(),
        };
        let mut part_bytes = 0;
        while part_bytes < WRITE_BYTES && !is_complete {
            let block = codec::read_block(snapshot)?;
            is_complete = block.is_empty();

            let mut fields = block.as_slice();
            while !fields.is_empty() {
                let key = codec::take_field(&mut fields)?;
                let value = codec::take_field(&mut fields)?;
                totals.add(key, value);
                part.bytes.extend_from_slice(key);
                part.bytes.extend_from_slice(value);
                part.lens.push((key.len(), value.len()));
                part_bytes += key.len() + value.len() + MEMTABLE_ROW_OVERHEAD_BYTES;
            }
        }

        let batch = storage
            .batch()
            .change_rows(family.to_owned(), RowChange::PutAll(part));
        storage
            .store()
            .with_space(part_bytes as u64, || batch.write_unsynced())?;
        log::trace!(
            "group {}: restored {} rows",
            storage.group_id(),
            totals.rows
        );
    }
    Ok(())
}

/// Checks that the owner of `families` can restore a snapshot, and returns the size that its rows
/// will have in SST files. `open` returns a new reader of the snapshot.
pub(in crate::node) fn check_snapshot(
    families: &OwnedFamilies,
    open: impl Fn() -> Result<SnapshotReader>,
) -> Result<u64> {
    const OP: &str = "accept the snapshot";
    let mut reader = open()?;
    let index = reader.reference().index;
    let data_bytes = reader.reference().data_bytes;

    // Reading the header checks the version and the names of the families.
    read_snapshot(open()?, |input| {
        let result = codec::read_families(input, families.names());
        into_node_result(result.map(drop).map_err(Into::into), OP, index)
    })?;

    let trailer = reader.read_range(data_bytes.saturating_sub(Totals::LEN), Totals::LEN)?;
    let totals = Totals::read(&mut trailer.as_slice()).map_err(Into::into);
    let totals = into_node_result(totals, OP, index)?;

    // The keys and values never take more than their uncompressed size.
    let sst_data_bytes = totals.raw_bytes.min(sst_data_bytes_max(data_bytes));
    Ok(sst_bytes(sst_data_bytes, totals.rows))
}

/// Estimates the disk space for a snapshot of the present rows and for its restored rows.
pub(in crate::node) fn estimate_restore(families: &OwnedFamilies) -> u64 {
    let snapshot_bytes = families.bytes();
    snapshot_bytes + sst_bytes(sst_data_bytes_max(snapshot_bytes), families.row_count())
}

/// Returns the most bytes that the keys and values of a snapshot take in SST files. They can exceed
/// the snapshot, because RocksDB compresses a block only if that saves an eighth.
fn sst_data_bytes_max(snapshot_bytes: u64) -> u64 {
    snapshot_bytes / 7 * 8
}

/// Estimates the size of SST files with this many rows, whose keys and values take `data_bytes`.
fn sst_bytes(data_bytes: u64, rows: u64) -> u64 {
    data_bytes.saturating_add(rows.saturating_mul(SST_ROW_OVERHEAD_BYTES))
}
