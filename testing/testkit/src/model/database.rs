//! Databases of an application, with options in RocksDB's text form.
//!
//! The lists are independent of the engine's table of options. Random scripts draw from all three,
//! and require only that the store refuses the database or matches the model.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raft_rocks::rocksdb::{Cache, DB, Env, Options};

/// The column family of raft's records in an application's database.
pub const LOG_FAMILY: &str = "raft";

/// The column family of the application keys.
pub(super) const APPLICATION_FAMILY: &str = "application";

/// Options of all databases, which make an open cheap and flushes frequent.
const BASE: &str = "create_if_missing=true;create_missing_column_families=true;write_buffer_size=65536;\
    manifest_preallocation_size=4096;max_file_opening_threads=1;info_log_level=HEADER_LEVEL";

/// Options that the store accepts.
pub const ACCEPTED: &[&str] = &[
    "wal_recovery_mode=kTolerateCorruptedTailRecords",
    "wal_recovery_mode=kAbsoluteConsistency",
    "WAL_size_limit_MB=1;WAL_ttl_seconds=1",
    "avoid_flush_during_shutdown=true",
    "background_close_inactive_wals=true",
    "manual_wal_flush=true",
    "max_manifest_file_size=1;max_manifest_space_amp_pct=0",
    "max_total_wal_size=20000",
    "open_files_async=true;skip_stats_update_on_db_open=true",
    "track_and_verify_wals_in_manifest=true",
    "wal_dir",
    "allow_concurrent_memtable_write=false",
    "atomic_flush=true",
    "db_write_buffer_size=60000",
    "enable_pipelined_write=true",
    "allow_fallocate=false;write_buffer_size=67108864",
    "allow_mmap_reads=true",
    "avoid_unnecessary_blocking_io=true",
    "bytes_per_sync=4096;wal_bytes_per_sync=4096;strict_bytes_per_sync=true;use_fsync=true",
    "max_open_files=20",
    "use_direct_io_for_compaction_reads=true",
    "use_direct_io_for_flush_and_compaction=true;use_direct_reads=true",
    "max_sequential_skip_in_iterations=1",
    "max_write_buffer_number=4;min_write_buffer_number_to_merge=2",
    "max_write_buffer_size_to_maintain=200000",
    "memtable_op_scan_flush_trigger=8;memtable_avg_op_scan_flush_trigger=2",
    "memtable_insert_with_hint_prefix_extractor=capped:8",
    "memtable_max_range_deletions=1",
    "memtable_prefix_bloom_size_ratio=0.1;memtable_whole_key_filtering=true",
    "prefix_extractor=fixed:20;memtable_prefix_bloom_size_ratio=0.1",
    "prefix_extractor=capped:35;table.filter_policy=bloomfilter:10;table.whole_key_filtering=false",
    "prefix_extractor=capped:8;prefix_seek_opt_in_only=true",
    "optimize_filters_for_hits=true;table.filter_policy=ribbonfilter:10",
    "compaction_style=kCompactionStyleUniversal",
    "compaction_style=kCompactionStyleUniversal;compaction_options_universal={allow_trivial_move=true}",
    "compaction_pri=kRoundRobin;level0_file_num_compaction_trigger=1",
    "disable_auto_compactions=true",
    "level_compaction_dynamic_level_bytes=false;max_bytes_for_level_base=8192",
    "target_file_size_base=4096;max_subcompactions=2",
    "merge_operator=stringappend",
    "num_levels=2",
    "periodic_compaction_seconds=1;ttl=1",
    "compression=kNoCompression;bottommost_compression=kLZ4HCCompression",
    "compression=kLZ4Compression;compression_per_level=kNoCompression:kLZ4Compression;\
     compression_opts={max_dict_bytes=1024}",
    "enable_blob_files=true;enable_blob_garbage_collection=true",
    "enable_blob_files=true;min_blob_size=100;blob_compression_type=kLZ4Compression",
    "block_protection_bytes_per_key=8;paranoid_file_checks=true",
    "memtable_protection_bytes_per_key=8;memtable_verify_per_key_checksum_on_seek=true;paranoid_memory_checks=true",
    "table.checksum=kCRC32c;table.format_version=2",
    "table.checksum=kxxHash;table.format_version=5",
    "table.checksum=kxxHash64;table.format_version=6",
    "table.block_align=true;compression=kNoCompression",
    "table.block_size=128;table.block_restart_interval=2;table.index_block_restart_interval=4",
    "table.data_block_index_type=kDataBlockBinaryAndHash;table.format_version=7",
    "table.index_block_search_type=kInterpolation;table.block_size=128",
    "table.index_block_search_type=kAuto;table.uniform_cv_threshold=10;table.block_size=128",
    "table.index_shortening=kShortenSeparatorsAndSuccessor;table.enable_index_compression=false",
    "table.index_type=kBinarySearchWithFirstKey;table.index_shortening=kNoShortening",
    "table.index_type=kTwoLevelIndexSearch;table.partition_filters=true;table.metadata_block_size=128;\
     table.decouple_partitioned_filters=false;table.filter_policy=bloomfilter:10",
    "table.separate_key_value_in_data_block=true;table.decouple_partitioned_filters=true",
    "table.super_block_alignment_size=8192",
    "table.use_delta_encoding=false;table.format_version=3",
    "table.cache_index_and_filter_blocks=true;table.prepopulate_block_cache=kFlushOnly",
    "table.no_block_cache=true;table.format_version=4",
    "wal_compression=kZSTD",
];

