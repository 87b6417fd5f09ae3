//! Options of a store's own database, and opening it with them.

use std::path::Path;

use rocksdb::{
    BlockBasedOptions, DB, DBCompressionType, DBRecoveryMode, MemtableFactory, SliceTransform,
};

use crate::config::{
    FsyncPolicy, GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY,
    STATE_COLUMN_FAMILY, StoreOptions, has_segments,
};
use crate::error::{CorruptionKind, Error, Reason, Result, RocksOp};
use crate::format::keys;
use crate::memory::{BlockCache, MemoryBudget};
use crate::rocks::compatibility;
use crate::rocks::resources::{Resources, next_open_files};

/// Reads cover many entries, so blocks larger than RocksDB's default of 4 KiB need fewer lookups.
pub(super) const BLOCK_LEN: usize = 16 << 10;

/// Memtables allocate blocks of this size. With RocksDB's default of 1 MiB, glibc returned a third
/// of each flushed memtable to the kernel, and the next one paid a page fault for each of these
/// pages.
const ARENA_BLOCK_LEN_MAX: usize = 64 << 10;

/// Bits per key in the filter of a file: one of a hundred lookups of an absent key reads the file.
const FILTER_BITS: f64 = 10.0;

/// The part of a memtable that its filter takes.
const MEMTABLE_FILTER_RATIO: f64 = 0.01;

/// SST files reach the disk in parts of this size. Otherwise a sync of the WAL waits behind that of
/// a whole SST file.
const SST_PART_LEN: u64 = 128 << 10;

/// The same if appends wait for their syncs. Still smaller parts would shorten these further, but
/// each part waits for the previous one, so they would limit the rate of a flush.
const SMALL_SST_PART_LEN: u64 = 32 << 10;

/// The WAL in use, and one for a memtable that waits for its flush.
const RECYCLED_WALS_MAX: usize = 2;

/// The number of SST files in level 0 at which RocksDB delays writes by default.
pub(super) const NEW_SSTS_MAX: u64 = 20;

/// The same for the store's families. Their SST files must not delay writes while RocksDB is busy
/// with the application's compactions.
pub(super) const NEW_RAFT_SSTS_MAX: u64 = 1000;

/// Returns the options of a database whose WALs are in `logs`.
pub(super) fn database_options(options: &StoreOptions, logs: &Path) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_wal_dir(logs);
    rocks
}

/// Returns the options of a writable open. `dir` is the store's directory.
pub(super) fn writable_options(
    options: &StoreOptions,
    dir: &Path,
    logs: &Path,
) -> Result<rocksdb::Options> {
    let mut rocks = configured(compatibility::writable_defaults(dir)?, options);
    rocks.set_wal_dir(logs);
    Ok(rocks)
}

/// Returns the options that databases and column families share.
pub(super) fn rocks_options(options: &StoreOptions) -> rocksdb::Options {
    configured(rocksdb::Options::default(), options)
}

fn configured(mut rocks: rocksdb::Options, options: &StoreOptions) -> rocksdb::Options {
    rocks.create_if_missing(true);
    rocks.create_missing_column_families(true);
    rocks.set_max_open_files(next_open_files(options));
    // Each shard rounds its part of the open files up, and the default has 64 shards.
    rocks.set_table_cache_num_shard_bits(1);
    // RocksDB would switch WALs that have unsynced writes; `switch_wal` does it earlier.
    rocks.set_write_buffer_size(options.memtable_capacity().saturating_mul(3) / 2);
    rocks.set_arena_block_size(ARENA_BLOCK_LEN_MAX.min(options.memtable_capacity() / 8));
    rocks.set_max_total_wal_size(u64::MAX);
    // Compactions that lag delay writes, but never stop them: on a full disk that would not end.
    // `would_flush_wait` has to know the limit.
    rocks.set_level_zero_slowdown_writes_trigger(NEW_SSTS_MAX as i32);
    rocks.set_level_zero_stop_writes_trigger(i32::MAX);
    rocks.set_soft_pending_compaction_bytes_limit(0);
    rocks.set_hard_pending_compaction_bytes_limit(0);
    // The store has one writer at a time, and the memtable of the states needs this.
    rocks.set_allow_concurrent_memtable_write(false);
    // Most entries are compacted away before they reach a lower level.
    rocks.set_compression_type(DBCompressionType::None);
    // docs/internals/integrity.md compares the recovery modes.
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
    // Halves the time to open a small store: no threads for its few files, and little preallocation
    // for its MANIFEST.
    rocks.set_max_file_opening_threads(1);
    rocks.set_manifest_preallocation_size(64 << 10);
    // Each flush adds to the MANIFEST, by default up to 1 GiB. RocksDB 11 raises this limit to six
    // times the size of the live state.
    rocks.set_max_manifest_file_size((options.memtable_capacity() / 16).max(16 << 10));
    // Bounds RocksDB's info log and keeps periodic statistics out of it.
    rocks.set_keep_log_file_num(4);
    rocks.set_max_log_file_size((options.memtable_capacity() / 4).clamp(512 << 10, 4 << 20));
    rocks.set_stats_dump_period_sec(0);
    rocks.set_stats_persist_period_sec(0);
    rocks.set_skip_stats_update_on_db_open(true);
    // Only `open` switches them on.
    rocks.set_disable_auto_compactions(true);
    rocks
}

