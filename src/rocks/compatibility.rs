//! The differences between the supported versions of the crate `rocksdb`: 0.25 (RocksDB 11.8), and
//! 0.23 and 0.24 (RocksDB 10.4), for which `build.rs` sets `rocksdb_10`.
//!
//! 0.23 and 0.24 accept no options as text, cannot suspend deletions, and their checkpoints always
//! flush. `foreign/table.rs` lists the options that only one version of RocksDB has.
//! `scripts/rocksdb-version` runs the tests with a version.
//!
//! For the fork `rust-rocksdb`, whose writes borrow their batch, `build.rs` sets `rust_rocksdb`.

pub(super) use self::calls::*;

/// The version of RocksDB whose headers this crate is built with.
pub(super) const VERSION: &str = env!("RAFT_ROCKS_ROCKSDB_VERSION");

/// Whether a checkpoint starts a new WAL without a sync of the old one.
pub(super) const CHECKPOINT_FLUSHES: bool = cfg!(rocksdb_10);

/// The option that keeps RocksDB from rewriting the SST files of the last level only to clear their
/// sequence numbers. By default, the release of any snapshot causes that
/// (`ComputeBottommostFilesMarkedForCompaction`).
const KEEP_SSTS: (&str, &str) = ("bottommost_file_compaction_delay", "4294967295");

/// Ends a block before an entry that does not fit, unless 99 % of it is empty
/// (`FlushBlockBySizePolicy`; 100 would disable the rule). Otherwise each read of a small entry can
/// include a large one, in a block too large for the cache.
const SEPARATE_LARGE_ENTRIES: (&str, &str) =
    ("block_based_table_factory", "{block_size_deviation=99}");

/// The options of segments that have no setter.
const SEGMENT_OPTIONS: [(&str, &str); 2] = [KEEP_SSTS, SEPARATE_LARGE_ENTRIES];

#[cfg(not(rocksdb_10))]
mod calls {
    use std::path::Path;

    use rocksdb::{DB, Options};

    use crate::error::{Error, Result, RocksOp};

    /// Returns RocksDB's default options, with the changes for a writable open that have no setter.
    ///
    /// RocksDB's preallocation keeps the length of a file, so it takes space and makes no sync
    /// faster. With the strict option, each part of an SST file waits until the disk has the
    /// previous one (`PosixWritableFile::RangeSync`). An error of that wait fails the flush or
    /// compaction, as one of its final sync does.
    ///
    /// With the factory, RocksDB records a CRC-32C of each new SST file in the MANIFEST. It does not
    /// verify that checksum at an open, and its import and repair drop it.
    pub(in crate::rocks) fn writable_defaults(_store: &Path) -> Result<Options> {
        let changed = Options::default().get_options_from_string(
            "allow_fallocate=false;strict_bytes_per_sync=true;\
             file_checksum_gen_factory=FileChecksumGenCrc32cFactory",
        );
        changed.map_err(Error::rocks(RocksOp::Open))
    }

    /// Returns the options for a family of segments, with an insertion hint for each prefix of this
    /// length.
    pub(in crate::rocks) fn for_segments(
        options: &mut Options,
        hint: Option<usize>,
    ) -> Option<Options> {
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

    /// Sets the options that [`for_segments`] cannot set.
    pub(in crate::rocks) fn complete_segment_options(_: &DB, _family: &str) {}

    /// RocksDB refuses FIFO compaction with both a time to live and a bound on the open files.
    pub(in crate::rocks) fn allow_fifo(_database: &mut Options, family: &mut Options) {
        family.set_ttl(0);
    }

    /// Copies the database with `copy_files`, during which RocksDB deletes and recycles no file.
    pub(in crate::rocks) fn checkpoint(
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
    use crate::files::fs::{make_dir, remove_dir};

    const WITHOUT_PREALLOCATION: &str = "[Version]\nrocksdb_version=10.4.2\noptions_file_version=1.1\n\
        [DBOptions]\nallow_fallocate=false\n[CFOptions \"default\"]\n";

    /// Switches preallocation off, because it would take space that nothing has promised. Only a
    /// file can set this option. The open has freed space for it in the store's directory.
    pub(in crate::rocks) fn writable_defaults(store: &Path) -> Result<Options> {
        let dir = store.join("options.tmp");
        let file = dir.join("OPTIONS-000001");
        make_dir(&dir)?;
        std::fs::write(&file, WITHOUT_PREALLOCATION).map_err(|e| Error::io("write", &file, e))?;
        let cache = Cache::new_lru_cache(0);
        let loaded = Env::new().and_then(|env| Options::load_latest(&dir, env, false, cache));
        remove_dir(&dir)?;
        Ok(loaded.map_err(Error::rocks(RocksOp::Open))?.0)
    }

    /// Appends are correct without the hint, but slower.
    pub(in crate::rocks) fn for_segments(_: &mut Options, _hint: Option<usize>) -> Option<Options> {
        None
    }

    pub(in crate::rocks) fn complete_segment_options(rocks: &DB, family: &str) {
        let set = rocks
            .cf_handle(family)
            .map(|handle| rocks.set_options_cf(&handle, &super::SEGMENT_OPTIONS));
        // The options take effect even if RocksDB cannot write its OPTIONS file.
        if let Some(Err(e)) = set {
            log::warn!("cannot store the options of column family {family:?}: {e}");
        }
    }

    /// The time to live has no setter, so this open needs a descriptor for each SST file.
    pub(in crate::rocks) fn allow_fifo(database: &mut Options, _family: &mut Options) {
        database.set_max_open_files(-1);
    }

    /// Only RocksDB's own checkpoint can suspend deletions. It fails if a WAL is closed meanwhile.
    pub(in crate::rocks) fn checkpoint(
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
