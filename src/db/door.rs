//! [`Db`], the only type through which the code above reaches a database.
//!
//! This file has the calls that depend on the kind of the database, and no other file asks for that
//! kind. The submodules add the calls that all kinds share, by subject.

#[cfg(any(test, feature = "tools"))]
mod by_key;
mod health;
pub(crate) mod reclaimer;
mod records;
mod rows;
mod space;

use std::borrow::Borrow;
use std::path::Path;
use std::sync::atomic::Ordering;

use crate::db::borrowed::Borrowed;
use crate::db::incarnation::Incarnation;
#[cfg(feature = "tools")]
use crate::db::own::corrupt_states;
use crate::db::own::upkeep::chores::OwnChores;
use crate::db::own::{Own, backup, close};
use crate::db::parts::Parts;
use crate::db::reclaim::round::{NoChores, Rounds};
use crate::db::reclaim::rows::compact_application;
use crate::db::reclaim::tombstones::TombstoneCosts;
use crate::error::{Error, Result};
#[cfg(feature = "tools")]
use crate::files::lock::Lock;
use crate::files::paths::MOVE_FILE;
use crate::files::sync_marker::slot::MarkerRecord;
use crate::format::keys;
use crate::format::write_batch::EncodedBatch;
use crate::rows::encoder::RowEncoder;
use crate::rows::owners::FamilyOwners;
use crate::snapshots::SnapshotDir;

/// The database type of [`RaftStore::open_with_db`](crate::RaftStore::open_with_db).
pub type Database = rocksdb::DB;

/// The database that all groups of a store share.
pub(crate) struct Db {
    kind: Kind,
    /// Known from [`Db::start`] on.
    pub incarnation: Incarnation,
    owners: FamilyOwners,
    row_encoder: RowEncoder,
    tombstone_costs: TombstoneCosts,
    /// Whether the open found all entries in SST files that match their checksums, or in the WAL.
    has_verified_files: bool,
}

#[expect(clippy::large_enum_variant, reason = "a store has only one database")]
enum Kind {
    Own(Own),
    Borrowed(Borrowed),
    /// A store's own database that is open for reading. No store runs on it.
    ReadOnly(Parts),
}

/// Counters since the store was opened.
pub(crate) struct Counters {
    /// Syncs of WALs.
    pub wal_syncs: u64,
    /// Bytes written to WALs.
    pub wal_bytes: u64,
    /// Syncs of the sync marker.
    pub sync_marker_syncs: u64,
    /// Segments that were sealed, each with a new WAL.
    pub segments_sealed: u64,
    /// SST files whose last live entries were moved to a newer segment.
    pub segments_moved: u64,
    /// SST files that were dropped because they had no live entry.
    pub segments_dropped: u64,
}

impl Db {
    pub(super) fn of_own(own: Own, has_verified_files: bool) -> Self {
        Db {
            has_verified_files,
            ..Db::of(Kind::Own(own))
        }
    }

    pub(super) fn of_borrowed(borrowed: Borrowed) -> Self {
        Db::of(Kind::Borrowed(borrowed))
    }

    pub(super) fn of_read_only(parts: Parts) -> Self {
        Db::of(Kind::ReadOnly(parts))
    }

    fn of(kind: Kind) -> Self {
        Db {
            kind,
            incarnation: Incarnation::default(),
            owners: FamilyOwners::default(),
            row_encoder: RowEncoder::default(),
            tombstone_costs: TombstoneCosts::default(),
            has_verified_files: false,
        }
    }

    #[inline]
    pub(super) fn parts(&self) -> &Parts {
        match &self.kind {
            Kind::Own(own) => &own.parts,
            Kind::Borrowed(borrowed) => &borrowed.parts,
            Kind::ReadOnly(parts) => parts,
        }
    }

    fn own(&self) -> Option<&Own> {
        match &self.kind {
            Kind::Own(own) => Some(own),
            Kind::Borrowed(_) | Kind::ReadOnly(_) => None,
        }
    }

    /// Completes the open for a store that keeps its snapshots in `snapshots`. The loss of that
    /// directory then poisons the store, and its files obey the admission rule. Also creates the
    /// reserve files.
    pub(crate) fn start(&mut self, snapshots: &mut SnapshotDir) -> Result<()> {
        // An own database is a subdirectory of its store. A borrowed one is the application's.
        let move_file = match self.kind {
            Kind::Own(_) | Kind::ReadOnly(_) => self.path().with_file_name(MOVE_FILE),
            Kind::Borrowed(_) => snapshots.path().join(MOVE_FILE),
        };
        self.incarnation = Incarnation::read(self.record(keys::FORMAT)?, self.path(), move_file)?;

        let parts = match &mut self.kind {
            Kind::Own(own) => &mut own.parts,
            Kind::Borrowed(borrowed) => &mut borrowed.parts,
            Kind::ReadOnly(parts) => parts,
        };
        parts.presence.watch(snapshots.path().to_owned());
        parts.space.start(snapshots)
    }

    /// Returns the directory of the database.
    pub(crate) fn path(&self) -> &Path {
        self.parts().families.path()
    }

