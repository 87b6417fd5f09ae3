//! The steps that turn a column family of a borrowed database into a store.
//!
//! 1. [`Db::check_family`] and [`Db::check_history`] refuse the family, and write nothing.
//! 2. [`Db::adopt_family`] creates a missing store, and syncs the WAL.
//! 3. Once the snapshot directory is locked, [`Db::renew_store_id`] gives a restored copy a new id,
//!    and [`Db::start_marker`] opens or replaces the sync marker there.
//!
//! A crash after a new id leaves the marker of the former id, which the next open replaces. The
//! declaration of a restored copy is deleted last, so that open may draw another id. No caller has
//! seen the first one.

use std::path::Path;

use super::Db;
use crate::db::open::contents::IfMissing;
use crate::db::{borrowed_options, format_record};
use crate::error::{Error, Reason, Result, RocksOp};
use crate::files::borrowed_marker;
use crate::format::keys;
use crate::format::write_batch::BatchEncoder;

/// The relation of a family's writes to those that its store has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum History {
    /// No acknowledged write is known to be missing.
    Complete,
    /// The caller accepts that writes may be missing, so the store must not keep its id.
    Abandoned,
}

impl Db {
    /// Checks that the family contains a store whose write chain has no gap, or that it is empty
    /// and `if_missing` allows a creation.
    pub(super) fn check_family(&self, if_missing: IfMissing) -> Result<()> {
        let Some(record) = self.records.record(keys::FORMAT)? else {
            return self.check_vacant_family(if_missing);
        };

        // `with_db` recognises a store's own database by its families, but a caller can leave those
        // out of a read-only open.
        if format_record::decode(&record)?.owns_database {
            return Err(not_borrowable());
        }

        let links = keys::LINKS;
        let resume_chain = |key: &[u8], _value: &[u8]| self.wal.chain.resume_from(key);
        let _ = self
            .records
            .scan_records(links.start, Some(links.end), resume_chain)?;
        Ok(())
    }

    /// Checks that a family without a format record is empty, and may become a store.
    fn check_vacant_family(&self, if_missing: IfMissing) -> Result<()> {
        let _ = self.records.scan_records(b"", None, |key, _| {
            let found = format!("none, but a key {}", keys::display(key));
            Err(format_record::corrupt("a format record", found))
        })?;

        if if_missing == IfMissing::Refuse {
            return Err(Error(Reason::StoreMissing {
                path: self.families.path().join(self.families.raft_family()),
                call: "create_with_db",
            }));
        }
        Ok(())
    }

    fn has_store(&self) -> Result<bool> {
        Ok(self.records.record(keys::FORMAT)?.is_some())
    }

    /// Returns the number of writes that this store's marker in `snapshot_dir` records as synced,
    /// or `None` if there is no such store or marker.
    pub(crate) fn marked_writes(&self, snapshot_dir: &Path) -> Result<Option<u64>> {
        if !self.has_store()? {
            return Ok(None);
        }
        borrowed_marker::synced_writes(snapshot_dir, self.records.store_id()?)
    }

    /// Compares the family with the sync marker in `snapshot_dir`.
    ///
    /// # Errors
    /// [`Reason::BorrowedWritesLost`]: synced writes are missing, and the database is not declared
    /// a restored copy.
    pub(crate) fn check_history(&self, snapshot_dir: &Path) -> Result<History> {
        if borrowed_marker::is_restored(snapshot_dir)? {
            return Ok(History::Abandoned);
        }

        let synced = self.marked_writes(snapshot_dir)?.unwrap_or(0);
        let recovered = self.wal.chain.written();
        // A read-only database may rightly lag behind its writer, and acknowledges nothing.
        if recovered >= synced || borrowed_options::is_read_only(&self.families.rocks) {
            return Ok(History::Complete);
        }

        Err(Error(Reason::BorrowedWritesLost {
            synced,
            recovered,
            restored_file: borrowed_marker::restored_file(snapshot_dir),
        }))
    }

    /// Checks that the database can delete ranges, creates the store if the family is empty, and
    /// syncs the WAL. Returns whether the database is writable; a read-only one stays unchanged.
    pub(crate) fn adopt_family(&self) -> Result<bool> {
        // This check tries a range deletion, so it must wait until the family is known to have no
        // keys of the application.
        let family = self.families.raft_family();
        let is_writable = borrowed_options::check_range_deletion(&self.families.rocks, family)?;

        if !self.has_store()? {
            self.renew_store_id()?;
        } else if is_writable {
            // An earlier store in this database may have left unsynced writes. Make them durable
            // before the caller reads them and acts on them.
            self.wal.sync()?;
        }
        Ok(is_writable)
    }

    /// Durably writes a format record with a new store id.
    pub(crate) fn renew_store_id(&self) -> Result<()> {
        let mut changes = BatchEncoder::default();
        let owns_database = false;
        let record = format_record::generate(owns_database)?;
        self.records
            .put_record(&mut changes, keys::FORMAT, &record)?;
        self.write(&[changes.finish()])?;
        self.wal.sync()?;

        // Move the id to an SST file. If it were lost with the WAL, the next open would take the
        // marker for that of an earlier store, and miss the loss.
        let family = self.families.handle(self.families.raft_family())?;
        let flushed = self.families.rocks.flush_cf(&family);
        flushed.map_err(self.families.failed(RocksOp::SwitchWal))
    }

    /// Makes all later syncs advance the marker in `snapshot_dir`, which the caller has locked. All
    /// writes so far must be synced.
    pub(crate) fn start_marker(&mut self, snapshot_dir: &Path) -> Result<()> {
        let store_id = self.records.store_id()?;
        let chain = &mut self.wal.chain;
        chain.marker = borrowed_marker::open(snapshot_dir, store_id, chain.written())?;
        borrowed_marker::clear_restored(snapshot_dir)
    }
}

/// Returns the error for an attempt to borrow a store's own database.
pub(super) fn not_borrowable() -> Error {
    let reason = "this is the database of a store that owns its directory; close it, and pass that \
                  directory to RaftStore::open";
    Error::invalid("db", reason)
}
