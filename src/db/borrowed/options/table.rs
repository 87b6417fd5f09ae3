//! The class of each database, column family and table option of the linked RocksDB.
//!
//! `tests/conformance/database_options.rs` includes this file. That test fails if RocksDB records
//! an option that is missing here, or if the model test of the storage has not run with a value
//! that this file lists as tested.

/// The values of an option that a store accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Any value is accepted, because the option does not affect the records that RocksDB returns
    /// or recovers.
    Irrelevant,
    /// Any value is accepted. The model test runs with the default and at least one other value.
    Tested,
    /// The listed values are tested and accepted. Others need the caller's consent, and the text
    /// describes their risk.
    Doubtful(&'static [&'static str], &'static str),
    /// The listed values are tested and accepted. Others are always refused, and the text says why.
    Unsafe(&'static [&'static str], &'static str),
}

use Class::{Doubtful, Irrelevant, Tested, Unsafe};

const FALSE: &[&str] = &["false"];
const TRUE: &[&str] = &["true"];
const NULL: &[&str] = &["nullptr"];
const ZERO: &[&str] = &["0"];

const EXPERIMENTAL: &str = "RocksDB calls it experimental";
const UNTESTED: &str = "the store is not tested with it";
const HIDES_CORRUPTION: &str = "it disables a check that detects lost records";
const KEEPS_TOMBSTONES: &str = "RocksDB then keeps the tombstones of compacted entries";
const UNSYNCED_BLOBS: &str = "a synced write then refers to a blob file that is not synced";
const SCANS_DELETE: &str = "a scan can then delete live keys";

/// Names of options, separated by white space, and their class.
pub(crate) type OptionClasses = &'static [(&'static str, Class)];

