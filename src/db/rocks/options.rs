//! Options of a store's own database, and opening it with them.

use std::path::Path;

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, DB, DBCompressionType, DBRecoveryMode, MemtableFactory,
    SliceTransform,
};

use super::resources::{Resources, next_open_files, prepare_open};
use super::text_options;
use crate::config::{
    GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY, STATE_COLUMN_FAMILY,
    StoreOptions, has_segments,
};
use crate::error::{CorruptionKind, Error, Reason, Result, RocksOp};
use crate::format::keys;
use crate::memory::BlockCache;

/// Reads cover many entries, so blocks larger than RocksDB's default of 4 KiB need fewer lookups.
pub(crate) const BLOCK_LEN: usize = 16 << 10;

/// Memtables allocate blocks of this size. With RocksDB's default of 1 MiB, glibc returned a third
/// of each flushed memtable to the kernel, and the next one paid a page fault for each of these
/// pages.
const ARENA_BLOCK_LEN_MAX: usize = 64 << 10;

/// An index stores every 16th key in full, and the others without the prefix that they share with
/// the previous key. By default it stores all in full: 104 MiB for 400 MiB of rows with long paths.
const INDEX_RESTART_INTERVAL: i32 = 16;

/// The size of the partitions of an application's index. The top level of the index stays outside
/// the block cache, and has a key for each partition. With RocksDB's default of 4 KiB, keys of
/// 1 KiB would leave a quarter of the index there.
const INDEX_PARTITION_LEN: usize = 16 << 10;

/// The bits per key in the Bloom filter of an SST file, for about 1 % of false positives.
const FILTER_BITS: f64 = 10.0;

/// The size of a memtable's Bloom filter, as a fraction of the memtable.
const MEMTABLE_FILTER_RATIO: f64 = 0.01;

/// SST files reach the disk in parts of this size. Otherwise a sync of the WAL could have to wait
/// until the disk has written a whole SST file.
///
/// Each part waits for the previous one, so the size must let the disk's bandwidth limit a flush,
/// and not its latency. A network volume of 125 MiB/s needs 8 ms for the bytes of a part, and 1 to
/// 4 ms for a request.
const SST_PART_LEN: u64 = 1 << 20;

/// A negative level is LZ4's acceleration. With the default of 1, blocks that do not shrink took a
/// tenth of a store's CPU time. This level halves that, and text takes a twentieth more space.
const SEGMENT_LZ4_LEVEL: i32 = -8;

/// The number of WALs to recycle: the one in use, and one for a memtable that awaits its flush.
const RECYCLED_WALS_MAX: usize = 2;

/// The number of SST files in level 0 at which RocksDB delays writes by default.
pub(crate) const LEVEL_ZERO_SSTS_MAX: u64 = 20;

/// Replaces [`LEVEL_ZERO_SSTS_MAX`] in the raft families. It is high so that their SST files do not
/// delay writes while RocksDB is busy with the application's compactions.
pub(crate) const LEVEL_ZERO_RAFT_SSTS_MAX: u64 = 1000;

/// Returns the options of a read-only open of a database whose WALs are in `wal_dir`.
pub(crate) fn reading_options(options: &StoreOptions, wal_dir: &Path) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_wal_dir(wal_dir);
    rocks
}

/// Returns the options of a writable open.
///
/// Every such open needs these, however brief it is. RocksDB's defaults would allocate more than a
/// whole memtable for each WAL, which is over 1 GiB in [`open_briefly`].
pub(crate) fn writable_options(options: &StoreOptions, wal_dir: &Path) -> Result<rocksdb::Options> {
    let mut rocks = with_common_settings(text_options::writable_defaults()?, options);
    rocks.set_wal_dir(wal_dir);
    Ok(rocks)
}

/// Returns the options that databases and column families share.
pub(crate) fn rocks_options(options: &StoreOptions) -> rocksdb::Options {
    with_common_settings(rocksdb::Options::default(), options)
}

/// Limits the file descriptors, threads and reads with which RocksDB opens SST files. Stores use
/// these settings, and so do the tools that read another program's database.
pub(crate) fn set_file_opening(rocks: &mut rocksdb::Options, options: &StoreOptions) {
    rocks.set_max_open_files(next_open_files(options));
    // Use two shards for the cache of open files instead of 64. Each shard rounds its part of the
    // limit up, so many shards would exceed the limit.
    rocks.set_table_cache_num_shard_bits(1);

    // Start no threads to open the files, and open none only for its statistics.
    rocks.set_max_file_opening_threads(1);
    rocks.set_skip_stats_update_on_db_open(true);
}

