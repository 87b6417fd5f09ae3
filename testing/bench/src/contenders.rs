//! The contenders.
//!
//! Each runs with the best settings that its users would choose. A comment explains each setting
//! that differs from the default.

mod contender;
mod message;
mod raft_engine;
mod raft_engine_writer;
mod raft_rocks;
mod raw_file;
mod rocksdb_batch;
mod rocksdb_naive;

use std::path::Path;
use std::sync::Arc;

use ::raft_rocks::StoreOptions;
use anyhow::Result;
use clap::ValueEnum;

pub use self::contender::{Append, Contender, Done, Setup};
pub use self::raft_rocks::RaftRocks;

/// A system in the comparison: a store and the way its clients use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum System {
    /// This project. With several groups one driver thread submits all appends.
    RaftRocks,
    /// This project with a blocking thread per group.
    RaftRocksThreads,
    /// This project with one `StoreBatch` for all groups in each round.
    RaftRocksBatch,
    /// This project with a corruption callback, so that it opens without reading the applied entries.
    RaftRocksQuick,
    /// This project without recycled WALs.
    RaftRocksPlain,
    /// The `raft-engine` crate with a thread per group.
    RaftEngine,
    /// `raft-engine` with one writer thread for all groups, as in TiKV.
    RaftEngineWriter,
    /// [`System::RaftEngineWriter`] with a blocking thread per group.
    RaftEngineWriterThreads,
    /// `raft-engine` with one batch for all groups in each round.
    RaftEngineBatch,
    /// RocksDB with recycled WALs, and one writer with one batch for all groups in each round.
    RocksdbTuned,
    /// One synced WriteBatch per append with RocksDB's defaults and a thread per group.
    RocksdbUntuned,
    /// RocksDB's defaults, and one writer with one batch for all groups in each round.
    RocksdbUntunedBatch,
    /// Three synced puts per append: entry, last index and hard state.
    RocksdbNaive,
    /// The same bytes and fdatasync on a growing file.
    RawAppend,
    /// The same bytes and fdatasync on a preallocated file.
    RawOverwrite,
}

/// A store; systems that differ only in their clients share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Store {
    /// [`System::RaftRocks`] and its thread model.
    RaftRocks,
    /// [`System::RaftRocksQuick`].
    RaftRocksQuick,
    /// [`System::RaftRocksPlain`].
    RaftRocksPlain,
    /// [`System::RaftEngine`].
    RaftEngine,
    /// [`System::RaftEngineWriter`] and its thread model.
    RaftEngineWriter,
    /// [`System::RocksdbTuned`].
    RocksdbTuned,
    /// [`System::RocksdbUntuned`].
    RocksdbUntuned,
    /// [`System::RocksdbNaive`].
    RocksdbNaive,
    /// [`System::RawAppend`].
    RawAppend,
    /// [`System::RawOverwrite`].
    RawOverwrite,
}

impl System {
    /// Returns all systems.
    pub fn all() -> &'static [System] {
        System::value_variants()
    }

    /// Returns the name for reports and `--system`.
    pub fn name(self) -> &'static str {
        match self {
            System::RaftRocks => "raft-rocks",
            System::RaftRocksThreads => "raft-rocks-threads",
            System::RaftRocksBatch => "raft-rocks-batch",
            System::RaftRocksQuick => "raft-rocks-quick",
            System::RaftRocksPlain => "raft-rocks-plain",
            System::RaftEngine => "raft-engine",
            System::RaftEngineWriter => "raft-engine-writer",
            System::RaftEngineWriterThreads => "raft-engine-writer-threads",
            System::RaftEngineBatch => "raft-engine-batch",
            System::RocksdbTuned => "rocksdb-tuned",
            System::RocksdbUntuned => "rocksdb-untuned",
            System::RocksdbUntunedBatch => "rocksdb-untuned-batch",
            System::RocksdbNaive => "rocksdb-naive",
            System::RawAppend => "raw-append",
            System::RawOverwrite => "raw-overwrite",
        }
    }

    /// Returns the store.
    pub fn store(self) -> Store {
        match self {
            System::RaftRocks | System::RaftRocksThreads | System::RaftRocksBatch => {
                Store::RaftRocks
            }
            System::RaftRocksQuick => Store::RaftRocksQuick,
            System::RaftRocksPlain => Store::RaftRocksPlain,
            System::RaftEngine | System::RaftEngineBatch => Store::RaftEngine,
            System::RaftEngineWriter | System::RaftEngineWriterThreads => Store::RaftEngineWriter,
            System::RocksdbTuned => Store::RocksdbTuned,
            System::RocksdbUntuned | System::RocksdbUntunedBatch => Store::RocksdbUntuned,
            System::RocksdbNaive => Store::RocksdbNaive,
            System::RawAppend => Store::RawAppend,
            System::RawOverwrite => Store::RawOverwrite,
        }
    }
}

/// Opens a store in an existing directory.
pub fn open(store: Store, dir: &Path, setup: Setup) -> Result<Arc<dyn Contender>> {
    let ours = |options| RaftRocks::open(dir, setup, options).map(Arc::new);
    Ok(match store {
        Store::RaftRocks => ours(StoreOptions::default())?,
        Store::RaftRocksQuick => {
            let options = StoreOptions::default()
                .with_verify(::raft_rocks::VerifyOnOpen::Quick)
                .with_corruption_policy(::raft_rocks::CorruptionPolicy::Continue);
            // A continuous scrub never ends, so a wait for the end of background I/O would not
            // either.
            ours(options.with_scrub(::raft_rocks::ScrubPolicy::OnDemand))?
        }
        Store::RaftRocksPlain => {
            let mut options = StoreOptions::default();
            options.recycle_wal = false;
            ours(options)?
        }
        Store::RaftEngine => Arc::new(raft_engine::RaftEngine::open(dir, setup)?),
        Store::RaftEngineWriter => {
            Arc::new(raft_engine_writer::RaftEngineWriter::open(dir, setup)?)
        }
        Store::RocksdbTuned => Arc::new(rocksdb_batch::RocksdbBatch::tuned(dir, setup)?),
        Store::RocksdbUntuned => Arc::new(rocksdb_batch::RocksdbBatch::untuned(dir, setup)?),
        Store::RocksdbNaive => Arc::new(rocksdb_naive::RocksdbNaive::open(dir)?),
        Store::RawAppend => Arc::new(raw_file::RawFile::growing(dir)?),
        Store::RawOverwrite => Arc::new(raw_file::RawFile::allocated(dir, setup)?),
    })
}