    /// Returns RocksDB's handle, which the caller must only read.
    pub(crate) fn rocks(&self) -> &Database {
        &self.parts().families.rocks
    }

    pub(crate) fn has_verified_files(&self) -> bool {
        self.has_verified_files
    }
}

/// # Writes
impl Db {
    /// Writes all `batches` in order, atomically and without a sync.
    ///
    /// # Errors
    /// `Reason::Poisoned`: nothing was written. After any other error, it is unknown whether the
    /// changes reached the disk, and the store is poisoned.
    pub(crate) fn write(&self, batches: &[impl Borrow<EncodedBatch>]) -> Result<()> {
        match &self.kind {
            Kind::Own(own) => own.write(batches),
            Kind::Borrowed(borrowed) => borrowed.write(batches),
            Kind::ReadOnly(_) => Err(Error::invalid("db", "it is open only for reading")),
        }
    }

    /// Makes all earlier writes durable, and records that in the sync marker.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub(crate) fn sync(&self) -> Result<()> {
        self.parts().wal.sync()
    }

    /// Seals the newest segment, if there are segments, and waits for the flush of all memtables.
    pub(crate) fn seal(&self) -> Result<()> {
        self.own().map_or(Ok(()), |own| own.writer.seal())
    }

    /// Durably writes all states again, if they have a column family to themselves.
    #[cfg(feature = "tools")]
    pub(crate) fn write_states_again(&self) -> Result<()> {
        self.own()
            .map_or(Ok(()), corrupt_states::write_states_again)
    }

    pub(crate) fn counters(&self) -> Counters {
        let Parts { wal, flushes, .. } = self.parts();
        let mut counters = Counters {
            wal_syncs: wal.syncs(),
            wal_bytes: wal.written_bytes(),
            sync_marker_syncs: wal.marker_syncs(),
            segments_sealed: flushes.switches(),
            segments_moved: 0,
            segments_dropped: 0,
        };

        if let Some(own) = self.own() {
            counters.segments_moved = own.moved_ssts.load(Ordering::Relaxed);
            counters.segments_dropped = own.dropped_ssts.load(Ordering::Relaxed);
        }
        counters
    }
}

/// # Disk space
impl Db {
    /// Compacts all SST files of a family of the application, and waits for the end.
    pub(crate) fn compact_application(&self, family: &str) -> Result<()> {
        if let Some(own) = self.own()
            && self.application_families().any(|name| name == family)
        {
            return compact_application(own, family);
        }

        let reason = format!(
            "{family:?} is no column family of the application in a store that owns its \
             database; pass a name from StoreOptions::column_families"
        );
        Err(Error::invalid("family", reason))
    }

    /// Runs the rounds of the reclaimer until the store is closed or poisoned.
    fn reclaim(&self) {
        let costs = &self.tombstone_costs;
        match &self.kind {
            Kind::Own(own) => Rounds::new(own, OwnChores::start(own), costs).run(),
            Kind::Borrowed(borrowed) => Rounds::new(borrowed, NoChores, costs).run(),
            Kind::ReadOnly(_) => {}
        }
    }

    /// Ends a rewrite early. No write may follow, because this can also stop RocksDB's flushes.
    fn cancel_rewrite(&self) {
        self.parts().closing.cancel();
        if let Some(own) = self.own() {
            let wait = false;
            own.parts.families.rocks.cancel_all_background_work(wait);
        }
    }
}

/// # Backups and the close
impl Db {
    /// Returns the last record of the sync marker, which tells a backup how far the writes are
    /// durable.
    ///
    /// # Errors
    /// `Reason::InvalidArgument`: the caller opened the database, so the store cannot copy it.
    pub(crate) fn synced(&self) -> Result<MarkerRecord> {
        Ok(self.own_for_backup()?.wal_files.marker.last())
    }

    /// Copies the database to the existing directory `dir`; see [`backup::checkpoint`].
    pub(crate) fn checkpoint(&self, dir: &Path, synced: &MarkerRecord) -> Result<()> {
        backup::checkpoint(self.own_for_backup()?, dir, synced)
    }

    fn own_for_backup(&self) -> Result<&Own> {
        let reason = "the database is not the store's own; back it up with the tools of its owner, \
                      together with the snapshot directory";
        self.own().ok_or_else(|| Error::invalid("backup", reason))
    }

    /// Durably brings the keys of all states up to date, if writes leave some behind and the disk
    /// has the space.
    pub(crate) fn update_state_keys(&self) -> Result<()> {
        self.own()
            .map_or(Ok(()), |own| own.writer.update_state_keys())
    }

    /// Prepares the database for its close; see [`close::flush_for_close`].
    pub(crate) fn flush_for_close(&self) -> Result<()> {
        self.own().map_or(Ok(()), close::flush_for_close)
    }

    /// Closes the database, but returns the lock of the store's directory, so that the caller keeps
    /// exclusive access. Returns `None` if the database held no such lock.
    #[cfg(feature = "tools")]
    pub(crate) fn close(self) -> Option<Lock> {
        match self.kind {
            Kind::Own(own) => own.close(),
            Kind::Borrowed(_) | Kind::ReadOnly(_) => None,
        }
    }
}

#[cfg(test)]
mod tests;
