//! The open database, and measurements of its column families.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::properties::{self, PropName};
use rocksdb::{AsColumnFamilyRef, DB, LiveFile, ReadOptions, ReadTier};

use super::options::{LEVEL_ZERO_SSTS_MAX, database_error};
use super::plain_sizes::PlainSizes;
use crate::config::{ROCKSDB_MEMTABLE_BYTES, has_segments};
use crate::error::{Error, Reason, Result, RocksOp};
use crate::files::page_cache::evict_from_page_cache;
use crate::memory::BlockCache;

/// The file that RocksDB keeps open and locked while it can write.
pub(crate) const ROCKSDB_LOCK_FILE: &str = "LOCK";

/// The readahead of long scans, which thus need fewer system calls.
const READAHEAD_LEN: usize = 256 << 10;

/// The size of a family's current blob files.
const LIVE_BLOB_FILES_SIZE: &str = "rocksdb.live-blob-file-size";

/// The size of a family's blob files, including obsolete ones that a reader still uses.
const TOTAL_BLOB_FILES_SIZE: &str = "rocksdb.total-blob-file-size";

/// The expected length of a scan, which decides on its readahead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanLength {
    /// The scan gets no extra readahead, which would mostly fetch the records of other groups.
    Short,
    /// The scan reads [`READAHEAD_LEN`] bytes ahead.
    Long,
}

/// The names and settings of the column families in a store's database.
pub(crate) struct Setup {
    /// The families whose options the store has chosen or checked, in the order of their flushes.
    pub names: Vec<String>,
    /// The families that hold raft records, in addition to the raft family.
    pub store_families: &'static [&'static str],
    /// The size at which the memtables are flushed.
    pub memtable_bytes: u64,
    /// The number of SST files in level 0 at which a family of raft records delays writes.
    pub store_level_zero_ssts_max: u64,
    /// The cache of all families, if the store has chosen it.
    pub block_cache: Option<Arc<BlockCache>>,
}

impl Setup {
    /// Describes a database of which the store knows only one family, with RocksDB's defaults.
    pub(in crate::db) fn of_one_family(name: &str) -> Self {
        Setup {
            names: vec![name.to_owned()],
            store_families: &[],
            memtable_bytes: ROCKSDB_MEMTABLE_BYTES as u64,
            store_level_zero_ssts_max: LEVEL_ZERO_SSTS_MAX,
            block_cache: None,
        }
    }
}

/// The open database with its column families. This type measures them, and changes no record.
pub(crate) struct Families {
    pub(in crate::db) rocks: Arc<DB>,
    /// The family of the snapshots, the metadata and the entries outside the segments.
    pub(in crate::db) raft_family: String,
    setup: Setup,
    /// The size of the last write to the active memtables; see [`Families::uncounted_bytes`].
    pub(in crate::db) last_write_bytes: AtomicU64,
    plain_sizes: PlainSizes,
}

/// The state of the SST files and of RocksDB's background work at one moment.
#[derive(Clone, Copy)]
pub(crate) struct SstStats {
    /// The size of all SST files and blob files of [`Families::raft_family`].
    pub bytes: u64,
    /// The highest number of SST files that any family has in level 0, where flushes put them.
    pub level_zero_ssts: u64,
    /// A number that changes with each flush and compaction of the raft family.
    pub version: u64,
    /// Whether any family has a memtable whose flush is pending or running.
    pub is_flushing: bool,
    pub is_compacting: bool,
}

impl Families {
    pub(in crate::db) fn new(rocks: Arc<DB>, raft_family: &str, setup: Setup) -> Arc<Self> {
        Arc::new(Families {
            rocks,
            raft_family: raft_family.to_owned(),
            setup,
            last_write_bytes: AtomicU64::new(0),
            plain_sizes: PlainSizes::default(),
        })
    }

    /// Returns the families whose options the store has chosen or checked.
    pub(in crate::db) fn names(&self) -> &[String] {
        &self.setup.names
    }

    /// Returns whether a family is one of [`names`](Self::names). Any other can have timestamps, or
    /// another order of its keys.
    pub(in crate::db) fn has_known_options(&self, family: &str) -> bool {
        self.names().iter().any(|name| name == family)
    }

