//! The open database, and measurements of its column families.

pub(super) mod claim;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::properties::{self, PropName};
use rocksdb::{AsColumnFamilyRef, DB, LiveFile, ReadOptions, ReadTier};

use crate::config::{COLUMN_FAMILIES, ROCKSDB_MEMTABLE_BYTES, has_segments};
use crate::error::{Error, Reason, Result, RocksOp};
use crate::files::fs::forget_file;
use crate::rocks::families::claim::FamilyClaim;
use crate::rocks::options::database_error;
use crate::rocks::resources::Resources;

/// The readahead of long scans; RocksDB's default starts at 8 KiB after two blocks.
const READAHEAD_LEN: usize = 256 << 10;

/// The records of a long scan. The readahead of a shorter one would mostly read other groups.
const LONG_SCAN_RECORDS_MIN: u64 = 512;

/// The relation between a store and its database.
pub(super) enum Ownership {
    /// The store has opened the database for writing, with these column families.
    Owned {
        resources: Resources,
        names: Vec<String>,
        memtable_bytes: u64,
    },
    /// The caller has opened the database, and the store uses one family.
    Borrowed { _claim: FamilyClaim },
    /// The store has opened the database for reading.
    ReadOnly,
}

/// The open database. None of these methods reads or changes a record.
pub(crate) struct Families {
    pub(super) rocks: Arc<DB>,
    /// The family of the snapshots, the metadata and the entries outside the segments.
    pub(super) log: String,
    ownership: Ownership,
    /// The size of the last write to the active memtables; see [`Families::uncounted_bytes`].
    pub(super) last_write_bytes: AtomicU64,
}

/// The state of the raft column family at one moment.
#[derive(Clone, Copy)]
pub(crate) struct SstStats {
    /// The size of all SST files.
    pub bytes: u64,
    /// The most SST files that no compaction has read yet, in any family.
    pub new_ssts: u64,
    /// Changes with each flush and compaction.
    pub version: u64,
    pub is_flushing: bool,
    pub is_compacting: bool,
}

impl Families {
    pub(super) fn new(rocks: Arc<DB>, log: &str, ownership: Ownership) -> Arc<Self> {
        let log = log.to_owned();
        Arc::new(Families {
            rocks,
            log,
            ownership,
            last_write_bytes: AtomicU64::new(0),
        })
    }

    pub(crate) fn is_borrowed(&self) -> bool {
        matches!(self.ownership, Ownership::Borrowed { .. })
    }

    /// Returns the column families that the store is responsible for.
    pub(super) fn names(&self) -> &[String] {
        match &self.ownership {
            Ownership::Owned { names, .. } => names,
            Ownership::Borrowed { .. } | Ownership::ReadOnly => std::slice::from_ref(&self.log),
        }
    }

    /// Returns the column families of the application; none in a caller's database.
    pub(super) fn of_application(&self) -> impl Iterator<Item = &String> {
        self.names()
            .iter()
            .filter(|family| !self.has_records(family))
    }

    /// Returns whether a family is reserved for raft records.
    pub(super) fn has_records(&self, family: &str) -> bool {
        family == self.log || (COLUMN_FAMILIES.contains(&family) && !self.is_borrowed())
    }

    /// Returns the configured size of the memtables, or RocksDB's default for a caller's database.
    pub(crate) fn memtable_bytes_max(&self) -> u64 {
        match self.ownership {
            Ownership::Owned { memtable_bytes, .. } => memtable_bytes,
            Ownership::Borrowed { .. } | Ownership::ReadOnly => ROCKSDB_MEMTABLE_BYTES as u64,
        }
    }

    /// Returns the RocksDB database.
    #[cfg(feature = "tools")]
    pub(crate) fn rocks(&self) -> &DB {
        &self.rocks
    }

    /// Returns the directory of the database.
    pub(crate) fn path(&self) -> &Path {
        self.rocks.path()
    }

    /// Returns the name of the column family with the raft records.
    pub(crate) fn raft_family(&self) -> &str {
        &self.log
    }

