//! The `raft-engine` crate without a thread between its callers and the engine.

use std::path::Path;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use raft_engine::{Config, Engine, LogBatch, ReadableSize};
use raft_rocks::raft::eraftpb::{Entry, HardState};

use super::contender::{Append, Contender, Setup};
use super::message::{self, Entries};

/// The key of a group's hard state. It is short, as in TiKV.
pub const HARD_STATE_KEY: &[u8] = b"\x01hard_state";

/// `raft-engine` with a batch buffer per group.
pub struct RaftEngine {
    engine: Engine,
    batches: Vec<Mutex<LogBatch>>,
    synced: bool,
}

impl RaftEngine {
    /// Opens the engine in `dir`.
    pub fn open(dir: &Path, setup: Setup) -> Result<Self> {
        let batches = (0..setup.groups).map(|_| Mutex::default()).collect();
        Ok(RaftEngine {
            engine: open(dir, setup)?,
            batches,
            synced: setup.synced,
        })
    }
}

/// Opens the engine with the best settings for this comparison.
pub fn open(dir: &Path, setup: Setup) -> Result<Engine> {
    // Text takes a third of the space. Smaller files are then reused after as many entries.
    let shrinkage = if setup.has_text { 3 } else { 1 };
    let file_bytes = setup.file_bytes / shrinkage;
    let live_bytes = setup.live_bytes / shrinkage;

    // A purge near the size of the logs saves space, but its rewrites delay syncs.
    let spare_bytes = if setup.synced {
        live_bytes
    } else {
        live_bytes / 4
    };

    // The default compresses each batch of 8 KiB or more, which only costs time with random bytes.
    let batch_compression_threshold = if setup.has_text {
        Config::default().batch_compression_threshold
    } else {
        ReadableSize(0)
    };

    let config = Config {
        dir: dir.to_string_lossy().into_owned(),
        batch_compression_threshold,
        // The files have at most half the default size, because a run should write only into reused
        // files, which must exist before.
        target_file_size: ReadableSize(file_bytes),
        // With the default of 10 GB a run would never reuse a file. The longest log still fits.
        purge_threshold: ReadableSize((4 * file_bytes).max(live_bytes + spare_bytes)),
        enable_log_recycle: true,
        // Syncs of preallocated files write no metadata. Measurements of the open disable this
        // option, because they would include the allocation.
        prefill_for_recycle: setup.prefill,
        prefill_limit: setup.prefill.then_some(ReadableSize(2 * file_bytes)),
        ..Config::default()
    };
    Engine::open(config).context("opening raft-engine")
}

/// Adds an append of a group to a batch.
pub fn add(
    batch: &mut LogBatch,
    group: u64,
    entries: &[Entry],
    hard_state: Option<&HardState>,
) -> Result<()> {
    batch.add_entries::<Entries>(group, entries)?;
    if let Some(hard_state) = hard_state {
        let value = message::encode_hard_state(hard_state)?;
        batch.put(group, HARD_STATE_KEY.to_vec(), value)?;
    }
    Ok(())
}

/// Reads the entries `[low, high)` of a group.
pub fn fetch(
    engine: &Engine,
    group: u64,
    low: u64,
    high: u64,
    max_size: Option<u64>,
) -> Result<Vec<Entry>> {
    let capacity = if max_size.is_some() { 0 } else { high - low };
    let mut entries = Vec::with_capacity(capacity as usize);
    let max_size = max_size.map(|bytes| bytes as usize);
    engine.fetch_entries_to::<Entries>(group, low, high, max_size, &mut entries)?;
    Ok(entries)
}

impl Contender for RaftEngine {
    fn append(
        &self,
        group: u64,
        entries: &mut Vec<Entry>,
        hard_state: Option<&HardState>,
    ) -> Result<()> {
        let batch = self.batches.get(group as usize).context("unknown group")?;
        // The batch is reused as in TiKV, which keeps its buffer allocated.
        let mut batch = batch.lock();
        add(&mut batch, group, entries, hard_state)?;
        self.engine.write(&mut batch, self.synced)?;
        Ok(())
    }

    fn append_all(&self, appends: &[Append]) -> Result<()> {
        let mut batch = self.batches.first().context("no group")?.lock();
        for (group, entries, hard_state) in appends {
            add(&mut batch, *group, entries, hard_state.as_ref())?;
        }
        self.engine.write(&mut batch, self.synced)?;
        Ok(())
    }

    fn compact(&self, group: u64, first: u64) -> Result<()> {
        self.engine.compact_to(group, first);
        Ok(())
    }

    fn purge(&self) -> Result<()> {
        self.engine.purge_expired_files()?;
        Ok(())
    }

    fn fetch(&self, group: u64, low: u64, high: u64, max_size: Option<u64>) -> Result<Vec<Entry>> {
        fetch(&self.engine, group, low, high, max_size)
    }
}