    /// Returns whether a family holds the store's raft records, as opposed to rows of the
    /// application.
    pub(in crate::db) fn is_store_family(&self, family: &str) -> bool {
        family == self.raft_family || self.setup.store_families.contains(&family)
    }

    /// Returns the size at which the memtables are flushed.
    pub(in crate::db) fn memtable_bytes_max(&self) -> u64 {
        self.setup.memtable_bytes
    }

    /// Returns the number of SST files in level 0 at which a family delays writes.
    pub(in crate::db) fn level_zero_ssts_max(&self, family: &str) -> u64 {
        if self.is_store_family(family) {
            self.setup.store_level_zero_ssts_max
        } else {
            LEVEL_ZERO_SSTS_MAX
        }
    }

    /// Returns the column families of the application; none in a borrowed database.
    pub(crate) fn of_application(&self) -> impl Iterator<Item = &String> {
        self.names()
            .iter()
            .filter(|family| !self.is_store_family(family))
    }

    /// Returns the directory of the database.
    pub(crate) fn path(&self) -> &Path {
        self.rocks.path()
    }

    /// Returns the name of the column family with the raft records.
    pub(crate) fn raft_family(&self) -> &str {
        &self.raft_family
    }

    /// Returns the handle of a family of raft records. Its type depends on the feature
    /// `multi-threaded-cf` of `rocksdb`.
    pub(in crate::db) fn handle(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let handle = self.rocks.cf_handle(family);
        handle.ok_or_else(|| {
            Error(Reason::InvalidArgument {
                field: "column_family",
                reason: format!("the store needs {family:?}, which is not open in the database"),
            })
        })
    }

    /// Returns a function for `map_err` that converts RocksDB's error in the operation `op`.
    /// Corruption becomes [`Reason::Corruption`].
    pub(in crate::db) fn failed(&self, op: RocksOp) -> impl FnOnce(rocksdb::Error) -> Error {
        database_error(op, self.rocks.path())
    }

    /// Returns a numeric property of a family, or `None` if RocksDB cannot report it.
    pub(in crate::db) fn property(&self, family: &str, name: &PropName) -> Option<u64> {
        let handle = self.rocks.cf_handle(family)?;
        self.rocks.property_int_value_cf(&handle, name).ok()?
    }

    /// Returns the bytes per second to which RocksDB limits all writes, if it does.
    pub(crate) fn delayed_write_rate(&self) -> Option<u64> {
        let rate = self.property(&self.raft_family, properties::ACTUAL_DELAYED_WRITE_RATE);
        rate.filter(|rate| *rate > 0)
    }

    /// Reads the present state of the SST files. A property that RocksDB cannot report counts as 0.
    pub(in crate::db) fn sst_stats(&self) -> SstStats {
        let raft_property = |name: &PropName| self.property(&self.raft_family, name).unwrap_or(0);
        let level_zero_ssts =
            |family: &String| self.property(family, &properties::num_files_at_level(0));
        let is_flushing = |family: &String| {
            let memtables = self.property(family, properties::NUM_IMMUTABLE_MEM_TABLE);
            memtables.is_some_and(|count| count > 0)
        };

        SstStats {
            bytes: self.file_bytes(&self.raft_family),
            level_zero_ssts: self
                .names()
                .iter()
                .filter_map(level_zero_ssts)
                .max()
                .unwrap_or(0),
            version: raft_property(properties::CURRENT_SUPER_VERSION_NUMBER),
            is_flushing: self.names().iter().any(is_flushing),
            is_compacting: raft_property(properties::NUM_RUNNING_COMPACTIONS) > 0,
        }
    }

    /// Returns an upper bound of the bytes that are missing from [`Families::memtable_bytes`].
    ///
    /// Once a write has filled a memtable, RocksDB 11.8 does not count the rest of that write until
    /// the memtable becomes immutable (`MemTable::UpdateFlushState`). Each write of the store
    /// begins at least half a memtable below RocksDB's limit, so that much of it is always counted.
    pub(in crate::db) fn uncounted_bytes(&self) -> u64 {
        let last_write_bytes = self.last_write_bytes.load(Ordering::SeqCst);
        last_write_bytes.saturating_sub(self.memtable_bytes_max() / 2)
    }

