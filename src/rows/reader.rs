//! Read access to an open store's column families.

use std::path::Path;

use parking_lot::FairMutex;
use rocksdb::{Direction, IterateBounds, ReadOptions, Snapshot};

use super::empty_ranges::{EmptyRangeCache, EmptyRanges};
use super::prefix::Prefix;
use super::ranges::KeyRange;
use super::scan::{Scan, ScanSource};
use super::source::{RowSource, readable_family};
use crate::error::{Error, Result};
pub use crate::rows::scan::Row;

/// Reads the application's column families; see [`RaftStore::database`](crate::RaftStore::database)
/// and [`RaftMachineStorage::reader`](crate::RaftMachineStorage::reader). Nothing can be written
/// through it.
pub struct DatabaseReader<'a> {
    db: &'a dyn RowSource,
    /// `None` if each read sees the newest state.
    snapshot: Option<Snapshot<'a>>,
    /// Only the reader of a family's owner has a cache.
    cache: Option<&'a EmptyRangeCache>,
    /// The prefix of the reader's group in the shared families, unless it reads for the whole store.
    prefix: Option<Prefix>,
}

impl<'a> DatabaseReader<'a> {
    pub(crate) fn new(db: &'a dyn RowSource) -> Self {
        DatabaseReader {
            db,
            snapshot: None,
            cache: None,
            prefix: None,
        }
    }

    /// Limits the reader to the rows of `group` in the shared families.
    pub(crate) fn of_group(mut self, group: u64) -> Self {
        self.prefix = Some(Prefix::of(group));
        self
    }

    /// Lets the reader's scans use and extend `cache`, whose keys are the stored ones.
    pub(crate) fn with_cache(mut self, cache: &'a EmptyRangeCache) -> Self {
        self.cache = Some(cache);
        self
    }

    /// Returns the directory of the RocksDB database.
    pub fn path(&self) -> &'a Path {
        self.db.rocks().path()
    }

    /// Returns a reader of the present state, without later writes. RocksDB keeps replaced values
    /// on disk until the reader is dropped.
    pub fn pinned(&self) -> DatabaseReader<'a> {
        // After a failure, each read of the result repeats this call, and returns its error.
        let _ = self.db.write_deferred_rows();

        DatabaseReader {
            db: self.db,
            snapshot: Some(self.db.rocks().snapshot()),
            cache: None,
            prefix: self.prefix,
        }
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput): the database has no such column
    /// family. Or groups [share](crate::RaftMachineStorage::claim_prefix) it, and this is the reader
    /// of no group. [`ErrorKind::Failed`](crate::ErrorKind::Failed),
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): the value cannot be read.
    pub fn get(&self, family: &str, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        self.check_knows_keys(family)?;
        let prefixed = self
            .prefix_in(family)
            .map(|prefix| prefix.key(key.as_ref()));
        let key = prefixed.as_deref().unwrap_or(key.as_ref());

        let handle = readable_family(self.db, family)?;
        let value = self.db.rocks().get_cf_opt(&handle, key, &self.options());
        value.map_err(|e| self.db.read_failed(family, e))
    }

    /// Returns the rows whose keys are in `range`, in the order of their keys: `..`, `low..high`,
    /// or [`PrefixRange`](rocksdb::PrefixRange).
    ///
    /// If scans keep passing many deleted keys, the store compacts the family in the background.
    ///
    /// # Errors
    /// As [`get`](Self::get), also for each row.
    pub fn scan(
        &self,
        family: &str,
        range: impl IterateBounds,
    ) -> Result<impl Iterator<Item = Result<Row>>> {
        self.scan_from(family, range, Direction::Forward)
    }

    /// Returns the same rows as [`scan`](Self::scan), from the last key to the first.
    ///
    /// # Errors
    /// As `scan`.
    pub fn scan_reverse(
        &self,
        family: &str,
        range: impl IterateBounds,
    ) -> Result<impl Iterator<Item = Result<Row>>> {
        self.scan_from(family, range, Direction::Reverse)
    }

    /// Returns the rows in `range`, in ascending or descending order.
    fn scan_from(
        &self,
        family: &str,
        range: impl IterateBounds,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<Row>>> {
        // Avoid `KeyRange::new`, which compares the ends bytewise. A family of a borrowed database
        // can have another order.
        let (start, end) = range.into_bounds();
        let start = start.unwrap_or_default();
        let mut keys = KeyRange { start, end };
        if !keys.start.is_empty() || keys.end.is_some() {
            self.check_knows_keys(family)?;
        }

        let prefix = self.prefix_in(family);
        if let Some(prefix) = prefix {
            keys = prefix.range(&keys);
        }

        let rows = self.scan_stored(family, keys, direction)?;
        Ok(rows.map(move |row| match (row, prefix) {
            (Ok((key, value)), Some(_)) => Ok((Prefix::strip(&key).into(), value)),
            (row, _) => row,
        }))
    }

    /// Scans a range of stored keys, and returns the keys with any prefix.
    pub(crate) fn scan_stored(
        &self,
        family: &str,
        keys: KeyRange,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Result<Row>>> {
        let source = ScanSource {
            db: self.db,
            family,
            snapshot: self.snapshot.as_ref(),
            empty_ranges: self.empty_ranges(family),
        };
        Scan::new(source, keys, direction)
    }

    /// Returns the prefix of the keys that this reader sees in a family, if they have one.
    fn prefix_in(&self, family: &str) -> Option<Prefix> {
        self.prefix.filter(|_| self.db.is_shared(family))
    }

    /// Refuses to look for keys whose prefix is unknown. The rows would seem to be missing.
    fn check_knows_keys(&self, family: &str) -> Result<()> {
        if self.prefix.is_none() && self.db.is_shared(family) {
            let reason = format!(
                "{family:?} is shared by groups; read it through RaftMachineStorage::reader of a \
                 group, which for a node is node.storage().reader()"
            );
            return Err(Error::invalid("family", reason));
        }
        Ok(())
    }

    /// Returns the cache of the key ranges in which a family has no rows. Returns `None` unless
    /// this reader belongs to the family's only writer.
    fn empty_ranges(&self, family: &str) -> Option<&'a FairMutex<EmptyRanges>> {
        self.cache?.of_family(family)
    }

    /// Passes all its rows of a family to `visit`, without copying or caching them.
    pub(crate) fn visit_rows(
        &self,
        family: &str,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        /// Saves a system call for each small block.
        const READAHEAD_LEN: usize = 256 << 10;

        let mut options = self.options();
        options.set_total_order_seek(true);
        options.fill_cache(false);
        options.set_readahead_size(READAHEAD_LEN);

        let prefix = self.prefix_in(family);
        if let Some(prefix) = prefix {
            options.set_iterate_range(prefix.all_keys());
        }
        let handle = readable_family(self.db, family)?;
        let mut rows = self.db.rocks().raw_iterator_cf_opt(&handle, options);

        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            match prefix {
                Some(_) => visit(Prefix::strip(key), value)?,
                None => visit(key, value)?,
            }
            rows.next();
        }
        rows.status().map_err(|e| self.db.read_failed(family, e))
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        if let Some(snapshot) = &self.snapshot {
            options.set_snapshot(snapshot);
        }
        options
    }
}

impl std::fmt::Debug for DatabaseReader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DatabaseReader")
            .field("path", &self.path())
            .finish_non_exhaustive()
    }
}