/// Adds the settings that the database and all column families share to `rocks`.
fn with_common_settings(mut rocks: rocksdb::Options, options: &StoreOptions) -> rocksdb::Options {
    rocks.create_if_missing(true);
    rocks.create_missing_column_families(true);

    set_file_opening(&mut rocks, options);

    // Let the kernel read ahead in SST files. It recognises a sequence even if each part is read by
    // a new iterator, as in the catch-up of a follower.
    rocks.set_advise_random_on_open(false);

    // RocksDB starts a new WAL without syncing the old one. Set its limits so high that
    // `Wal::switch_wal`, which does sync, comes first.
    rocks.set_write_buffer_size(options.memtable_capacity().saturating_mul(3) / 2);
    rocks.set_arena_block_size(ARENA_BLOCK_LEN_MAX.min(options.memtable_capacity() / 8));
    rocks.set_max_total_wal_size(u64::MAX);

    // Let lagging compactions delay writes but never stop them, because on a full disk the stop
    // would last forever. `Wal::would_flush_wait` relies on the same limit of SST files.
    rocks.set_level_zero_slowdown_writes_trigger(LEVEL_ZERO_SSTS_MAX as i32);
    rocks.set_level_zero_stop_writes_trigger(i32::MAX);
    rocks.set_soft_pending_compaction_bytes_limit(0);
    rocks.set_hard_pending_compaction_bytes_limit(0);

    // The unsorted memtable of the states needs concurrent writes to be off. The store has only one
    // writer at a time anyway.
    rocks.set_allow_concurrent_memtable_write(false);

    // The families of entries and of rows turn compression on for themselves.
    rocks.set_compression_type(DBCompressionType::None);

    // Recycling requires the mode `PointInTime`, which silently drops all records after corruption.
    // The checks of the open detect that loss (docs/store/integrity.md).
    if options.recycle_wal {
        rocks.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        rocks.set_recycle_log_file_num(RECYCLED_WALS_MAX);
    } else {
        rocks.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        rocks.set_recycle_log_file_num(0);
    }

    rocks.set_track_and_verify_wals_in_manifest(true);
    rocks.set_write_dbid_to_manifest(true);
    rocks.set_paranoid_checks(true);

    // A small preallocation for the MANIFEST shortens the open of a small store.
    rocks.set_manifest_preallocation_size(64 << 10);

    // Limit the MANIFEST, which grows with each flush, by default up to 1 GiB. RocksDB 11 raises
    // the limit by itself to six times the size of the MANIFEST's live contents.
    rocks.set_max_manifest_file_size((options.memtable_capacity() / 16).max(16 << 10));

    // Bounds RocksDB's info log and keeps periodic statistics out of it.
    rocks.set_keep_log_file_num(4);
    rocks.set_max_log_file_size((options.memtable_capacity() / 4).clamp(512 << 10, 4 << 20));
    rocks.set_stats_dump_period_sec(0);
    rocks.set_stats_persist_period_sec(0);

    // Compactions are off by default, because checks and repairs may open corrupt SST files. They
    // are switched on per family: by `open`, or later by `SstHealth::set_compactions` and
    // `fifo::delete_oldest`.
    rocks.set_disable_auto_compactions(true);
    rocks
}

/// Returns the options of a family's SST files.
fn sst_options(family: &str, cache: &BlockCache) -> BlockBasedOptions {
    let mut sst = BlockBasedOptions::default();
    sst.set_block_cache(cache.rocks());
    sst.set_index_block_restart_interval(INDEX_RESTART_INTERVAL);

    let has_filter_per_block = false;
    match family {
        RAFT_COLUMN_FAMILY => {
            sst.set_block_size(BLOCK_LEN);
            sst.set_bloom_filter(FILTER_BITS, has_filter_per_block);
            // The filter holds only the key prefixes that `record_options` defines.
            sst.set_whole_key_filtering(false);
        }
        STATE_COLUMN_FAMILY | GROUP_ZERO_COLUMN_FAMILY | SEGMENT_COLUMN_FAMILY => {
            sst.set_block_size(BLOCK_LEN)
        }
        // The application's families keep the small default blocks, because each lookup of a key
        // reads a whole block.
        _ => {
            sst.set_bloom_filter(FILTER_BITS, has_filter_per_block);
            partition_index(&mut sst);
        }
    }
    sst
}

/// Splits the index of each new SST file into partitions, which RocksDB keeps in the block cache.
/// The cache then bounds the indexes, whatever keys the application has.
///
/// Three related settings stay off:
/// - Partitioned filters slowed lookups by 18 %, and a corrupt one makes its file unreadable.
/// - `cache_index_and_filter_blocks` would cache whole filters, and the whole indexes of older
///   files. If such a block exceeds a shard of the cache, each lookup reads it again.
/// - The store's own families have no partitions. Their indexes are small, and their long reads
///   bypass the cache, so each of these would have to read a partition too.
fn partition_index(sst: &mut BlockBasedOptions) {
    sst.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    sst.set_metadata_block_size(INDEX_PARTITION_LEN);
}