    /// Returns the handle of a family of raft records. Its type depends on the feature
    /// `multi-threaded-cf` of `rocksdb`.
    pub(super) fn handle(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let handle = self.rocks.cf_handle(family);
        handle.ok_or_else(|| {
            Error(Reason::InvalidArgument {
                field: "column_family",
                reason: format!("the store needs {family:?}, which is not open in the database"),
            })
        })
    }

    /// Converts an error of RocksDB; corruption becomes [`Reason::Corruption`].
    pub(super) fn failed(&self, op: RocksOp) -> impl FnOnce(rocksdb::Error) -> Error {
        database_error(op, self.rocks.path())
    }

    pub(super) fn property(&self, family: &str, name: &PropName) -> Option<u64> {
        let handle = self.rocks.cf_handle(family)?;
        self.rocks.property_int_value_cf(&handle, name).ok()?
    }

    pub(crate) fn sst_stats(&self) -> SstStats {
        let get = |name: &PropName| self.property(&self.log, name).unwrap_or(0);
        let new_ssts = |family: &String| self.property(family, &properties::num_files_at_level(0));
        SstStats {
            bytes: get(properties::LIVE_SST_FILES_SIZE),
            new_ssts: self.names().iter().filter_map(new_ssts).max().unwrap_or(0),
            version: get(properties::CURRENT_SUPER_VERSION_NUMBER),
            is_flushing: self
                .names()
                .iter()
                .any(|family| self.property(family, properties::NUM_IMMUTABLE_MEM_TABLE) > Some(0)),
            is_compacting: get(properties::NUM_RUNNING_COMPACTIONS) > 0,
        }
    }

    /// Returns the most that [`Families::memtable_bytes`] misses. RocksDB 11.8 stops counting
    /// within a write once a memtable is full (`MemTable::UpdateFlushState`), until that becomes
    /// immutable. The store begins each write at least half a memtable below that limit.
    pub(super) fn uncounted_bytes(&self) -> u64 {
        let last = self.last_write_bytes.load(Ordering::SeqCst);
        last.saturating_sub(self.memtable_bytes_max() / 2)
    }

    /// Returns the size of all memtables, also of those that are being flushed.
    pub(super) fn memtable_bytes(&self) -> u64 {
        let handles = self
            .names()
            .iter()
            .filter_map(|family| self.rocks.cf_handle(family));
        let sizes = handles.map(|handle| {
            let size = properties::CUR_SIZE_ALL_MEM_TABLES;
            let size = self.rocks.property_int_value_cf(&handle, size);
            size.ok().flatten().unwrap_or(0)
        });
        sizes.sum()
    }

    /// Returns the most that a flush of all memtables writes. It reads the unflushed entries,
    /// because a flush leaves out the deleted ones.
    pub(super) fn measure_flush(&self) -> u64 {
        let sizes = self.names().iter().map(|family| {
            let all = self.property(family, properties::CUR_SIZE_ALL_MEM_TABLES);
            let live = self.live_memtable_bytes(family);
            all.unwrap_or(0).min(live.unwrap_or(u64::MAX))
        });
        sizes.sum()
    }

    /// Returns `None` for a family without segments, and if a reader or a running flush may keep
    /// deleted entries.
    fn live_memtable_bytes(&self, family: &str) -> Option<u64> {
        /// Covers the key of a record or a deletion, and its part of the index.
        const RECORD_BYTES: u64 = 128;
        if !has_segments(family) {
            return None;
        }
        let mut options = scan_options(0);
        options.set_read_tier(ReadTier::Memtable);
        let mut rows = self
            .rocks
            .raw_iterator_cf_opt(&self.rocks.cf_handle(family)?, options);
        // A reader that begins after the iterator keeps no entry that the iterator skips.
        let keepers = [
            properties::NUM_SNAPSHOTS,
            properties::NUM_IMMUTABLE_MEM_TABLE,
        ];
        if keepers.map(|count| self.property(family, count)) != [Some(0); 2] {
            return None;
        }
        let mut bytes =
            RECORD_BYTES * self.property(family, properties::NUM_DELETES_ACTIVE_MEM_TABLE)?;
        rows.seek_to_first();
        while let Some(value) = rows.value() {
            bytes += RECORD_BYTES + value.len() as u64;
            rows.next();
        }
        rows.status().ok().map(|()| bytes)
    }

