//! The differences between the supported versions of the crate `rocksdb`: 0.25 (RocksDB 11.8), and 0.23 and 0.24
//! (RocksDB 10.4), for which `build.rs` sets `rocksdb_10`.
//!
//! 0.23 and 0.24 accept no options as text, and their checkpoints always flush. 0.23 cannot measure a range of
//! keys. `foreign/table.rs` lists the options that only one version of RocksDB has. `scripts/rocksdb-version`
//! runs the tests with a version.

use rocksdb::{AsColumnFamilyRef, DB};

pub(super) use self::calls::*;

/// The version of RocksDB whose headers this crate is built with.
pub(super) const VERSION: &str = env!("RAFT_ROCKS_ROCKSDB_VERSION");

/// Whether a checkpoint starts a new log without a sync of the old one.
pub(super) const CHECKPOINT_FLUSHES: bool = cfg!(rocksdb_10);

/// Returns the size of the tables' records in `[low, high)`, if this version can measure it.
///
/// 0.23 and 0.24 have the same RocksDB, so no `cfg` tells them apart. The names of `absent` apply only where
/// the crate lacks them: an inner import shadows an outer one, and a method that of a trait.
#[allow(dead_code, unused_imports, reason = "depends on the version")]
pub(super) fn range_bytes(
    rocks: &DB,
    family: &impl AsColumnFamilyRef,
    low: &[u8],
    high: &[u8],
) -> Option<u64> {
    mod absent {
        pub struct Range;

        impl Range {
            pub fn new(_low: &[u8], _high: &[u8]) -> Self {
                Range
            }
        }

        pub trait Sizes {
            fn get_approximate_sizes_cf(&self, _family: impl Sized, _: &[Range]) -> Vec<u64> {
                Vec::new()
            }
        }

        impl Sizes for rocksdb::DB {}
    }
    use absent::*;
    {
        use rocksdb::*;
        let sizes = rocks.get_approximate_sizes_cf(family, &[Range::new(low, high)]);
        sizes.first().copied()
    }
}

#[cfg(not(rocksdb_10))]
mod calls {
    use std::path::Path;

    use rocksdb::checkpoint::Checkpoint;
    use rocksdb::{DB, Options};

    use crate::error::{Error, Result, RocksOp};

    /// Returns RocksDB's default options, with the changes for a writable open that have no setter.
    ///
    /// RocksDB's preallocation keeps the length of a file, so it takes space and makes no sync faster. With the strict
    /// option, each part of a table waits until the disk has the previous one (`PosixWritableFile::RangeSync`). An
    /// error of that wait fails the flush or compaction, as one of its final sync does.
    pub(in crate::rocks) fn writable_defaults(
        _store: &Path,
        _is_nearly_full: bool,
    ) -> Result<Options> {
        let changed = Options::default()
            .get_options_from_string("allow_fallocate=false;strict_bytes_per_sync=true");
        changed.map_err(Error::rocks(RocksOp::Open))
    }

    /// Returns the options with an insertion hint for each prefix of this length, if they can have one.
    pub(in crate::rocks) fn with_insert_hint(options: &mut Options, len: usize) -> Option<Options> {
        let extractor = format!("{{id=rocksdb.FixedPrefix.{len}}}");
        let hint = format!("memtable_insert_with_hint_prefix_extractor={extractor}");
        options.get_options_from_string(hint).ok()
    }

    /// Copies the database with its logs as they are.
    pub(in crate::rocks) fn checkpoint(rocks: &DB, path: &Path) -> Result<()> {
        Checkpoint::new(rocks)
            .and_then(|checkpoint| checkpoint.create_checkpoint_with_log_size(path, u64::MAX))
            .map_err(Error::rocks(RocksOp::Checkpoint))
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

    /// Switches preallocation off on a nearly full disk, where that of a log would take all space. Only a file can set
    /// this option. The open has freed space for it in the store's directory.
    pub(in crate::rocks) fn writable_defaults(
        store: &Path,
        is_nearly_full: bool,
    ) -> Result<Options> {
        if !is_nearly_full {
            return Ok(Options::default());
        }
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
    pub(in crate::rocks) fn with_insert_hint(_: &mut Options, _len: usize) -> Option<Options> {
        None
    }

    pub(in crate::rocks) fn checkpoint(rocks: &DB, path: &Path) -> Result<()> {
        Checkpoint::new(rocks)
            .and_then(|checkpoint| checkpoint.create_checkpoint(path))
            .map_err(Error::rocks(RocksOp::Checkpoint))
    }
}
