//! [`Db`], through which the code above reaches a database.
//!
//! Its own calls depend on the kind of the database, and no other file asks for that kind. For all
//! other calls, it hands out a view. The methods of a view that only `db` may call are
//! `pub(in crate::db)`.

pub(crate) mod reclaimer;
mod rows;

use std::borrow::Borrow;
use std::path::Path;
use std::sync::atomic::Ordering;

use crate::db::borrowed::Borrowed;
use crate::db::health::SstHealth;
use crate::db::incarnation::Incarnation;
#[cfg(feature = "tools")]
use crate::db::own::corrupt_states;
use crate::db::own::upkeep::entry_files::OwnEntryFiles;
use crate::db::own::{Own, backup, close};
use crate::db::reclaim::round::{NoEntryFiles, Rounds};
use crate::db::reclaim::rows::compact_application;
use crate::db::reclaim::tombstones::TombstoneCosts;
use crate::db::records::layout::Layout;
use crate::db::records::view::Records;
use crate::db::rocks::families::Families;
use crate::db::space::Space;
use crate::db::subsystems::Subsystems;
use crate::db::wal::{Wal, presence};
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
    /// The groups that have claimed families.
    pub owners: FamilyOwners,
    row_encoder: RowEncoder,
    tombstone_costs: TombstoneCosts,
    /// Whether the open found all entries in SST files that match their checksums, or in the WAL.
    pub has_verified_files: bool,
}

#[expect(clippy::large_enum_variant, reason = "a store has only one database")]
pub(super) enum Kind {
    Own(Own),
    Borrowed(Borrowed),
    /// A store's own database that is open for reading. No store runs on it.
    ReadOnly(Subsystems),
}

/// Counts the segments that were sealed, moved and dropped since the open.
pub(crate) struct SegmentCounts {
    pub sealed: u64,
    pub moved: u64,
    pub dropped: u64,
}

impl Db {
    pub(super) fn new(kind: Kind) -> Self {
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
    pub(super) fn subsystems(&self) -> &Subsystems {
        match &self.kind {
            Kind::Own(own) => &own.subsystems,
            Kind::Borrowed(borrowed) => &borrowed.subsystems,
            Kind::ReadOnly(subsystems) => subsystems,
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
            Kind::Own(_) | Kind::ReadOnly(_) => self.families().path().with_file_name(MOVE_FILE),
            Kind::Borrowed(_) => snapshots.path().join(MOVE_FILE),
        };
        let format = self.records().record(keys::FORMAT)?;
        self.incarnation = Incarnation::read(format, self.families().path(), move_file)?;

        let subsystems = match &mut self.kind {
            Kind::Own(own) => &mut own.subsystems,
            Kind::Borrowed(borrowed) => &mut borrowed.subsystems,
            Kind::ReadOnly(subsystems) => subsystems,
        };
        subsystems.presence.watch(snapshots.path().to_owned());
        subsystems.space.start(snapshots)
    }
}

/// # Views
impl Db {
    #[inline]
    pub(crate) fn records(&self) -> Records<'_> {
        let Subsystems { raw, layout, .. } = self.subsystems();
        Records {
            raw,
            layout: &**layout,
        }
    }

    /// Returns the places, the sizes and the keys of the entries.
    #[inline]
    pub(crate) fn layout(&self) -> &dyn Layout {
        &*self.subsystems().layout
    }

    /// Returns the directory, the column families and their sizes.
    pub(crate) fn families(&self) -> &Families {
        &self.subsystems().families
    }

    /// Returns RocksDB's handle, which the caller must only read.
    pub(crate) fn rocks(&self) -> &Database {
        &self.families().rocks
    }

    /// Returns the admission of writes to the disk.
    #[inline]
    pub(crate) fn space(&self) -> &Space {
        &self.subsystems().space
    }

    /// Returns the known corruption, and the scrub that finds it.
    pub(crate) fn health(&self) -> &SstHealth {
        &self.subsystems().health
    }

    /// Returns the poison of a failed write or sync, and the timers of running ones.
    #[inline]
    pub(crate) fn wal(&self) -> &Wal {
        &self.subsystems().wal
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
        self.wal().sync()
    }

    /// Poisons the store if its files are no longer at their paths. Fails if it is poisoned.
    pub(crate) fn check_presence(&self) -> Result<()> {
        presence::check(self.wal(), &self.subsystems().presence)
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

    pub(crate) fn segment_counts(&self) -> SegmentCounts {
        let own = self.own();
        SegmentCounts {
            sealed: self.subsystems().flushes.switches(),
            moved: own.map_or(0, |own| own.moved_ssts.load(Ordering::Relaxed)),
            dropped: own.map_or(0, |own| own.dropped_ssts.load(Ordering::Relaxed)),
        }
    }
}

/// # Disk space
impl Db {
    /// Compacts all SST files of a family of the application, and waits for the end.
    pub(crate) fn compact_application(&self, family: &str) -> Result<()> {
        if let Some(own) = self.own()
            && self.families().of_application().any(|name| name == family)
        {
            return compact_application(own, family);
        }

        let reason = format!(
            "{family:?} is no column family of the application in a store that owns its \
             database; pass a name from StoreOptions::column_families"
        );
        Err(Error::invalid("family", reason))
    }

    /// Waits for the running drop, move, rewrite or backup, and blocks others until the result is
    /// dropped.
    pub(crate) fn pause_reclaiming(&self) -> impl Sized {
        self.subsystems().checkpoint_lock.lock()
    }

    /// Runs the rounds of the reclaimer until the store is closed or poisoned.
    fn reclaim(&self) {
        let costs = &self.tombstone_costs;
        match &self.kind {
            Kind::Own(own) => Rounds::new(own, OwnEntryFiles::start(own), costs).run(),
            Kind::Borrowed(borrowed) => Rounds::new(borrowed, NoEntryFiles, costs).run(),
            Kind::ReadOnly(_) => {}
        }
    }

    /// Ends a rewrite early. No write may follow, because this can also stop RocksDB's flushes.
    fn cancel_rewrite(&self) {
        self.subsystems().closing.cancel();
        if let Some(own) = self.own() {
            let wait = false;
            own.subsystems
                .families
                .rocks
                .cancel_all_background_work(wait);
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
