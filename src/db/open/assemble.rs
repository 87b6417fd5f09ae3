//! Loads the records of a store's own database once RocksDB has opened it.

use std::path::Path;
use std::sync::Arc;

use crate::config::{
    COLUMN_FAMILIES, GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY,
    StoreOptions,
};
use crate::db::door::{Database, Db};
use crate::db::health::SstHealth;
use crate::db::health::suspensions::Suspensions;
use crate::db::own::Loaded;
use crate::db::own::background::StoreWork;
use crate::db::own::length::WalLength;
use crate::db::own::segments::Segments;
use crate::db::own::wal_files::WalFiles;
use crate::db::parts::{Design, Parts};
use crate::db::records::raw::RawRecords;
use crate::db::rocks::families::{Families, ROCKSDB_LOCK_FILE, Setup};
use crate::db::rocks::options::{AutoCompactions, LEVEL_ZERO_RAFT_SSTS_MAX};
use crate::db::rocks::resources::Resources;
use crate::db::wal::keeper::WalKeeper;
use crate::error::Result;
use crate::files::paths::LOCK_FILE;
use crate::files::presence::Presence;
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

/// The circumstances of a writable open.
#[derive(Clone, Copy)]
pub(crate) struct OpenConditions {
    pub mode: OpenMode,
    /// Whether the store had a corrupt SST file, so that each family is read before its compaction.
    pub was_corrupt: bool,
    /// Whether disk space is scarce, so that RocksDB's compactions are deferred.
    pub is_scarce: bool,
}

impl OpenConditions {
    /// Returns whether RocksDB may compact as soon as it is open.
    pub(crate) fn compactions(self) -> AutoCompactions {
        match self.mode {
            OpenMode::Store if !self.was_corrupt && !self.is_scarce => AutoCompactions::On,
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
    /// In a normal open, this also starts the compactions that are safe under `conditions`. If the
    /// store had a corrupt SST file, it first reads all families to find the intact ones.
    pub(crate) fn load(
        self,
        dir: &Path,
        wal_dir: &Path,
        options: &StoreOptions,
        conditions: OpenConditions,
    ) -> Result<Loaded> {
        let is_normal_open = conditions.mode == OpenMode::Store;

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

        let health = SstHealth::new(
            &families,
            is_normal_open.then(|| Suspensions::new(dir)),
            conditions.is_scarce,
            options.on_corruption.clone(),
        );
        let raw = RawRecords::new(&families, Arc::clone(&health))?;
        let segments = Arc::new(Segments::load(&raw)?);

        // Even with scarce space, new segments have to leave level 0, or they could not be dropped.
        // `set_compactions` switches the compactions on only if no files overlap, so that RocksDB
        // can move the files without copying them.
        if is_normal_open && conditions.is_scarce && !conditions.was_corrupt {
            for family in [GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY] {
                health.set_compactions(family, AutoCompactions::On);
            }
        }
        if is_normal_open && conditions.was_corrupt {
            health.resume_intact()?;
        }

        // Lengthening a WAL in advance makes syncs faster, but takes disk space.
        // `WalLength::default()` never lengthens a WAL.
        let length = if is_normal_open && !conditions.is_scarce {
            WalLength::new(options, wal_dir)
        } else {
            WalLength::default()
        };
        let wal_files = Arc::new(WalFiles::new(&families, wal_dir, self.marker, length));

        // The store is poisoned if one of these paths is deleted or replaced while it is open.
        let watched_paths = [
            families.path().join(ROCKSDB_LOCK_FILE),
            sync_marker::path(dir),
            dir.join(LOCK_FILE),
            wal_dir.to_owned(),
        ];
        Ok(Loaded {
            raw,
            segments,
            wal_files,
            presence: Presence::of(watched_paths),
            resources: self.resources,
        })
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
    let design = Design {
        keeper: Arc::new(UnwrittenWal(Arc::clone(&raw.families))),
        layout: Arc::new(segments),
        background: Box::new(StoreWork(Arc::clone(&raw.families))),
        presence: Presence::default(),
        reserve_files: Vec::new(),
    };
    Ok(Db::of_read_only(Parts::new(raw, Arc::default(), design)))
}

/// Names the groups and indexes in the unreadable SST files of a database that is open for reading.
pub(crate) fn describe_lost_entries(rocks: Database) -> Result<String> {
    let (_, segments) = load_for_reading(rocks)?;
    segments.describe_lost_ssts()
}