    /// Returns the size of a family's current files and memtables.
    pub(crate) fn family_bytes(&self, family: &str) -> u64 {
        let memtable_bytes = self.property(family, properties::CUR_SIZE_ALL_MEM_TABLES);
        memtable_bytes.unwrap_or(0) + self.file_bytes(family)
    }

    /// Returns the size of a family's current SST files and blob files.
    pub(in crate::db) fn file_bytes(&self, family: &str) -> u64 {
        let sst_bytes = self.property(family, properties::LIVE_SST_FILES_SIZE);
        sst_bytes.unwrap_or(0) + self.blob_bytes(family)
    }

    /// Estimates the bytes that the keys from `start` to `end` take in a family's SST files.
    pub(crate) fn range_bytes(&self, family: &str, start: &[u8], end: &[u8]) -> u64 {
        let Some(handle) = self.rocks.cf_handle(family) else {
            return 0;
        };
        let ranges = [rocksdb::Range::new(start, end)];
        let sizes = self.rocks.get_approximate_sizes_cf(&handle, &ranges);
        sizes.iter().sum()
    }

    /// Returns the size of a family's current blob files.
    pub(in crate::db) fn blob_bytes(&self, family: &str) -> u64 {
        self.blob_property(family, LIVE_BLOB_FILES_SIZE)
            .unwrap_or(0)
    }

    /// Returns a property of blob files, for which the crate `rocksdb` has no constants.
    fn blob_property(&self, family: &str, name: &str) -> Option<u64> {
        let handle = self.rocks.cf_handle(family)?;
        self.rocks.property_int_value_cf(&handle, name).ok()?
    }

    /// Returns whether a flush or compaction has failed since the open, or RocksDB cannot tell.
    pub(in crate::db) fn has_background_errors(&self) -> bool {
        self.property(&self.raft_family, properties::BACKGROUND_ERRORS) != Some(0)
    }

    /// Returns RocksDB's estimate of the number of rows in a family.
    pub(crate) fn row_count(&self, family: &str) -> u64 {
        self.property(family, properties::ESTIMATE_NUM_KEYS)
            .unwrap_or(0)
    }

    /// Returns the size of these families' SST files, except for the files that a backup keeps by a
    /// hard link. The deletion of all rows in the families would free this much disk space.
    pub(crate) fn unlinked_sst_bytes(&self, families: &[String]) -> Result<u64> {
        let mut ssts = self.live_ssts()?;
        ssts.retain(|sst| families.contains(&sst.column_family_name) && !self.is_linked(sst));
        Ok(ssts.iter().map(|sst| sst.size as u64).sum())
    }

    /// Returns the size of the keys and values in a family's SST files without their compression.
    pub(in crate::db) fn raw_sst_bytes(&self, family: &str) -> Option<u64> {
        let handle = self.rocks.cf_handle(family)?;
        let text = self
            .rocks
            .property_value_cf(&handle, properties::AGGREGATED_TABLE_PROPERTIES)
            .ok()??;

        // RocksDB's C interface has these sums only as a text of `name=value; ` pairs.
        let sum = |name| {
            text.split("; ")
                .find_map(|pair| pair.strip_prefix(name)?.parse::<u64>().ok())
        };
        Some(sum("raw key size=")? + sum("raw value size=")?)
    }

    /// Returns the size of all memtables, also of those that are being flushed.
    pub(in crate::db) fn memtable_bytes(&self) -> u64 {
        self.names()
            .iter()
            .filter_map(|family| self.property(family, properties::CUR_SIZE_ALL_MEM_TABLES))
            .sum()
    }

    /// Returns an upper bound of the bytes that a flush of all memtables would write. A flush omits
    /// deleted entries, so this scans the memtables to find out how many bytes are still live.
    pub(in crate::db) fn measure_flush(&self) -> u64 {
        let sizes = self.names().iter().map(|family| {
            let total_bytes = self
                .property(family, properties::CUR_SIZE_ALL_MEM_TABLES)
                .unwrap_or(0);
            match self.live_memtable_bytes(family) {
                Some(live_bytes) => live_bytes.min(total_bytes),
                None => total_bytes,
            }
        });
        sizes.sum()
    }