/// Returns the options of an application's family. Applications mostly look up single keys, which
/// often do not exist yet. Bloom filters answer those lookups without a search.
fn application_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_memtable_whole_key_filtering(true);

    // Rows stay for long, and each compaction writes them again.
    rocks.set_compression_type(DBCompressionType::Lz4);

    // With a memory budget, a memtable is flushed long before it has its configured size, so scale
    // its filter down accordingly.
    let budget = match &options.memory {
        Some(memory) => memory.memtable_bytes(),
        None => u64::MAX,
    };
    let used_part = (budget as f64 / options.memtable_capacity() as f64).min(1.0);
    rocks.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO * used_part);
    rocks
}

/// Returns whether the SST files of entries get compressed blocks.
pub(crate) fn compresses_blocks(options: &StoreOptions) -> bool {
    options.compress_bytes_min.is_some()
}

/// Returns the options of a family of segments. RocksDB moves each new SST file to the last level
/// without a copy, and leaves it there.
fn segment_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);

    // Small entries hardly shrink one by one, but a block of them does. The flush does that work.
    if compresses_blocks(options) {
        rocks.set_compression_type(DBCompressionType::Lz4);
        let [window_bits, strategy, dictionary_len] = [-14, 0, 0];
        rocks.set_compression_options(window_bits, SEGMENT_LZ4_LEVEL, strategy, dictionary_len);
    }

    // Let each file leave level 0 at once, because RocksDB cannot drop a file from that level.
    rocks.set_level_zero_file_num_compaction_trigger(1);
    rocks.set_level_zero_slowdown_writes_trigger(LEVEL_ZERO_RAFT_SSTS_MAX as i32);
    // No level ever reaches this size, so its size never causes a compaction.
    rocks.set_max_bytes_for_level_base(1 << 50);

    // Keep merged SST files as small as a segment, because the disk space that the store has to
    // keep free grows with its largest SST file.
    rocks.set_target_file_size_base(options.memtable_capacity().max(1 << 20) as u64);

    // Make the memtable so large that RocksDB does not flush it before the store does. An early
    // flush would split a segment into SST files that overlap.
    rocks.set_write_buffer_size(options.memtable_capacity().saturating_mul(5) / 2);
    rocks
}

/// Returns the options of the family with the snapshot and metadata records. Its prefix filters
/// avoid disk reads for groups that have no such records.
fn record_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    let prefixes = SliceTransform::create(keys::FILTER_PREFIX_NAME, keys::filter_prefix, None);
    rocks.set_prefix_extractor(prefixes);
    rocks.set_level_zero_slowdown_writes_trigger(LEVEL_ZERO_RAFT_SSTS_MAX as i32);
    rocks
}

/// Returns the options of the states. They are read from a copy in memory, so their memtable need
/// not be sorted.
fn state_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_level_zero_slowdown_writes_trigger(LEVEL_ZERO_RAFT_SSTS_MAX as i32);
    rocks.set_memtable_factory(MemtableFactory::Vector);
    rocks
}

/// Whether RocksDB starts compactions by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AutoCompactions {
    On,
    Off,
}

/// Opens the database at `path` for writing. Also returns its share of the process's threads and
/// file descriptors, which the caller must keep until the database is closed.
pub(crate) fn open<'a>(
    path: &Path,
    rocks_options: &rocksdb::Options,
    options: &StoreOptions,
    families: impl IntoIterator<Item = &'a String>,
    compactions: AutoCompactions,
) -> Result<(DB, Resources)> {
    let mut rocks_options = rocks_options.clone();

    rocks_options.set_writable_file_max_buffer_size(SST_PART_LEN);
    // Start a transfer to the disk after half a part. RocksDB writes its buffer shortly before the
    // buffer is full, so a threshold of a whole part would be reached only by every second write.
    rocks_options.set_bytes_per_sync(SST_PART_LEN / 2);

    let resources = Resources::claim(options, &mut rocks_options)?;
    let mut families = family_options(options, &resources.block_cache, families);
    for (_, family) in &mut families {
        family.set_disable_auto_compactions(compactions == AutoCompactions::Off);
    }

    let rocks = DB::open_cf_with_opts(&rocks_options, path, families)
        .map_err(database_error(RocksOp::Open, path))?;
    Ok((rocks, resources))
}

/// Opens the database at `path` briefly, for example to convert its WALs to SST files. Compactions
/// stay off, because they would delay the close.
pub(crate) fn open_briefly<'a>(
    path: &Path,
    rocks_options: &rocksdb::Options,
    options: &StoreOptions,
    families: impl IntoIterator<Item = &'a String>,
) -> Result<DB> {
    let mut families = family_options(options, &options.block_cache(), families);

    // Use very large memtables, since the WALs may have been written with a larger memtable size. A
    // flush during the replay would split a segment into SST files that overlap.
    for (_, family) in families.iter_mut().filter(|(name, _)| has_segments(name)) {
        family.set_write_buffer_size(options.memtable_capacity().saturating_mul(3).max(1 << 30));
    }

    prepare_open()?;
    DB::open_cf_with_opts(rocks_options, path, families)
        .map_err(database_error(RocksOp::Open, path))
}