    /// Returns the size of the raft families' SST files and that of the application's, with
    /// replaced ones that a reader still holds.
    pub(crate) fn table_file_bytes(&self) -> (u64, u64) {
        let size = |family: &String| self.property(family, properties::TOTAL_SST_FILES_SIZE);
        let sum = |is_raft: bool| {
            let families = self.names().iter();
            let families = families.filter(|family| self.has_records(family) == is_raft);
            families.filter_map(size).sum()
        };
        (sum(true), sum(false))
    }

    /// Returns the size of the SST files that RocksDB merges, which are all but those of the
    /// segments.
    pub(super) fn merged_sst_bytes(&self) -> u64 {
        let size = |family: &String| self.property(family, properties::LIVE_SST_FILES_SIZE);
        self.names()
            .iter()
            .filter(|family| !has_segments(family))
            .filter_map(size)
            .sum()
    }

    /// Returns whether RocksDB would have to merge some SST files of a family to move them all to
    /// one level.
    pub(super) fn do_ssts_overlap(&self, family: &str) -> bool {
        let Ok(mut tables) = self.live_ssts() else {
            return true;
        };
        tables.retain(|table| table.column_family_name == family);
        tables.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        !tables.is_sorted_by(|a, b| a.end_key < b.start_key)
    }

    /// Returns whether an SST file of this family is missing.
    pub(super) fn lacks_sst(&self, family: &str) -> bool {
        let is_missing = |table: &LiveFile| matches!(self.path_of(table).try_exists(), Ok(false));
        self.live_ssts()
            .iter()
            .flatten()
            .any(|table| table.column_family_name == family && is_missing(table))
    }

    /// Makes later reads of these SST files return what the device holds. The block cache comes
    /// last, because a read could fill it from an old page.
    pub(super) fn forget_ssts(&self, tables: &[LiveFile]) {
        tables
            .iter()
            .map(|table| self.path_of(table))
            .for_each(forget_file);
        if let Ownership::Owned { resources, .. } = &self.ownership
            && !tables.is_empty()
        {
            resources.block_cache.clear();
        }
    }

    pub(super) fn path_of(&self, table: &LiveFile) -> PathBuf {
        self.path().join(table.name.trim_start_matches('/'))
    }

    /// Returns whether a backup on the same disk keeps an SST file by a hard link.
    pub(super) fn is_linked(&self, table: &LiveFile) -> bool {
        self.path_of(table)
            .metadata()
            .is_ok_and(|file| file.nlink() > 1)
    }

    pub(super) fn live_ssts(&self) -> Result<Vec<LiveFile>> {
        self.rocks.live_files().map_err(self.failed(RocksOp::Read))
    }

    /// Returns the highest key in the SST files of a family.
    pub(crate) fn last_sst_key(&self, family: &str) -> Option<Vec<u8>> {
        let files = self.rocks.live_files().ok()?.into_iter();
        let files = files.filter(|file| file.column_family_name == family);
        files.filter_map(|file| file.end_key).max()
    }
}

/// Returns the options of a scan of `count` records. It reads each block once, and the scrub would
/// not read a cached one from the disk.
pub(super) fn scan_options(count: u64) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.fill_cache(false);
    if count >= LONG_SCAN_RECORDS_MIN {
        options.set_readahead_size(READAHEAD_LEN);
    }
    options
}

#[cfg(test)]
mod tests {
    use crate::config::{SEGMENT_COLUMN_FAMILY, StoreOptions};
    use crate::rocks::db::Db;

    #[test]
    fn flush_is_measured_without_deleted_entries_unless_a_reader_keeps_them() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        let rocks = &db.families.rocks;
        let family = rocks.cf_handle(SEGMENT_COLUMN_FAMILY).unwrap();
        let put = |key| rocks.put_cf(&family, [key; 32], vec![0; 1 << 20]).unwrap();
        put(9);
        rocks.flush_cf(&family).unwrap();
        (0..5).for_each(put);
        let reader = rocks.snapshot();
        rocks.delete_range_cf(&family, [0; 32], [3; 32]).unwrap();
        assert_eq!(db.families.measure_flush() >> 20, 5);
        drop(reader);
        assert_eq!(db.families.measure_flush() >> 20, 2);
    }
}