    /// Returns the size that the live entries and the tombstones of a family's memtable would have
    /// in an SST file.
    ///
    /// Returns `None` for a family without segments. Also returns `None` if deleted entries might
    /// be flushed too, because a RocksDB snapshot needs them or their flush has already begun.
    fn live_memtable_bytes(&self, family: &str) -> Option<u64> {
        /// The space of a record or tombstone apart from its value: its key and its index entry.
        const RECORD_BYTES: u64 = 128;

        if !has_segments(family) {
            return None;
        }

        let mut options = scan_options(ScanLength::Short);
        options.set_read_tier(ReadTier::Memtable);
        let mut iterator = self
            .rocks
            .raw_iterator_cf_opt(&self.rocks.cf_handle(family)?, options);

        // Count the snapshots only after creating the iterator. A snapshot that is taken later
        // cannot see, and so cannot preserve, an entry that the iterator skips as deleted.
        let snapshots = self.property(family, properties::NUM_SNAPSHOTS);
        let immutable_memtables = self.property(family, properties::NUM_IMMUTABLE_MEM_TABLE);
        if snapshots != Some(0) || immutable_memtables != Some(0) {
            return None;
        }

        let tombstones = self.property(family, properties::NUM_DELETES_ACTIVE_MEM_TABLE)?;
        let mut bytes = RECORD_BYTES * tombstones;
        iterator.seek_to_first();
        while let Some(value) = iterator.value() {
            bytes += RECORD_BYTES + value.len() as u64;
            iterator.next();
        }

        iterator.status().ok()?;
        Some(bytes)
    }

    /// Returns the total size of the files of the store's families, including obsolete files that a
    /// reader still uses.
    pub(crate) fn store_bytes(&self) -> u64 {
        self.store_sst_bytes() + self.store_blob_bytes()
    }

    /// Returns the total size of the SST files of the store's families, including obsolete files
    /// that a reader still uses.
    pub(in crate::db) fn store_sst_bytes(&self) -> u64 {
        self.names()
            .iter()
            .filter(|family| self.is_store_family(family))
            .filter_map(|family| self.property(family, properties::TOTAL_SST_FILES_SIZE))
            .sum()
    }

    /// Returns the total size of the blob files of the raft family, including obsolete files that a
    /// reader still uses.
    pub(in crate::db) fn store_blob_bytes(&self) -> u64 {
        self.blob_property(&self.raft_family, TOTAL_BLOB_FILES_SIZE)
            .unwrap_or(0)
    }

    /// Returns the total size of the SST files of the application's families, including obsolete
    /// files that a reader still uses.
    pub(crate) fn application_sst_bytes(&self) -> u64 {
        self.of_application()
            .filter_map(|family| self.property(family, properties::TOTAL_SST_FILES_SIZE))
            .sum()
    }

    /// Returns the total size of the SST files in the families without segments. RocksDB's
    /// compactions merge these files, whereas they normally only move a segment to another level.
    pub(in crate::db) fn merged_sst_bytes(&self) -> u64 {
        let size = |family: &String| self.property(family, properties::LIVE_SST_FILES_SIZE);
        self.names()
            .iter()
            .filter(|family| !has_segments(family))
            .filter_map(size)
            .sum()
    }

    /// Returns whether the key ranges of a family's SST files overlap, or cannot be listed. RocksDB
    /// has to merge overlapping files to bring them into one level; for other files, a trivial move
    /// without a copy is enough.
    pub(in crate::db) fn do_ssts_overlap(&self, family: &str) -> bool {
        let Ok(mut ssts) = self.live_ssts() else {
            return true;
        };

        ssts.retain(|sst| sst.column_family_name == family);
        ssts.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        let are_disjoint = ssts.is_sorted_by(|a, b| a.end_key < b.start_key);
        !are_disjoint
    }

    /// Returns whether RocksDB lists an SST file of this family that does not exist on the disk. An
    /// error of the listing or of the file system does not count as a missing file.
    pub(in crate::db) fn lacks_sst(&self, family: &str) -> bool {
        let is_missing = |sst: &LiveFile| matches!(self.path_of(sst).try_exists(), Ok(false));
        self.live_ssts()
            .iter()
            .flatten()
            .any(|sst| sst.column_family_name == family && is_missing(sst))
    }

