//! The database, as the rows see it.

use rocksdb::{AsColumnFamilyRef, DB};

use crate::error::{Error, Reason, Result};

/// The purpose of a column family.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FamilyUse {
    /// The raft family, which the application may read.
    Raft,
    /// Another family of raft records, which the application cannot name.
    Hidden,
    /// Rows, with the options that the store has chosen.
    Rows,
    /// Rows, with options of the application. The keys can have timestamps, or any order.
    RowsWithUnknownOptions,
}

/// An open database that has rows.
pub(crate) trait RowSource: Sync {
    /// Waits until RocksDB has the deferred rows that the readers of this source have to see.
    fn write_deferred_rows(&self) -> Result<()>;

    /// Returns RocksDB's handle, which serves only for reads.
    fn rocks(&self) -> &DB;

    fn family_use(&self, family: &str) -> FamilyUse;

    /// Returns whether each key of this family begins with the [prefix](super::prefix) of a group.
    fn is_shared(&self, family: &str) -> bool;

    /// Returns whether a write batch stores the keys of this family as they are.
    fn takes_plain_keys(&self, family: &str) -> bool;

    /// Converts RocksDB's error from a read of `family`, and records the corruption that it shows.
    fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error;

    /// Learns that a scan of `family` was slowed down by this many tombstones.
    fn report_slow_scan(&self, family: &str, tombstones: u64);
}

/// Returns the handle of a column family that the application may read: one of its families, or the
/// raft family. Every read calls this first, so it also waits for the deferred rows.
///
/// # Errors
/// [`Reason::ColumnFamily`]: the database has no such column family. [`Reason::Poisoned`]: the write
/// of the deferred rows has failed.
pub(super) fn readable_family<'a>(
    db: &'a dyn RowSource,
    family: &str,
) -> Result<impl AsColumnFamilyRef + use<'a>> {
    db.write_deferred_rows()?;
    match db.rocks().cf_handle(family) {
        Some(handle) if db.family_use(family) != FamilyUse::Hidden => Ok(handle),
        _ => Err(Error(Reason::ColumnFamily {
            family: family.to_owned(),
        })),
    }
}
