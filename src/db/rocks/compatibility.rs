//! The differences between the supported versions of the crate `rocksdb`: 0.25 (RocksDB 11.8), and
//! 0.23 and 0.24 (RocksDB 10.4), for which `build.rs` sets `rocksdb_10`.
//!
//! 0.23 and 0.24 accept no options as text, cannot suspend deletions, and their checkpoints always
//! flush. `borrowed/options/table.rs` lists the options that only one version of RocksDB has.
//! `scripts/rocksdb-version` runs the tests with a version.
//!
//! For the fork `rust-rocksdb`, whose writes borrow their batch, `build.rs` sets `rust_rocksdb`.

pub(crate) use crate::db::rocks::compatibility::calls::*;

/// The version of RocksDB whose headers this crate is built with.
pub(crate) const VERSION: &str = env!("RAFT_ROCKS_ROCKSDB_VERSION");

/// Whether a checkpoint starts a new WAL without a sync of the old one.
pub(crate) const CHECKPOINT_FLUSHES: bool = cfg!(rocksdb_10);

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

/// The options of segments for which the crate `rocksdb` has no setter.
const SEGMENT_OPTIONS: [(&str, &str); 2] = [KEEP_SSTS, SEPARATE_LARGE_ENTRIES];

#[cfg(not(rocksdb_10))]
mod calls {
    use std::path::Path;

    use rocksdb::{DB, Options};

    use crate::error::{Error, Result, RocksOp};

    /// Returns RocksDB's default options, with the changes for a writable open that have no setter.
    ///
    /// - `allow_fallocate` is off. RocksDB preallocates without extending the length of a file,
    ///   which takes disk space and makes no sync faster.
    /// - `strict_bytes_per_sync` makes each part of an SST file wait until the disk has the
    ///   previous part (`PosixWritableFile::RangeSync`). An error during that wait fails the flush
    ///   or compaction, just as an error of the final sync does.
    /// - `file_checksum_gen_factory` records a CRC-32C of each new SST file in the MANIFEST.
    ///   RocksDB does not verify that checksum at an open, and its import and repair drop it.
    pub(crate) fn writable_defaults(_store: &Path) -> Result<Options> {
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
        let text = super::SEGMENT_OPTIONS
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

    /// Does nothing in this version, because [`for_segments`] has set all options before the open.
    pub(crate) fn complete_segment_options(_: &DB, _family: &str) {}

    /// Prepares the options for FIFO compaction by disabling the time to live. RocksDB refuses FIFO
    /// compaction with both a time to live and a limit of open files.
    pub(crate) fn allow_fifo(_database: &mut Options, family: &mut Options) {
        family.set_ttl(0);
    }

    /// Copies the database with `copy_files`, during which RocksDB deletes and recycles no file.
    pub(crate) fn checkpoint(
        rocks: &DB,
        _path: &Path,
        copy_files: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        rocks
            .disable_file_deletions()
            .map_err(Error::rocks(RocksOp::Checkpoint))?;

        let copied = copy_files();

        let enabled = rocks.enable_file_deletions();
        copied.and(enabled.map_err(Error::rocks(RocksOp::Checkpoint)))
    }
}

#[cfg(rocksdb_10)]
mod calls {
    use std::path::Path;

    use rocksdb::checkpoint::Checkpoint;
    use rocksdb::{Cache, DB, Env, Options};

    use crate::error::{Error, Result, RocksOp};
    use crate::files::changes::{make_dir, remove_dir};

    const WITHOUT_PREALLOCATION: &str = "[Version]\nrocksdb_version=10.4.2\noptions_file_version=1.1\n\
        [DBOptions]\nallow_fallocate=false\n[CFOptions \"default\"]\n";

    /// Returns RocksDB's default options without preallocation, which would take disk space that
    /// the store does not account for.
    ///
    /// This version can only load that option from a file, so a temporary one is written to the
    /// store's directory. The open has already freed enough space for it.
    pub(crate) fn writable_defaults(store: &Path) -> Result<Options> {
        let dir = store.join("options.tmp");
        let file = dir.join("OPTIONS-000001");
        make_dir(&dir)?;
        std::fs::write(&file, WITHOUT_PREALLOCATION).map_err(|e| Error::io("write", &file, e))?;

        let cache = Cache::new_lru_cache(0);
        let loaded = Env::new().and_then(|env| Options::load_latest(&dir, env, false, cache));
        remove_dir(&dir)?;

        let (options, _families) = loaded.map_err(Error::rocks(RocksOp::Open))?;
        Ok(options)
    }

    /// Returns `None`, because this version accepts no options as text.
    /// [`complete_segment_options`] sets them later, except for the insertion hint, which only
    /// makes appends faster.
    pub(crate) fn for_segments(_: &mut Options, _hint: Option<usize>) -> Option<Options> {
        None
    }

    /// Returns `None`, because this version accepts no options as text.
    pub(crate) fn without_readahead(_: &mut Options) -> Option<Options> {
        None
    }

    /// Sets the options of a family of segments in the open database.
    pub(crate) fn complete_segment_options(rocks: &DB, family: &str) {
        let Some(handle) = rocks.cf_handle(family) else {
            return;
        };

        // The options take effect even if RocksDB cannot write its OPTIONS file.
        if let Err(e) = rocks.set_options_cf(&handle, &super::SEGMENT_OPTIONS) {
            log::warn!("cannot store the options of column family {family:?}: {e}");
        }
    }

    /// Prepares the options for FIFO compaction by lifting the limit of open files. RocksDB refuses
    /// FIFO compaction with both such a limit and a time to live, which this version cannot
    /// disable.
    pub(crate) fn allow_fifo(database: &mut Options, _family: &mut Options) {
        database.set_max_open_files(-1);
    }

    /// Copies the database with RocksDB's own checkpoint, because this version has no other way to
    /// suspend deletions. The checkpoint fails if a WAL is closed meanwhile, so it is retried.
    pub(crate) fn checkpoint(
        rocks: &DB,
        path: &Path,
        _copy_files: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        const ATTEMPTS: usize = 5;
        let create = || Checkpoint::new(rocks)?.create_checkpoint(path);

        let mut created = create();
        for _ in 1..ATTEMPTS {
            created = created.or_else(|_| create());
        }
        created.map_err(Error::rocks(RocksOp::Checkpoint))
    }
}