/// The section `DBOptions`.
#[rustfmt::skip]
pub(crate) const DATABASE: OptionClasses = &[
    ("best_efforts_recovery", Unsafe(FALSE,
        "RocksDB then replays no WAL, so an existing store may have lost votes and needs a new node id")),
    ("wal_filter", Unsafe(NULL, "a filter can drop synced writes during recovery")),
    ("avoid_flush_during_recovery", Unsafe(FALSE,
        "RocksDB then does not sync the recovered writes, so a power cut can lose acknowledged votes")),
    // With two-phase commit, an open of RocksDB 11.8 does not raise the number of the oldest needed
    // WAL (db_impl_open.cc).
    ("allow_2pc", Unsafe(FALSE,
        "RocksDB then replays old WALs at later opens, and refuses the database if one is recycled")),
    ("persist_stats_to_disk", Unsafe(FALSE, "the store does not support it")),
    // RocksDB 11.8.1 passes the stale end of a recycled WAL only if the next WAL begins with the
    // next sequence number (db_impl_open.cc). Ingestion and import take numbers that are in no WAL.
    ("recycle_log_file_num", Doubtful(ZERO,
        "after the ingestion of an SST file or the import of a column family, a crash can then lose synced \
         votes and entries")),
    ("unordered_write", Doubtful(FALSE, "a pinned reader can then see later writes")),
    ("allow_mmap_writes two_write_queues", Doubtful(FALSE, UNTESTED)),
    ("wal_recovery_mode", Doubtful(
        &["kPointInTimeRecovery", "kTolerateCorruptedTailRecords", "kAbsoluteConsistency"],
        "recovery then skips corrupt votes and entries")),
    ("paranoid_checks", Doubtful(TRUE, "recovery then skips corrupt votes and entries")),
    ("verify_sst_unique_id_in_manifest flush_verify_memtable_count compaction_verify_record_count",
        Doubtful(TRUE, HIDES_CORRUPTION)),
    ("async_wal_precreate fast_sst_open optimize_manifest_for_recovery reuse_manifest_on_open
      track_and_verify_wals", Doubtful(FALSE, EXPERIMENTAL)),
    ("allow_ingest_behind", Doubtful(FALSE, KEEPS_TOMBSTONES)),
    ("wal_compression", Doubtful(&["kNoCompression", "kZSTD"], UNTESTED)),
    // WALs and recovery.
    ("WAL_size_limit_MB WAL_ttl_seconds avoid_flush_during_shutdown
      background_close_inactive_wals manual_wal_flush max_manifest_file_size max_total_wal_size
      open_files_async track_and_verify_wals_in_manifest wal_dir", Tested),
    // Writes, flushes and reads.
    ("allow_concurrent_memtable_write atomic_flush db_write_buffer_size enable_pipelined_write
      max_subcompactions prefix_seek_opt_in_only", Tested),
    // File access.
    ("allow_fallocate allow_mmap_reads avoid_unnecessary_blocking_io bytes_per_sync
      max_open_files strict_bytes_per_sync use_direct_io_for_compaction_reads
      use_direct_io_for_flush_and_compaction use_direct_reads use_fsync wal_bytes_per_sync", Tested),
    // Creation and identity.
    ("create_if_missing create_missing_column_families db_host_id error_if_exists write_dbid_to_manifest
      write_identity_file", Irrelevant),
    // Diagnostics and additional checks.
    ("allow_data_in_errors db_log_dir dump_malloc_stats enable_thread_tracking file_checksum_gen_factory
      info_log_level keep_log_file_num listeners log_file_time_to_roll max_log_file_size
      skip_stats_update_on_db_open stats_dump_period_sec stats_history_buffer_size stats_persist_period_sec
      verify_manifest_content_on_close", Irrelevant),
    // Threads and schedules.
    ("daily_offpeak_time_utc delayed_write_rate delete_obsolete_files_period_micros
      enable_write_thread_adaptive_yield max_background_compactions max_background_flushes
      max_background_jobs max_compaction_trigger_wakeup_seconds max_file_opening_threads
      read_io_executor_threads use_adaptive_mutex write_thread_max_yield_usec write_thread_slow_yield_usec",
        Irrelevant),
    // Buffers, caches and hints for the file system.
    ("advise_random_on_open compaction_readahead_size enforce_write_buffer_manager_during_recovery
      is_fd_close_on_exec log_readahead_size lowest_used_cache_tier manifest_preallocation_size
      max_manifest_space_amp_pct max_write_batch_group_size_bytes metadata_write_temperature
      table_cache_numshardbits wal_write_temperature writable_file_max_buffer_size", Irrelevant),
    // Features without an effect on the store: it stays poisoned when RocksDB resumes after an
    // error, and uses neither single deletes nor RocksDB's follower instances.
    ("bgerror_resume_retry_interval max_bgerror_resume_count enforce_single_del_contracts
      follower_catchup_retry_count follower_catchup_retry_wait_ms follower_refresh_catchup_period_ms",
        Irrelevant),
];

/// The section `CFOptions` of the store's family.
#[rustfmt::skip]
pub(crate) const FAMILY: OptionClasses = &[
    ("comparator", Unsafe(&["leveldb.BytewiseComparator"], "another order scatters the log's entries")),
    ("table_factory", Unsafe(&["BlockBasedTable"], "other SST formats cannot delete ranges of entries")),
    ("compaction_filter compaction_filter_factory", Unsafe(NULL,
        "a filter, also that of a TTL, could delete raft's records")),
    ("compaction_style", Unsafe(&["kCompactionStyleLevel", "kCompactionStyleUniversal"],
        "other styles delete the oldest records, or never free space")),
    ("inplace_update_support", Unsafe(FALSE, "an entry that replaces a deleted one then stays deleted")),
    ("enable_blob_direct_write", Unsafe(FALSE, UNSYNCED_BLOBS)),
    ("min_tombstones_for_range_conversion", Unsafe(ZERO, SCANS_DELETE)),
    ("disallow_memtable_writes", Unsafe(FALSE, "every write then fails")),
    ("memtable_factory", Doubtful(&["SkipListFactory"], "other memtables sort all their keys for each scan")),
    ("force_consistency_checks", Doubtful(TRUE, HIDES_CORRUPTION)),
    ("cf_allow_ingest_behind", Doubtful(FALSE, KEEPS_TOMBSTONES)),
    ("experimental_mempurge_threshold", Doubtful(&["0.000000"], EXPERIMENTAL)),
    ("preclude_last_level_data_seconds preserve_internal_time_seconds", Doubtful(ZERO, EXPERIMENTAL)),
    ("compression_manager sst_partitioner_factory", Doubtful(NULL, EXPERIMENTAL)),
    // Memtables and filters.
    ("max_sequential_skip_in_iterations max_write_buffer_number max_write_buffer_size_to_maintain
      memtable_avg_op_scan_flush_trigger memtable_insert_with_hint_prefix_extractor
      memtable_max_range_deletions memtable_op_scan_flush_trigger memtable_prefix_bloom_size_ratio
      memtable_whole_key_filtering min_write_buffer_number_to_merge optimize_filters_for_hits
      prefix_extractor write_buffer_size", Tested),
    // Compactions. `ttl` deletes data only with FIFO compaction.
    ("compaction_options_universal compaction_pri disable_auto_compactions
      level0_file_num_compaction_trigger level_compaction_dynamic_level_bytes max_bytes_for_level_base
      merge_operator num_levels periodic_compaction_seconds target_file_size_base ttl", Tested),
    // Compression, and blob files that flushes write.
    ("blob_compression_type bottommost_compression compression compression_opts compression_per_level
      enable_blob_files enable_blob_garbage_collection min_blob_size", Tested),
    // Additional checks.
    ("block_protection_bytes_per_key memtable_protection_bytes_per_key
      memtable_verify_per_key_checksum_on_seek paranoid_file_checks paranoid_memory_checks", Tested),
    // Sizes and schedules of compactions.
    ("blob_file_size blob_file_starting_level blob_garbage_collection_age_cutoff
      blob_garbage_collection_force_threshold bottommost_file_compaction_delay
      hard_pending_compaction_bytes_limit level0_slowdown_writes_trigger level0_stop_writes_trigger
      max_bytes_for_level_multiplier max_bytes_for_level_multiplier_additional max_compaction_bytes
      read_triggered_compaction_threshold soft_pending_compaction_bytes_limit
      target_file_size_is_upper_bound target_file_size_multiplier", Irrelevant),
    // Buffers, caches, compression levels and hints for the file system.
    ("arena_block_size blob_compaction_readahead_size blob_compression_opts bloom_locality
      bottommost_compression_opts default_temperature default_write_temperature last_level_temperature
      memtable_huge_page_size prepopulate_blob_cache uncache_aggressiveness", Irrelevant),
    // Diagnostics.
    ("report_bg_io_stats sample_for_compression table_properties_collectors verify_output_flags", Irrelevant),
    // Parameters of refused features, and of merges and `MultiGet`, which the store does not use.
    ("blob_direct_write_partitions compaction_options_fifo inplace_update_num_locks max_successive_merges
      memtable_batch_lookup_optimization persist_user_defined_timestamps strict_max_successive_merges",
        Irrelevant),
];

/// The section `TableOptions/BlockBasedTable` of the store's family.
#[rustfmt::skip]
pub(crate) const TABLE: OptionClasses = &[
    ("index_type", Unsafe(&["kBinarySearch", "kTwoLevelIndexSearch", "kBinarySearchWithFirstKey"],
        "a hash index misses keys that are shorter than its prefix")),
    ("checksum", Doubtful(&["kXXH3", "kCRC32c", "kxxHash", "kxxHash64"], HIDES_CORRUPTION)),
    ("format_version", Doubtful(&["2", "3", "4", "5", "6", "7"], UNTESTED)),
    ("user_defined_index_factory", Doubtful(NULL, EXPERIMENTAL)),
    ("fail_if_no_udi_on_open use_udi_as_primary_index", Doubtful(FALSE, EXPERIMENTAL)),
    // Layout of blocks, indexes and filters.
    ("block_align block_restart_interval block_size data_block_index_type decouple_partitioned_filters
      enable_index_compression filter_policy index_block_restart_interval
      index_block_search_type index_shortening partition_filters
      separate_key_value_in_data_block super_block_alignment_size use_delta_encoding whole_key_filtering",
        Tested),
    ("cache_index_and_filter_blocks no_block_cache prepopulate_block_cache", Tested),
    // Sizes and thresholds.
    ("block_size_deviation data_block_hash_table_util_ratio flush_block_policy_factory metadata_block_size
      optimize_filters_for_memory super_block_alignment_space_overhead_ratio uniform_cv_threshold",
        Irrelevant),
    // Priorities in the cache, and readahead.
    ("cache_index_and_filter_blocks_with_high_priority initial_auto_readahead_size max_auto_readahead_size
      metadata_cache_options num_file_reads_for_auto_readahead pin_l0_filter_and_index_blocks_in_cache
      pin_top_level_index_and_filter", Irrelevant),
    // Diagnostics and additional checks.
    ("detect_filter_construct_corruption read_amp_bytes_per_bit verify_compression", Irrelevant),
];

/// The section `CFOptions` of the other families, which the store writes and reads for the
/// application. Their remaining options are not checked.
#[rustfmt::skip]
pub(crate) const OTHER_FAMILY: OptionClasses = &[
    ("enable_blob_direct_write", Unsafe(FALSE, UNSYNCED_BLOBS)),
    ("inplace_update_support", Doubtful(FALSE, "it disables consistent reads in the whole database")),
    ("min_tombstones_for_range_conversion", Unsafe(ZERO, SCANS_DELETE)),
    ("preclude_last_level_data_seconds", Doubtful(ZERO,
        "with garbage collection of blob files, a compaction of RocksDB 11.8.1 then makes synced rows unreadable")),
    // These also change the records that a flush or a compaction writes.
    ("experimental_mempurge_threshold", Doubtful(&["0.000000"], EXPERIMENTAL)),
    ("preserve_internal_time_seconds", Doubtful(ZERO, EXPERIMENTAL)),
];

/// Returns each option of `rows` with its class.
pub(crate) fn classes(rows: OptionClasses) -> impl Iterator<Item = (&'static str, Class)> {
    rows.iter()
        .flat_map(|(names, class)| names.split_whitespace().map(|name| (name, *class)))
}