/// Opens the database at `path` for reading.
pub(crate) fn open_read_only(
    path: &Path,
    rocks_options: &rocksdb::Options,
    options: &StoreOptions,
    families: &[String],
) -> Result<DB> {
    let families = family_options(options, &options.block_cache(), families);
    let fails_if_wal_exists = false;
    prepare_open()?;
    DB::open_cf_with_opts_for_read_only(rocks_options, path, families, fails_if_wal_exists)
        .map_err(database_error(RocksOp::Open, path))
}

/// Returns a function for `map_err` that converts an error of the database at `path`. Corruption
/// becomes [`Reason::Corruption`].
pub(crate) fn database_error(op: RocksOp, path: &Path) -> impl FnOnce(rocksdb::Error) -> Error {
    move |source| {
        if source.kind() != rocksdb::ErrorKind::Corruption {
            return Error(Reason::Rocks { op, source });
        }

        let key = path.display().to_string();
        let found = source.to_string();
        Error::corruption(CorruptionKind::Database, key, "valid files", found)
    }
}

/// Returns the name and the options of each family. The raft family is always included, and first.
///
/// The application's families get no insertion hints, because RocksDB keeps a hint in memory for
/// each key prefix. An application that needs other options opens the database itself, and calls
/// [`open_with_db`](crate::RaftStore::open_with_db).
fn family_options<'a>(
    options: &StoreOptions,
    cache: &BlockCache,
    families: impl IntoIterator<Item = &'a String>,
) -> Vec<(&'a str, rocksdb::Options)> {
    let other_names = families
        .into_iter()
        .map(String::as_str)
        .filter(|name| *name != RAFT_COLUMN_FAMILY);

    std::iter::once(RAFT_COLUMN_FAMILY)
        .chain(other_names)
        .map(|name| (name, options_of_family(name, options, cache)))
        .collect()
}

/// Returns the complete options of one family.
fn options_of_family(name: &str, options: &StoreOptions, cache: &BlockCache) -> rocksdb::Options {
    let mut rocks = match name {
        RAFT_COLUMN_FAMILY => record_options(options),
        STATE_COLUMN_FAMILY => state_options(options),
        GROUP_ZERO_COLUMN_FAMILY | SEGMENT_COLUMN_FAMILY => segment_options(options),
        _ => application_options(options),
    };
    rocks.set_block_based_table_factory(&sst_options(name, cache));
    // These settings only save work, so the family opens without them if RocksDB refuses them.
    rocks = text_options::without_readahead(&mut rocks).unwrap_or(rocks);
    if !has_segments(name) {
        return rocks;
    }

    // A new entry belongs next to the previous key with the same prefix. An insertion hint lets the
    // memtable start its search there.
    let hint_prefix_len = match name {
        SEGMENT_COLUMN_FAMILY => Some(keys::SEGMENT_PREFIX_LEN),
        _ => None,
    };
    text_options::for_segments(&mut rocks, hint_prefix_len).unwrap_or(rocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocksdb_accepts_insert_hint() {
        let prefix_len = 8;
        let hinted = text_options::for_segments(&mut rocksdb::Options::default(), Some(prefix_len));
        assert!(hinted.is_some());
    }

    /// In a family of the application, a Bloom filter answers the lookup of an absent key: first
    /// the filter of the memtable, and after a flush that of the SST file.
    ///
    /// Without filters, a server with a million keys answered 27,000 instead of 400,000 lookups of
    /// absent keys per second.
    #[test]
    fn filters_answer_lookups_of_absent_keys() {
        use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let rocks = rocks_options(&options);
        let db = open_briefly(dir.path(), &rocks, &options, [&"rows".to_owned()]).unwrap();
        let family = db.cf_handle("rows").unwrap();

        // The absent key "b" lies between these two, so the key range alone cannot rule it out.
        db.put_cf(&family, b"a", b"1").unwrap();
        db.put_cf(&family, b"c", b"3").unwrap();

        set_perf_stats(PerfStatsLevel::EnableCount);
        let measure_lookup = |metric| {
            let mut context = PerfContext::default();
            context.reset();
            assert_eq!(db.get_cf(&family, b"b").unwrap(), None);
            context.metric(metric)
        };

        assert_eq!(measure_lookup(PerfMetric::BloomMemtableMissCount), 1);

        db.flush_cf(&family).unwrap();
        assert_eq!(measure_lookup(PerfMetric::BloomSstMissCount), 1);
    }
}