/// Returns the options of a family's SST files.
fn table_options(family: &str, cache: &BlockCache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache.rocks());
    match family {
        RAFT_COLUMN_FAMILY => {
            table.set_block_size(BLOCK_LEN);
            table.set_bloom_filter(FILTER_BITS, false);
            table.set_whole_key_filtering(false);
        }
        STATE_COLUMN_FAMILY | GROUP_ZERO_COLUMN_FAMILY | SEGMENT_COLUMN_FAMILY => {
            table.set_block_size(BLOCK_LEN)
        }
        // Blocks of the default size: a lookup of the application reads a whole one.
        _ => table.set_bloom_filter(FILTER_BITS, false),
    }
    table
}

/// Returns the options of an application's family. It is read by key, mostly, and often for keys
/// that are new: filters answer that without a search in the memtables and the files.
fn application_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_memtable_whole_key_filtering(true);
    // With a budget, a memtable is flushed long before it has its configured size.
    let budget = options
        .memory
        .as_ref()
        .map_or(u64::MAX, MemoryBudget::memtable_bytes);
    let used_part = (budget as f64 / options.memtable_capacity() as f64).min(1.0);
    rocks.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO * used_part);
    rocks
}

/// Returns the options of a family of segments. RocksDB moves each new SST file to the last level
/// without a copy, and leaves it there.
fn segment_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_level_zero_file_num_compaction_trigger(1);
    rocks.set_level_zero_slowdown_writes_trigger(NEW_RAFT_SSTS_MAX as i32);
    rocks.set_max_bytes_for_level_base(1 << 50);
    // The margin of free disk space follows the largest SST file, so merges must not let one grow.
    rocks.set_target_file_size_base(options.memtable_capacity().max(1 << 20) as u64);
    // A flush within a segment would make its SST files overlap.
    rocks.set_write_buffer_size(options.memtable_capacity().saturating_mul(5) / 2);
    rocks
}

/// Returns the options of the snapshots and the metadata. Filters spare the reads for groups that
/// have none.
fn record_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    let prefixes = SliceTransform::create(keys::FILTER_PREFIX_NAME, keys::filter_prefix, None);
    rocks.set_prefix_extractor(prefixes);
    rocks.set_level_zero_slowdown_writes_trigger(NEW_RAFT_SSTS_MAX as i32);
    rocks
}

/// Returns the options of the states. They are read from a copy in memory, so their memtable need
/// not be sorted.
fn state_options(options: &StoreOptions) -> rocksdb::Options {
    let mut rocks = rocks_options(options);
    rocks.set_level_zero_slowdown_writes_trigger(NEW_RAFT_SSTS_MAX as i32);
    rocks.set_memtable_factory(MemtableFactory::Vector);
    rocks
}

/// Whether RocksDB starts compactions by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AutoCompactions {
    On,
    Off,
}

/// Opens the database at `path` for writing.
pub(super) fn open<'a>(
    path: &Path,
    rocks_options: &rocksdb::Options,
    options: &StoreOptions,
    families: impl IntoIterator<Item = &'a String>,
    compactions: AutoCompactions,
) -> Result<(DB, Resources)> {
    let mut rocks_options = rocks_options.clone();
    let part_len = match options.fsync {
        FsyncPolicy::Always => SMALL_SST_PART_LEN,
        _ => SST_PART_LEN,
    };
    rocks_options.set_writable_file_max_buffer_size(part_len);
    // RocksDB writes its buffer shortly before that is full. With the whole size as the threshold,
    // only every second write would start the transfer to the disk.
    rocks_options.set_bytes_per_sync(part_len / 2);
    let resources = Resources::claim(options, &mut rocks_options);
    let mut families = family_options(options, &resources.block_cache, families);
    for (_, family) in &mut families {
        family.set_disable_auto_compactions(compactions == AutoCompactions::Off);
    }
    let rocks = DB::open_cf_with_opts(&rocks_options, path, families);
    Ok((
        rocks.map_err(database_error(RocksOp::Open, path))?,
        resources,
    ))
}

