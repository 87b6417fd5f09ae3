//! Loads the records of a store's own database once RocksDB has opened it.

use std::path::Path;
use std::sync::Arc;

use crate::config::{COLUMN_FAMILIES, RAFT_COLUMN_FAMILY, StoreOptions};
use crate::db::handle::{Database, Db, Kind};
use crate::db::health::SstHealth;
use crate::db::health::suspensions::Suspensions;
use crate::db::own::Own;
use crate::db::own::background::StoreWork;
use crate::db::own::length::WalLength;
use crate::db::own::segments::Segments;
use crate::db::own::wal_files::WalFiles;
use crate::db::records::raw::RawRecords;
use crate::db::rocks::families::{Families, ROCKSDB_LOCK_FILE, Setup};
use crate::db::rocks::options::{AutoCompactions, LEVEL_ZERO_RAFT_SSTS_MAX};
use crate::db::rocks::resources::Resources;
use crate::db::space::reserve::ReserveFile;
use crate::db::subsystems::Subsystems;
use crate::db::wal::keeper::WalKeeper;
use crate::error::Result;
use crate::files::paths::{CORRUPTION_FILE, LOCK_FILE};
use crate::files::sync_marker;
use crate::files::sync_marker::SyncMarker;

/// The reason for a writable open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// The normal use by an application.
    Store,
    /// A repair. It compacts nothing, because a compaction that meets corruption stops all writes.
    Tool,
}

/// The case of a writable open, which decides when RocksDB's compactions begin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// RocksDB compacts as soon as it is open.
    Normal,
    /// Disk space is scarce, so the compactions are deferred.
    Scarce,
    /// The store had a corrupt SST file, so each family is read before its compactions begin.
    AfterCorruption,
    /// Each family is read, and its compactions are deferred too.
    ScarceAfterCorruption,
    /// Nothing is compacted.
    Tool,
}

impl Start {
    /// Chooses the case for the store in `dir`.
    pub(crate) fn choose(dir: &Path, mode: OpenMode, is_scarce: bool) -> Start {
        if mode == OpenMode::Tool {
            return Start::Tool;
        }

        let was_corrupt = dir.join(CORRUPTION_FILE).exists();
        match (is_scarce, was_corrupt) {
            (false, false) => Start::Normal,
            (true, false) => Start::Scarce,
            (false, true) => Start::AfterCorruption,
            (true, true) => Start::ScarceAfterCorruption,
        }
    }

    /// Returns whether RocksDB may compact as soon as it is open.
    pub(crate) fn compactions(self) -> AutoCompactions {
        match self {
            Start::Normal => AutoCompactions::On,
            _ => AutoCompactions::Off,
        }
    }
}

/// A store's own database after its recovery.
pub(crate) struct Recovered {
    pub rocks: Database,
    pub families: Vec<String>,
    pub marker: SyncMarker,
    pub resources: Resources,
}

impl Recovered {
    /// Loads the records of the store in `dir`, whose WALs are in `wal_dir`.
    ///
    /// Also begins the compactions that are safe in this `start`.
    pub(crate) fn load(
        self,
        dir: &Path,
        wal_dir: &Path,
        options: &StoreOptions,
        start: Start,
        reserve_files: &[ReserveFile],
    ) -> Result<Own> {
        // The families are flushed in the order of `names`, with the raft family last.
        let mut names = self.families;
        names.sort_by_key(|name| name == RAFT_COLUMN_FAMILY);
        let setup = Setup {
            names,
            store_families: COLUMN_FAMILIES,
            store_level_zero_ssts_max: LEVEL_ZERO_RAFT_SSTS_MAX,
            block_cache: Some(Arc::clone(&self.resources.block_cache)),
            memtable_bytes: options.memtable_capacity() as u64,
        };
        let families = Families::new(Arc::new(self.rocks), RAFT_COLUMN_FAMILY, setup);

        let suspensions = match start {
            Start::Tool => None,
            _ => Some(Suspensions::new(dir)),
        };
        let is_deferred = matches!(start, Start::Scarce | Start::ScarceAfterCorruption);
        let on_corruption = options.on_corruption.clone();
        let health = SstHealth::new(&families, suspensions, is_deferred, on_corruption);
        let raw = RawRecords::new(&families, Arc::clone(&health))?;
        let segments = Arc::new(Segments::load(&raw)?);

        match start {
            Start::Normal | Start::Tool => {}
            Start::Scarce => health.allow_trivial_moves(),
            Start::AfterCorruption | Start::ScarceAfterCorruption => health.resume_intact()?,
        }

        // Lengthening a WAL in advance makes syncs faster, but takes disk space.
        // `WalLength::default()` never lengthens a WAL.
        let length = match start {
            Start::Normal | Start::AfterCorruption => WalLength::new(options, wal_dir),
            Start::Scarce | Start::ScarceAfterCorruption | Start::Tool => WalLength::default(),
        };
        let wal_files = Arc::new(WalFiles::new(&families, wal_dir, self.marker, length));

        let reserve_files = reserve_files.to_vec();
        let mut own = Own::new(
            raw,
            segments,
            wal_files,
            reserve_files,
            self.resources,
            options,
        );

        // The store is poisoned if one of these paths is deleted or replaced while it is open.
        let presence = &mut own.subsystems.presence;
        presence.watch(families.path().join(ROCKSDB_LOCK_FILE));
        presence.watch(sync_marker::path(dir));
        presence.watch(dir.join(LOCK_FILE));
        presence.watch(wal_dir.to_owned());
        Ok(own)
    }
}

/// The WAL of a database that is only read.
struct UnwrittenWal(Arc<Families>);

impl WalKeeper for UnwrittenWal {
    fn begin_sync(&self) -> u64 {
        self.0.rocks.latest_sequence_number()
    }
}

/// Loads the records of a database that is open for reading.
fn load_for_reading(rocks: Database) -> Result<(Arc<RawRecords>, Segments)> {
    let setup = Setup {
        store_families: COLUMN_FAMILIES,
        ..Setup::of_one_family(RAFT_COLUMN_FAMILY)
    };
    let families = Families::new(Arc::new(rocks), RAFT_COLUMN_FAMILY, setup);

    let raw = RawRecords::new(&families, SstHealth::without_reports(&families))?;
    let segments = Segments::load(&raw)?;
    Ok((raw, segments))
}

/// Wraps a database that is open for reading.
pub(crate) fn read_only_db(rocks: Database) -> Result<Db> {
    let (raw, segments) = load_for_reading(rocks)?;
    let closing = Arc::default();
    let keeper = Arc::new(UnwrittenWal(Arc::clone(&raw.families)));
    let layout = Arc::new(segments);
    let background = Box::new(StoreWork(Arc::clone(&raw.families)));
    let reserve_files = Vec::new();

    let subsystems = Subsystems::new(raw, closing, keeper, layout, background, reserve_files);
    Ok(Db::new(Kind::ReadOnly(subsystems)))
}

/// Names the groups and indexes in the unreadable SST files of a database that is open for reading.
pub(crate) fn describe_lost_entries(rocks: Database) -> Result<String> {
    let (_, segments) = load_for_reading(rocks)?;
    segments.describe_lost_ssts()
}
