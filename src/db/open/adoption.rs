//! The steps that turn a column family of a borrowed database into a store.
//!
//! 1. [`Adoption::begin`] and [`Adoption::check_history`] refuse the family, and write nothing.
//! 2. [`Adoption::adopt_family`] creates a missing store, and syncs the WAL.
//! 3. Once the snapshot directory is locked, [`Adoption::renew_store_id`] gives a restored copy a
//!    new id, and [`Adoption::start_marker`] opens or replaces the sync marker there.
//!
//! A crash after a new id leaves the marker of the former id, which the next open replaces. The
//! declaration of a restored copy is deleted last, so that open may draw another id. No caller has
//! seen the first one.

use std::path::Path;
use std::sync::Arc;

use super::contents::IfMissing;
use crate::config::{SEGMENT_COLUMN_FAMILY, StoreOptions};
use crate::db::borrowed::Borrowed;
use crate::db::borrowed::chain::WriteChain;
use crate::db::borrowed::options as borrowed_options;
use crate::db::handle::{Database, Db, Kind};
use crate::db::rocks::format_record;
use crate::error::{Error, Reason, Result, RocksOp};
use crate::files::borrowed_marker;
use crate::format::keys;
use crate::format::record::{self, StoreFormat};
use crate::format::write_batch::BatchEncoder;

/// The relation of a family's writes to those that its store has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum History {
    /// No acknowledged write is known to be missing.
    Complete,
    /// The caller accepts that writes may be missing, so the store must not keep its id.
    Abandoned,
}

/// A borrowed database during its open.
pub(crate) struct Adoption {
    db: Db,
    chain: Arc<WriteChain>,
}

impl Adoption {
    /// Wraps a column family of a database that the caller has opened, and writes nothing. The
    /// family may be empty if `if_missing` allows it.
    ///
    /// Refuses a missing family, a family that another store uses, a store's own database, and
    /// options that are not known to be safe.
    pub(crate) fn begin(
        rocks: Arc<Database>,
        column_family: &str,
        options: &StoreOptions,
        if_missing: IfMissing,
    ) -> Result<Self> {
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

        let borrowed = Borrowed::new(rocks, column_family, options)?;
        let adoption = Adoption {
            chain: Arc::clone(&borrowed.chain),
            db: Db::new(Kind::Borrowed(borrowed)),
        };
        adoption.check_family(if_missing)?;
        Ok(adoption)
    }

    /// Returns the database for reads. It must get no other write than those of this type.
    pub(crate) fn db(&self) -> &Db {
        &self.db
    }

    pub(crate) fn finish(self) -> Db {
        self.db
    }

    /// Checks that the family contains a store whose write chain has no gap, or that it is empty
    /// and `if_missing` allows a creation.
    fn check_family(&self, if_missing: IfMissing) -> Result<()> {
        let Some(record) = self.db.records().record(keys::FORMAT)? else {
            return self.check_vacant_family(if_missing);
        };

        // `begin` recognises a store's own database by its families, but a caller can leave those
        // out of a read-only open.
        if format_record::decode(&record)?.owns_database {
            return Err(not_borrowable());
        }

        let links = keys::LINKS;
        let resume_chain = |key: &[u8], _value: &[u8]| self.chain.resume_from(key);
        let _ = self
            .db
            .records()
            .scan_records(links.start, Some(links.end), resume_chain)?;
        Ok(())
    }

    /// Checks that a family without a format record is empty, and may become a store.
    fn check_vacant_family(&self, if_missing: IfMissing) -> Result<()> {
        let _ = self.db.records().scan_records(b"", None, |key, _| {
            let found = format!("none, but a key {}", keys::display(key));
            Err(format_record::corrupt("a format record", found))
        })?;

        if if_missing == IfMissing::Refuse {
            return Err(Error(Reason::StoreMissing {
                path: self
                    .db
                    .families()
                    .path()
                    .join(self.db.families().raft_family()),
                call: "create_with_db",
            }));
        }
        Ok(())
    }

    fn has_store(&self) -> Result<bool> {
        Ok(self.db.records().record(keys::FORMAT)?.is_some())
    }

    /// Returns the number of writes that this store's marker in `snapshot_dir` records as synced,
    /// or `None` if there is no such store or marker.
    pub(crate) fn marked_writes(&self, snapshot_dir: &Path) -> Result<Option<u64>> {
        if !self.has_store()? {
            return Ok(None);
        }
        borrowed_marker::synced_writes(snapshot_dir, self.db.records().store_id()?)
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
        let recovered = self.chain.written();
        // A read-only database may rightly lag behind its writer, and acknowledges nothing.
        if recovered >= synced || borrowed_options::is_read_only(self.db.rocks()) {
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
        let family = self.db.families().raft_family();
        let is_writable = borrowed_options::check_range_deletion(self.db.rocks(), family)?;

        if !self.has_store()? {
            self.renew_store_id()?;
        } else if is_writable {
            // An earlier store in this database may have left unsynced writes. Make them durable
            // before the caller reads them and acts on them.
            self.db.sync()?;
        }
        Ok(is_writable)
    }

    /// Durably writes a format record with a new store id.
    pub(crate) fn renew_store_id(&self) -> Result<()> {
        let mut changes = BatchEncoder::default();
        let owns_database = false;
        let record = record::encode_format(&StoreFormat {
            is_renewed: self.has_store()?,
            ..format_record::generate(owns_database)?
        });
        self.db
            .records()
            .put_record(&mut changes, keys::FORMAT, &record)?;
        self.db.write(&[changes.finish()])?;
        self.db.sync()?;

        // Move the id to an SST file. If it were lost with the WAL, the next open would take the
        // marker for that of an earlier store, and miss the loss.
        let families = self.db.families();
        let family = families.handle(self.db.families().raft_family())?;
        let flushed = families.rocks.flush_cf(&family);
        flushed.map_err(families.failed(RocksOp::SwitchWal))
    }

    /// Makes all later syncs advance the marker in `snapshot_dir`, which the caller has locked. All
    /// writes so far must be synced.
    pub(crate) fn start_marker(&self, snapshot_dir: &Path) -> Result<()> {
        let store_id = self.db.records().store_id()?;
        if let Some(marker) = borrowed_marker::open(snapshot_dir, store_id, self.chain.written())? {
            self.chain.start_marker(marker);
        }
        borrowed_marker::clear_restored(snapshot_dir)
    }
}

/// Returns the error for an attempt to borrow a store's own database.
fn not_borrowable() -> Error {
    let reason = "this is the database of a store that owns its directory; close it, and pass that \
                  directory to RaftStore::open";
    Error::invalid("db", reason)
}
