//! The database of a store, made of parts that each own their state.

pub(crate) mod assemble;
mod backup;
pub(crate) mod borrowed;
mod close;
mod coverage;
mod lost_ssts;

use std::borrow::Borrow;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use crate::db::families::{Families, ScanLength, scan_options};
use crate::db::fifo::ReplacedSsts;
use crate::db::health::SstHealth;
use crate::db::owners::FamilyOwners;
use crate::db::records::Records;
use crate::db::segments::Layout;
use crate::db::space::Space;
use crate::db::space::deleter::Deletion;
use crate::db::space::reserve::ReserveFile;
use crate::db::wal::Wal;
use crate::db::wal::files::StaleWals;
use crate::error::Result;
use crate::files::lock::Lock;
use crate::format::keys;
use crate::format::write_batch::EncodedBatch;

/// The database type of [`RaftStore::open_with_db`](crate::RaftStore::open_with_db).
pub type Database = rocksdb::DB;

/// The database that all groups of a store share. Its five parts are the first five fields, each of
/// which uses only the parts before it.
///
/// Invariant: no handle of a part outlives this value. RocksDB has therefore closed before the last
/// three fields are dropped, which clean up its files and release the locks.
pub(crate) struct Db {
    pub families: Arc<Families>,
    pub health: Arc<SstHealth>,
    pub wal: Wal,
    pub records: Records,
    pub space: Space,
    /// Descriptors of the WALs that the open has deleted. The system keeps the blocks of an open
    /// file, so the slow work of freeing them is left to the background.
    pub old_wals: Mutex<Vec<Deletion>>,
    /// Whether the open found all entries in SST files that match their checksums, or in the WAL.
    pub has_verified_files: bool,
    pub owners: FamilyOwners,
    /// The WALs that a close no longer needs after its flush.
    stale_wals: StaleWals,
    /// The SST files that [`Db::replace_corrupt_states`] has replaced, and that a close deletes.
    replaced_states: ReplacedSsts,
    _locks: Locks,
}

/// The locks of a store that owns its directory.
#[derive(Default)]
pub(crate) struct Locks {
    /// The lock of a separate WAL directory. A copy of the store names the same directory, and must
    /// not use it even if the open has not recognised the copy.
    pub _wals: Option<Lock>,
    pub _store: Option<Lock>,
}

impl Db {
    /// Joins the parts of an open database, and creates its accounting of disk space.
    pub(crate) fn new(
        wal: Wal,
        records: Records,
        reserve_files: Vec<ReserveFile>,
        locks: Locks,
    ) -> Db {
        Db {
            families: Arc::clone(&records.families),
            health: Arc::clone(&records.health),
            space: Space::new(&records.families, &wal, reserve_files),
            wal,
            records,
            old_wals: Mutex::default(),
            has_verified_files: false,
            owners: FamilyOwners::default(),
            stale_wals: StaleWals::default(),
            replaced_states: ReplacedSsts::default(),
            _locks: locks,
        }
    }

    /// Writes all `batches` in order, atomically and without a sync.
    ///
    /// # Errors
    /// As [`Writer::write`](crate::db::wal::Writer::write).
    pub(crate) fn write(&self, batches: &[impl Borrow<EncodedBatch>]) -> Result<()> {
        let switches_before = self.wal.switches();
        self.records.write(&mut self.wal.lock(), batches)?;

        // A switch of the WAL starts a flush, which can trigger a compaction of the application's
        // families. Check its space now, because the reclaimer's next round could be too late.
        if self.wal.switches() != switches_before {
            self.plan_application_compactions();
        }
        Ok(())
    }

    /// Reads the records of the raft family in `[low, high)`, and returns an upper bound of their
    /// size in SST files. The bound is `u64::MAX` if a close cancels the scan.
    pub(crate) fn scan_live_bytes(&self, low: &[u8], high: Option<&[u8]>) -> Result<u64> {
        if high.is_some_and(|high| high <= low) {
            return Ok(0);
        }
        self.scan_live_bytes_in(self.families.raft_family(), low, high)
    }

    /// Reads all records of a family, and returns an upper bound of their size in SST files. The
    /// bound is `u64::MAX` if a close cancels the scan.
    pub(crate) fn scan_live_bytes_of_family(&self, family: &str) -> Result<u64> {
        self.scan_live_bytes_in(family, b"", None)
    }

    /// Reads the records of any family in `[low, high)`, and returns an upper bound of their size
    /// in SST files. The bound is `u64::MAX` if a close cancels the scan.
    pub(crate) fn scan_live_bytes_in(
        &self,
        family: &str,
        low: &[u8],
        high: Option<&[u8]>,
    ) -> Result<u64> {
        // An SST file stores a sequence number and three lengths with each record.
        const RECORD_OVERHEAD_BYTES: usize = 12;

        let mut bytes = 0;
        let _ = self.records.scan_in(
            family,
            scan_options(ScanLength::Long),
            low,
            high,
            |key, value| {
                bytes += (key.len() + value.len() + RECORD_OVERHEAD_BYTES) as u64;
                if self.space.compactions.is_cancelled.load(Ordering::Relaxed) {
                    bytes = u64::MAX;
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(bytes)
    }

    /// Returns the size that these entries have in SST files, or will have after a flush. The
    /// segment map knows that size; in a borrowed database, the entries have to be read.
    pub(crate) fn entry_bytes(&self, group: u64, indexes: Range<u64>) -> Result<u64> {
        let Layout::Own(segments) = &self.records.layout else {
            let low = keys::entry(group, indexes.start);
            let high = keys::entry(group, indexes.end);
            return self.scan_live_bytes(&low, Some(&high));
        };

        let map = segments.map.lock();
        Ok(map.parts(group, indexes).map(|part| part.bytes).sum())
    }

    /// Closes the database by dropping it, but returns the lock of the store's directory, so that
    /// the caller keeps exclusive access. Returns `None` if the database held no such lock.
    #[cfg(feature = "tools")]
    pub(crate) fn close(mut self) -> Option<Lock> {
        self._locks._store.take()
    }
}

#[cfg(test)]
mod tests;
