//! The options for which the crate `rocksdb` has no setter, and which RocksDB takes as text.

use rocksdb::Options;

use crate::error::{Error, Result, RocksOp};

/// The option that keeps RocksDB from rewriting the SST files of the last level only to clear their
/// sequence numbers. By default, the release of any snapshot causes that
/// (`ComputeBottommostFilesMarkedForCompaction`).
const KEEP_SSTS: (&str, &str) = ("bottommost_file_compaction_delay", "4294967295");

/// The option that starts a new block for an entry that does not fit into the current block, unless
/// that block is 99 % empty (`FlushBlockBySizePolicy`; 100 would disable this behaviour). Otherwise
/// a small entry can share its block with a huge one. Such a block is too large for the cache, so
/// each read of the small entry would load both from the disk.
const SEPARATE_LARGE_ENTRIES: (&str, &str) =
    ("block_based_table_factory", "{block_size_deviation=99}");

/// The additions for a family of segments.
const SEGMENT_OPTIONS: [(&str, &str); 2] = [KEEP_SSTS, SEPARATE_LARGE_ENTRIES];

/// Returns RocksDB's default options, with the changes for a writable open that have no setter.
///
/// - `allow_fallocate` is off. RocksDB preallocates without extending the length of a file,
///   which takes disk space and makes no sync faster.
/// - `strict_bytes_per_sync` makes each part of an SST file wait until the disk has the
///   previous part (`PosixWritableFile::RangeSync`). An error during that wait fails the flush
///   or compaction, just as an error of the final sync does.
/// - `file_checksum_gen_factory` records a CRC-32C of each new SST file in the MANIFEST.
///   RocksDB does not verify that checksum at an open, and its import and repair drop it.
pub(crate) fn writable_defaults() -> Result<Options> {
    let changed = Options::default().get_options_from_string(
        "allow_fallocate=false;strict_bytes_per_sync=true;\
         file_checksum_gen_factory=FileChecksumGenCrc32cFactory",
    );
    changed.map_err(Error::rocks(RocksOp::Open))
}

/// Returns `options` with the additions for a family of segments, or `None` if RocksDB refuses
/// them. With `hint`, the memtable remembers its last insert position for each key prefix of
/// that length.
pub(crate) fn for_segments(options: &mut Options, hint: Option<usize>) -> Option<Options> {
    let text = SEGMENT_OPTIONS
        .map(|(name, value)| format!("{name}={value};"))
        .concat();
    let hint = hint.map(|len| {
        format!("memtable_insert_with_hint_prefix_extractor={{id=rocksdb.FixedPrefix.{len}}}")
    });

    options
        .get_options_from_string(text + &hint.unwrap_or_default())
        .ok()
}

/// Returns the options of a family without RocksDB's automatic readahead, or `None` if RocksDB
/// refuses them. That readahead begins again at 8 KiB in each iterator, and asks for more bytes
/// only when they are needed (`BlockPrefetcher::PrefetchIfNeeded`). It also keeps the kernel
/// from reading ahead in the background.
pub(crate) fn without_readahead(options: &mut Options) -> Option<Options> {
    let text = "block_based_table_factory={max_auto_readahead_size=0}";
    options.get_options_from_string(text).ok()
}
