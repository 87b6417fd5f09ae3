//! A database that the store has opened for writing.
//!
//! # Writes
//! The [`writer`] joins the batches of a write, shortens its [`deleted_ranges`], updates the
//! [`segments`], and calls the WAL. Before that, [`flush`] may switch to a new WAL, by the counts
//! of [`switch`]. The [`wal_files`] take part in each sync, with their sync [`notes`] and the zeros
//! that add to their [`length`].
//!
//! # Other work
//! - [`upkeep`] is the work of the reclaimer, and [`background`] the space for that of RocksDB.
//! - [`backup`] copies the database while it is in use.
//! - [`corrupt_states`] writes the states again, and [`fifo`] deletes the replaced SST files.
//!
//! # Close
//! [`close`] flushes the memtables. Once RocksDB has closed, [`stale_wals`] empties the WAL files.

mod awaited_flush;
pub(crate) mod background;
pub(crate) mod backup;
pub(crate) mod close;
pub(crate) mod corrupt_states;
mod deleted_ranges;
pub(crate) mod fifo;
mod flush;
pub(crate) mod length;
mod notes;
pub(crate) mod segments;
mod stale_wals;
pub(crate) mod switch;
pub(crate) mod upkeep;
pub(crate) mod wal_files;
mod writer;

use std::borrow::Borrow;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use self::background::StoreWork;
use self::fifo::ReplacedSsts;
use self::segments::Segments;
use self::stale_wals::StaleWals;
use self::wal_files::WalFiles;
use self::writer::SegmentWriter;
use crate::config::StoreOptions;
use crate::db::records::raw::RawRecords;
use crate::db::rocks::options::compresses_blocks;
use crate::db::rocks::resources::Resources;
use crate::db::space::deleter::Deletion;
use crate::db::space::reserve::ReserveFile;
use crate::db::subsystems::Subsystems;
use crate::error::Result;
use crate::files::lock::Lock;
use crate::format::write_batch::EncodedBatch;

/// A store's own database.
///
/// Invariant: no handle of RocksDB outlives the first four fields. RocksDB has therefore closed
/// before the last four are dropped, which clean up its files and release the locks.
pub(crate) struct Own {
    pub subsystems: Subsystems,
    pub segments: Arc<Segments>,
    pub wal_files: Arc<WalFiles>,
    pub writer: SegmentWriter,
    /// The number of SST files that were dropped since the open.
    pub dropped_ssts: AtomicU64,
    /// The number of SST files whose live entries were moved since the open.
    pub moved_ssts: AtomicU64,
    /// Whether new SST files of entries get compressed blocks.
    pub compresses_blocks: bool,
    /// Descriptors of the WALs that the open has deleted, until the reclaimer starts. The system
    /// keeps the blocks of an open file, so the slow work of freeing them is left to the background.
    pub old_wals: Mutex<Vec<Deletion>>,
    _resources: Resources,
    /// The WALs that a close no longer needs after its flush.
    stale_wals: StaleWals,
    /// The corrupt SST files of the states that were replaced, and that a close deletes.
    replaced_states: ReplacedSsts,
    pub locks: Locks,
}

/// The locks of a store that owns its directory.
#[derive(Default)]
pub(crate) struct Locks {
    /// The lock of a separate WAL directory. A copy of the store names the same directory, and must
    /// not use it even if the open has not recognised the copy.
    pub _wals: Option<Lock>,
    pub _store: Option<Lock>,
}

impl Own {
    /// Returns a database that holds no locks yet.
    pub(crate) fn new(
        raw: Arc<RawRecords>,
        segments: Arc<Segments>,
        wal_files: Arc<WalFiles>,
        reserve_files: Vec<ReserveFile>,
        resources: Resources,
        options: &StoreOptions,
    ) -> Self {
        let closing = Arc::default();
        let keeper = wal_files.clone();
        let layout = segments.clone();
        let background = Box::new(StoreWork(Arc::clone(&raw.families)));
        let subsystems = Subsystems::new(raw, closing, keeper, layout, background, reserve_files);

        Own {
            writer: SegmentWriter::new(&subsystems, &wal_files, &segments, options),
            subsystems,
            segments,
            wal_files,
            dropped_ssts: AtomicU64::new(0),
            moved_ssts: AtomicU64::new(0),
            compresses_blocks: compresses_blocks(options),
            old_wals: Mutex::default(),
            _resources: resources,
            stale_wals: StaleWals::default(),
            replaced_states: ReplacedSsts::default(),
            locks: Locks::default(),
        }
    }

    /// Writes all `batches` in order, atomically and without a sync.
    pub(crate) fn write(&self, batches: &[impl Borrow<EncodedBatch>]) -> Result<()> {
        let Subsystems {
            wal,
            flushes,
            space,
            ..
        } = &self.subsystems;
        let switches_before = flushes.switches();
        self.writer.write(&mut wal.lock(), batches)?;

        // A switch of the WAL starts a flush, which can trigger a compaction of the application's
        // families. Check its space now, because the reclaimer's next round could be too late.
        if flushes.switches() != switches_before {
            space.plan_application_compactions();
        }
        Ok(())
    }

    /// Closes the database by dropping it, but returns the lock of the store's directory, so that
    /// the caller keeps exclusive access. Returns `None` if the database held no such lock.
    #[cfg(feature = "tools")]
    pub(crate) fn close(mut self) -> Option<Lock> {
        self.locks._store.take()
    }
}