    /// Evicts these SST files from the page cache and clears the block cache, so that later reads
    /// come from the device. In the opposite order, a concurrent read could refill the block cache
    /// from the page cache.
    pub(in crate::db) fn evict_from_caches(&self, ssts: &[LiveFile]) {
        for sst in ssts {
            evict_from_page_cache(self.path_of(sst));
        }

        if let Some(block_cache) = &self.setup.block_cache
            && !ssts.is_empty()
        {
            block_cache.clear();
        }
    }

    /// Returns the path of an SST file. RocksDB reports its name with a leading slash.
    pub(in crate::db) fn path_of(&self, sst: &LiveFile) -> PathBuf {
        self.path().join(sst.name.trim_start_matches('/'))
    }

    /// Returns whether a backup on the same disk keeps an SST file by a hard link.
    pub(in crate::db) fn is_linked(&self, sst: &LiveFile) -> bool {
        self.path_of(sst)
            .metadata()
            .is_ok_and(|file| file.nlink() > 1)
    }

    /// Returns the SST files of all families that are part of the database now.
    pub(in crate::db) fn live_ssts(&self) -> Result<Vec<LiveFile>> {
        self.rocks.live_files().map_err(self.failed(RocksOp::Read))
    }

    /// Lists the SST files like [`live_ssts`](Self::live_ssts), but those of entries with their
    /// [plain sizes](super::plain_sizes).
    pub(in crate::db) fn plain_ssts(&self) -> Result<Vec<LiveFile>> {
        let mut files = self.live_ssts()?;
        self.plain_sizes
            .apply(&mut files, |file| self.path_of(file));
        Ok(files)
    }

    /// Returns the highest key in the SST files of a family, or `None` if the family has no such
    /// file or RocksDB cannot list the files.
    pub(crate) fn last_sst_key(&self, family: &str) -> Option<Vec<u8>> {
        let files = self.rocks.live_files().ok()?.into_iter();
        let files = files.filter(|file| file.column_family_name == family);
        files.filter_map(|file| file.end_key).max()
    }
}

/// Returns the number of the first WAL that recovery reads.
pub(crate) fn min_wal_number(rocks: &DB) -> Result<u64> {
    let property = properties::MIN_LOG_NUMBER_TO_KEEP;
    let number = rocks.property_int_value(property);
    Ok(number.map_err(Error::rocks(RocksOp::Read))?.unwrap_or(0))
}

/// Returns the options for a scan.
///
/// A scan does not fill the block cache: it needs each block only once, and a cached block would
/// keep the scrub from verifying the copy on the disk.
pub(crate) fn scan_options(length: ScanLength) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.fill_cache(false);
    if length == ScanLength::Long {
        options.set_readahead_size(READAHEAD_LEN);
    }
    options
}

#[cfg(test)]
mod tests {
    use crate::config::{SEGMENT_COLUMN_FAMILY, StoreOptions};
    use crate::db::open::apply::open_or_create;

    #[test]
    fn flush_is_measured_without_deleted_entries_unless_a_reader_keeps_them() {
        let dir = tempfile::tempdir().unwrap();
        let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
        let rocks = db.rocks();
        let family = rocks.cf_handle(SEGMENT_COLUMN_FAMILY).unwrap();
        let put_one_mib = |key| rocks.put_cf(&family, [key; 32], vec![0; 1 << 20]).unwrap();

        // A record that is already flushed must not count.
        put_one_mib(9);
        rocks.flush_cf(&family).unwrap();

        // Write 5 MiB, and delete 3 MiB that a reader can still see.
        (0..5).for_each(put_one_mib);
        let reader = rocks.snapshot();
        rocks.delete_range_cf(&family, [0; 32], [3; 32]).unwrap();
        let flush_mib = || db.subsystems().families.measure_flush() >> 20;
        assert_eq!(flush_mib(), 5);

        // Without the reader, a flush would write only the keys 3 and 4.
        drop(reader);
        assert_eq!(flush_mib(), 2);
    }
}
