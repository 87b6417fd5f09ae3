//! The replacement of a group's rows by those of an export.
//!
//! An import takes many writes. The group is therefore marked from the first to the last of them,
//! and from the installation of a snapshot if it [requires imports]. While it has the mark, the
//! stored snapshot is the only complete copy of the state.
//!
//! [requires imports]: RaftMachineStorage::require_imports

use std::io::{Read, Seek};

use super::{OwnedFamilies, sst_bytes, sst_data_bytes_max};
use crate::db::BulkWrite;
use crate::error::{ErrorKind, Result};
use crate::format::rows::{self, Decoder};
use crate::log::group_state::GroupState;
use crate::log::safeguards::Declaration;
use crate::rows::changes::{RowBuffer, RowChange};
use crate::storage::{Batch, RaftMachineStorage};

/// The size of one write of an import.
const IMPORT_WRITE_BYTES: usize = 4 << 20;

/// # Imports
impl OwnedFamilies {
    /// Reads a whole [export](crate::PinnedReader::export), and checks that these families can
    /// import it. Changes nothing. Returns an estimate of the bytes that its rows will take in SST
    /// files.
    ///
    /// Call it before you pass a received snapshot to raft-rs, which cannot refuse it later.
    /// `export` must contain nothing else, and be at its start. Rewind it before an import.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the data is no export, is one of a later version, or has rows
    ///   in a family that is not among these. Or it is truncated, malformed, or has trailing bytes.
    /// - The error of a [`SnapshotReader`](crate::SnapshotReader), or [`ErrorKind::Io`] for that of
    ///   another reader.
    pub fn check_import(&self, mut export: impl Read + Seek) -> Result<u64> {
        rows::verify(&mut export, &self.names)?;
        estimate_sst_bytes(&mut export)
    }

    /// Checks only the version and the families of an export, and returns the estimate of
    /// [`check_import`](Self::check_import) without reading the rows. Use it if a checksum has
    /// proved that the export is the one that its sender has written.
    ///
    /// # Errors
    /// As `check_import`, but it does not notice corruption after the header.
    pub fn check_import_header(&self, mut export: impl Read + Seek) -> Result<u64> {
        Decoder::begin(&mut export, &self.names)?;
        estimate_sst_bytes(&mut export)
    }

    /// Replaces all rows of these families by those of an [export](crate::PinnedReader::export).
    ///
    /// **The call is neither atomic nor synced**, so store the snapshot first. If a crash
    /// interrupts the import, [`start_node`](RaftMachineStorage::start_node) refuses the rows until
    /// you repeat it. A node that runs with [`StateIndex::Store`](crate::StateIndex::Store) can
    /// neither raise its applied index nor create a snapshot meanwhile. After
    /// [`require_imports`](RaftMachineStorage::require_imports), the same holds for an import that
    /// has not begun.
    ///
    /// The imported rows count as the state at the stored snapshot, unless that is missing or has
    /// no data. The next start therefore applies the later entries again. If the export is of
    /// another index, record that index with [`set_applied`](RaftMachineStorage::set_applied).
    /// A running node that continues does the same, unless `require_imports` makes the store refuse
    /// it. So import the stored snapshot before `start_node`, and not afterwards.
    ///
    /// If the disk has little space compared with the group's stored snapshot, the call first frees
    /// that of the old rows, unless the families are shared. A
    /// [pinned reader](crate::RaftStore::pinned_reader) prevents that.
    ///
    /// # Errors
    /// As [`check_import`](Self::check_import) and [`write`](Self::write). The rows stay unchanged
    /// if the version or the families are refused, or an export of less than 4 MiB. After any other
    /// error they are incomplete, until an import succeeds.
    pub fn import(&self, mut export: impl Read) -> Result<()> {
        // The reader cannot be rewound, so only an export that fits the buffer is checked ahead.
        let head = rows::read_up_to(&mut export, IMPORT_WRITE_BYTES as u64)?;
        if head.len() < IMPORT_WRITE_BYTES {
            rows::verify(&mut head.as_slice(), &self.names)?;
        }

        let mut export = head.as_slice().chain(export);
        let (mut decoder, families) = Decoder::begin(&mut export, &self.names)?;

        let log = &self.storage.group.log;
        let snapshot_index = log.state(GroupState::snapshot_index);
        let mut first_write = self.storage.batch();
        first_write.rare_parts().declarations = vec![Declaration::ImportBegins(snapshot_index)];
        self.delete_all_rows(first_write)?;
        if !self.is_shared() {
            self.free_deleted_rows()?;
        }

        for family in families {
            self.import_family(family, &mut decoder)?;
        }
        decoder.finish()?;

        log.declare(vec![Declaration::ImportEnds(snapshot_index)])
    }

