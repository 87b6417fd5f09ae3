//! Builds the parts of a [`Db`] on an open RocksDB: the store's own, a read-only or a borrowed one.

use std::path::Path;
use std::sync::Arc;

use super::borrowed::not_borrowable;
use super::{Database, Db, Locks};
use crate::config::{
    GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY, StoreOptions,
};
use crate::db::families::claim::FamilyClaim;
use crate::db::families::{Families, Ownership};
use crate::db::health::SstHealth;
use crate::db::health::suspensions::Suspensions;
use crate::db::open::contents::IfMissing;
use crate::db::options::AutoCompactions;
use crate::db::records::Records;
use crate::db::resources::Resources;
use crate::db::wal::length::WalLength;
use crate::db::wal::notes::SyncNotes;
use crate::db::wal::switch::WalSwitch;
use crate::db::wal::{OwnedWal, Wal};
use crate::db::{borrowed_options, compatibility};
use crate::error::{Error, Reason, Result};
use crate::files::listing::canonical;
use crate::files::paths::LOCK_FILE;
use crate::files::presence::Presence;
use crate::files::sync_marker::{self, SyncMarker};

/// The file that RocksDB keeps open and locked while it can write.
const ROCKSDB_LOCK_FILE: &str = "LOCK";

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
    pub(crate) resources: Resources,
}

impl Recovered {
    /// Builds the parts of the store in `dir`, whose WALs are in `wal_dir`.
    ///
    /// In a normal open, this also starts the compactions that are safe under `conditions`. If the
    /// store had a corrupt SST file, it first reads all families to find the intact ones.
    pub(crate) fn assemble(
        self,
        dir: &Path,
        wal_dir: &Path,
        options: &StoreOptions,
        conditions: OpenConditions,
    ) -> Result<(Wal, Records)> {
        let is_normal_open = conditions.mode == OpenMode::Store;

        // The families are flushed in the order of `names`, with the raft family last.
        let mut names = self.families;
        names.sort_by_key(|name| name == RAFT_COLUMN_FAMILY);
        let ownership = Ownership::Owned {
            resources: self.resources,
            names,
            memtable_bytes: options.memtable_capacity() as u64,
        };
        let families = Families::new(Arc::new(self.rocks), RAFT_COLUMN_FAMILY, ownership);

        let health = SstHealth::new(
            &families,
            is_normal_open.then(|| Suspensions::new(Some(dir))),
            conditions.is_scarce,
            options.on_corruption.clone(),
        );
        let records = Records::new(&families, &health, options.compress_bytes_min)?;

        for family in [GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY] {
            compatibility::complete_segment_options(&families.rocks, family);
            // Even with scarce space, new segments have to leave level 0, or they could not be
            // dropped. `set_compactions` switches the compactions on only if no files overlap, so
            // that RocksDB can move the files without copying them.
            if is_normal_open && conditions.is_scarce && !conditions.was_corrupt {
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
        let owned = OwnedWal {
            dir: wal_dir.to_owned(),
            switch: WalSwitch::new(options),
            length: length.into(),
            notes: SyncNotes::new(self.marker.last().note_key()),
            marker: self.marker,
        };

        // The store is poisoned if one of these paths is deleted or replaced while it is open.
        let watched_paths = [
            families.path().join(ROCKSDB_LOCK_FILE),
            sync_marker::path(dir),
            dir.join(LOCK_FILE),
            wal_dir.to_owned(),
        ];
        let wal = Wal::new(families, health, Presence::of(watched_paths), Some(owned));
        Ok((wal, records))
    }
}

impl Db {
    /// Wraps a database that is open for reading.
    pub(crate) fn read_only(rocks: Database) -> Result<Db> {
        let families = Families::new(Arc::new(rocks), RAFT_COLUMN_FAMILY, Ownership::ReadOnly);
        let health = SstHealth::without_reports(&families);
        let compress_bytes_min = None;
        let records = Records::new(&families, &health, compress_bytes_min)?;
        let owned_wal = None;
        let wal = Wal::new(families, health, Presence::default(), owned_wal);
        Ok(Db::new(wal, records, Vec::new(), Locks::default()))
    }

    /// Wraps a column family of a database that the caller has opened, and writes nothing. The
    /// family may be empty if `if_missing` allows it. [`super::borrowed`] has the further steps.
    ///
    /// Refuses a missing family, a family that another store uses, a store's own database, and
    /// options that are not known to be safe.
    pub(crate) fn with_db(
        rocks: Arc<Database>,
        column_family: &str,
        options: &StoreOptions,
        if_missing: IfMissing,
    ) -> Result<Db> {
        if rocks.cf_handle(column_family).is_none() {
            return Err(Error(Reason::InvalidArgument {
                field: "column_family",
                reason: format!(
                    "the database has no open column family {column_family:?}; create it and \
                     open it by name"
                ),
            }));
        }
        // Only a store's own database has the family of the segments.
        if rocks.cf_handle(SEGMENT_COLUMN_FAMILY).is_some() {
            return Err(not_borrowable());
        }
        borrowed_options::check(rocks.path(), column_family, &options.accepted_db_options)?;

        // The names only improve an estimate of disk space. The listing fails for a database with
        // a custom `Env`, which is no reason to refuse it.
        let listing = Database::list_cf(&rocksdb::Options::default(), rocks.path());
        let mut other_names = listing.unwrap_or_default();
        other_names.retain(|name| name != column_family);

        let ownership = Ownership::Borrowed {
            _claim: FamilyClaim::new(&rocks, column_family)?,
            other_names,
        };
        let path = canonical(rocks.path()).unwrap_or_else(|_| rocks.path().to_owned());
        let families = Families::new(rocks, column_family, ownership);

        let store_dir = None;
        let defers_compactions = false;
        let health = SstHealth::new(
            &families,
            Some(Suspensions::new(store_dir)),
            defers_compactions,
            options.on_corruption.clone(),
        );
        let records = Records::new(&families, &health, options.compress_bytes_min)?;

        let presence = Presence::of([path.join(ROCKSDB_LOCK_FILE)]);
        let owned_wal = None;
        let wal = Wal::new(families, health, presence, owned_wal);
        let db = Db::new(wal, records, Vec::new(), Locks::default());

        db.check_family(if_missing)?;
        Ok(db)
    }
}