/// Sets of options that the store refuses, unless `accepted_db_options` names the first of the set.
pub const DOUBTFUL: &[&str] = &[
    "wal_recovery_mode=kSkipAnyCorruptedRecords",
    "paranoid_checks=false",
    "recycle_log_file_num=2",
    "track_and_verify_wals=true",
    "reuse_manifest_on_open=true",
    "optimize_manifest_for_recovery=true",
    "cf_allow_ingest_behind=true",
    "memtable_factory=vector;allow_concurrent_memtable_write=false",
    "table.checksum=kNoChecksum",
];

/// Sets of options that the store always refuses because of the first of the set.
pub const UNSAFE: &[&str] = &[
    "best_efforts_recovery=true",
    "inplace_update_support=true;allow_concurrent_memtable_write=false",
    "enable_blob_direct_write=true;enable_blob_files=true;allow_concurrent_memtable_write=false",
    "min_tombstones_for_range_conversion=2",
    "disallow_memtable_writes=true",
    "compaction_style=kCompactionStyleFIFO;compaction_options_fifo={max_table_files_size=1}",
    "table.index_type=kHashSearch;prefix_extractor=fixed:20",
    "avoid_flush_during_recovery=true",
    "row_cache",
    "allow_2pc=true",
];

/// Opens the database at `path`. `text` has the options of the database and of [`LOG_FAMILY`],
/// separated by semicolons. Those of tables begin with `table.`, and those of the other families
/// with `other.`; `wal_dir` and `row_cache` have no value. Options that the linked RocksDB lacks
/// are ignored.
///
/// # Errors
/// RocksDB refuses the options, or cannot open the database.
pub fn open_database(path: &Path, text: &str) -> io::Result<Arc<DB>> {
    // Only a file can pass one list of options to the database, its families and their tables.
    let dir = crate::scratch()?;
    std::fs::write(dir.path().join("OPTIONS-000001"), options_file(text))?;
    let cache = || Cache::new_lru_cache(32 << 20);
    let ignores_unknown = true;
    let loaded =
        Env::new().and_then(|env| Options::load_latest(&dir, env, ignores_unknown, cache()));
    let (mut options, families) = loaded.map_err(io::Error::other)?;

    for option in text.split(';') {
        match option {
            "wal_dir" => options.set_wal_dir(path.with_extension("logs")),
            "row_cache" => options.set_row_cache(&cache()),
            _ => {}
        }
    }

    let opened = DB::open_cf_descriptors(&options, path, families);
    opened.map(Arc::new).map_err(io::Error::other)
}

/// Returns the contents of an OPTIONS file for the `text` of [`open_database`].
fn options_file(text: &str) -> String {
    // The first value of an option counts, so the base options come last.
    let base = option_lines(BASE, "");
    let general = option_lines(text, "") + &base;
    let other = option_lines(text, "other.") + &base;
    let table = option_lines(text, "table.");

    // The file claims a later version, so that each section ignores the names that it does not
    // know.
    format!(
        "[Version]\nrocksdb_version=99.0.0\noptions_file_version=1.1\n\
         [DBOptions]\n{general}\
         [CFOptions \"default\"]\n{other}\
         [CFOptions \"{APPLICATION_FAMILY}\"]\n{other}\
         [CFOptions \"{LOG_FAMILY}\"]\n{general}\
         [TableOptions/BlockBasedTable \"{LOG_FAMILY}\"]\n{table}"
    )
}

/// Returns a line `name=value` for each option in `text` whose name has exactly this prefix.
fn option_lines(text: &str, prefix: &str) -> String {
    let mut lines = String::new();
    for option in text.split(';') {
        if let Some(option) = option.strip_prefix(prefix)
            && let Some((name, _)) = option.split_once('=')
            && !name.contains('.')
        {
            lines += &format!("{option}\n");
        }
    }
    lines
}