    /// Writes the next family of an export, in parts of about [`IMPORT_WRITE_BYTES`].
    ///
    /// The rows go through the WAL. An ingestion of SST files would take sequence numbers outside
    /// of it, which loses later writes if WALs are recycled.
    fn import_family(&self, family: &str, decoder: &mut Decoder<'_>) -> Result<()> {
        let mut has_more = true;
        while has_more {
            let mut part = RowBuffer::with_capacity(IMPORT_WRITE_BYTES);
            while has_more && part.memtable_bytes() < IMPORT_WRITE_BYTES {
                has_more = decoder.read_rows(|key, value| part.push(key, value))?;
            }

            let batch = self.storage.batch();
            self.write(batch.change_rows(family.to_owned(), RowChange::PutAll(part)))?;

            let group = self.storage.group_id();
            log::trace!("group {group}: restored {} rows", decoder.row_count());
        }
        Ok(())
    }

    /// Deletes all rows, atomically with `batch`.
    fn delete_all_rows(&self, mut batch: Batch<'_>) -> Result<()> {
        for family in &self.names {
            batch = batch.delete_range(family, ..);
        }
        self.write(batch)?;

        // Each family is one cached range now. If the export leaves a family empty, each later put
        // would have to split that range.
        self.empty_ranges.clear();

        let group = self.storage.group_id();
        log::trace!("group {group}: deleted the rows of {:?}", self.names);
        Ok(())
    }

    /// Compacts the families to free their disk space, unless the disk has plenty for the new rows.
    fn free_deleted_rows(&self) -> Result<()> {
        /// Imported rows take less than this multiple of their export's size, even if they are
        /// tiny.
        const PLENTY_FACTOR: u64 = 16;

        // The store doubles the size of a write of entries, for the WAL and an SST file, so ask it
        // for half of the space.
        let store = self.storage.store();
        let half_of_plenty = PLENTY_FACTOR / 2 * self.storage.snapshot_bytes();
        let space_check = store.check_space(BulkWrite::Entries, half_of_plenty);
        if space_check.is_ok() {
            return Ok(());
        }

        for family in &self.names {
            match store.compact_family(family) {
                // A reader of the application pins the old rows. The new ones may fit all the same.
                Err(error) if error.kind() == ErrorKind::StorageFull => {}
                result => result?,
            }
        }
        Ok(())
    }
}

/// Estimates the size of an export's rows in SST files, from the sums at its end.
fn estimate_sst_bytes(export: &mut (impl Read + Seek)) -> Result<u64> {
    let sizes = rows::read_sizes(export)?;

    // The keys and values never take more than their uncompressed size.
    let data_bytes = sizes.raw_bytes.min(sst_data_bytes_max(sizes.export_bytes));
    Ok(sst_bytes(data_bytes, sizes.rows))
}

/// # Imports
impl RaftMachineStorage {
    /// Declares whether each snapshot that replaces the log holds an export, which you
    /// [import](OwnedFamilies::import). The default is `false`. The group stores the setting.
    ///
    /// The store then refuses to use the rows between such a snapshot and its import, also after a
    /// restart. This includes the snapshot of a later `bootstrap`, unless it has no data.
    ///
    /// `false` also ends the need for a missing or interrupted import, so pass it only if the rows
    /// are complete, or if you restore them in another way.
    ///
    /// # Errors
    /// [`ErrorKind::GroupDestroyed`], [`ErrorKind::Failed`]: as for [`Batch::write`].
    pub fn require_imports(&self, are_required: bool) -> Result<()> {
        let declaration = Declaration::RequiresImports(are_required);
        self.group.log.declare(vec![declaration])
    }
}