/// Opens the database at `path` for a moment, as to convert its WALs to SST files. A compaction
/// would delay the close.
pub(super) fn recover<'a>(
    path: &Path,
    rocks_options: &rocksdb::Options,
    options: &StoreOptions,
    families: impl IntoIterator<Item = &'a String>,
) -> Result<DB> {
    let mut families = family_options(options, &options.block_cache(), families);
    // The WALs may be those of larger memtables, and a flush within a segment would make its SST
    // files overlap.
    for (_, family) in families.iter_mut().filter(|(name, _)| has_segments(name)) {
        family.set_write_buffer_size(options.memtable_capacity().saturating_mul(3).max(1 << 30));
    }
    DB::open_cf_with_opts(rocks_options, path, families)
        .map_err(database_error(RocksOp::Open, path))
}

/// Opens the database at `path` for reading.
pub(super) fn open_read_only(
    path: &Path,
    rocks_options: &rocksdb::Options,
    options: &StoreOptions,
    families: &[String],
) -> Result<DB> {
    let families = family_options(options, &options.block_cache(), families);
    DB::open_cf_with_opts_for_read_only(rocks_options, path, families, false)
        .map_err(database_error(RocksOp::Open, path))
}

/// Converts an error of the database at `path`; corruption becomes [`Reason::Corruption`].
pub(super) fn database_error(op: RocksOp, path: &Path) -> impl FnOnce(rocksdb::Error) -> Error {
    move |source| {
        if source.kind() != rocksdb::ErrorKind::Corruption {
            return Error(Reason::Rocks { op, source });
        }
        let (key, found) = (path.display().to_string(), source.to_string());
        Error::corruption(CorruptionKind::Database, key, "valid files", found)
    }
}

/// The application's families have no insertion hints: RocksDB keeps one in memory for each prefix.
/// An application that needs others opens the database itself, with
/// [`open_with_db`](crate::RaftStore::open_with_db).
fn family_options<'a>(
    options: &StoreOptions,
    cache: &BlockCache,
    families: impl IntoIterator<Item = &'a String>,
) -> Vec<(&'a str, rocksdb::Options)> {
    let others = families
        .into_iter()
        .map(String::as_str)
        .filter(|name| *name != RAFT_COLUMN_FAMILY)
        .map(|name| match name {
            STATE_COLUMN_FAMILY => (name, state_options(options)),
            GROUP_ZERO_COLUMN_FAMILY | SEGMENT_COLUMN_FAMILY => (name, segment_options(options)),
            _ => (name, application_options(options)),
        });
    let log = (RAFT_COLUMN_FAMILY, record_options(options));
    let mut families: Vec<_> = std::iter::once(log).chain(others).collect();
    for (name, rocks) in &mut families {
        rocks.set_block_based_table_factory(&table_options(name, cache));
        // Keys are inserted next to earlier ones with the same prefix.
        let hint = (*name == SEGMENT_COLUMN_FAMILY).then_some(keys::SEGMENT_PREFIX_LEN);
        if has_segments(name)
            && let Some(completed) = compatibility::for_segments(rocks, hint)
        {
            *rocks = completed;
        }
    }
    families
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocksdb_accepts_insert_hint() {
        let hinted = compatibility::for_segments(&mut rocksdb::Options::default(), Some(8));
        assert_eq!(hinted.is_some(), cfg!(not(rocksdb_10)));
    }

    /// Without filters, a server with a million keys answered 27,000 instead of 400,000 lookups of
    /// absent keys per second.
    #[test]
    fn filters_answer_lookups_of_absent_keys() {
        use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let rocks = rocks_options(&options);
        let db = recover(dir.path(), &rocks, &options, [&"rows".to_owned()]).unwrap();
        let family = db.cf_handle("rows").unwrap();
        db.put_cf(&family, b"a", b"1").unwrap();
        db.put_cf(&family, b"c", b"3").unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        let filtered = |metric| {
            let mut context = PerfContext::default();
            context.reset();
            assert_eq!(db.get_cf(&family, b"b").unwrap(), None);
            context.metric(metric)
        };
        assert_eq!(filtered(PerfMetric::BloomMemtableMissCount), 1);
        db.flush_cf(&family).unwrap();
        assert_eq!(filtered(PerfMetric::BloomSstMissCount), 1);
    }
}
