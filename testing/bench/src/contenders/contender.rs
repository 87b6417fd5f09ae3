//! The interface of all contenders.

use std::sync::Arc;

use anyhow::{Result, bail};
use raft_rocks::raft::eraftpb::{Entry, HardState};

/// Options of a contender.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Number of groups, with the ids `0..groups`.
    pub groups: u64,
    /// Whether appends are synced. Loads that prepare long logs or count written bytes do not sync,
    /// because the kernel would count the last page of the file again after each sync.
    pub synced: bool,
    /// Whether to preallocate files, if the contender supports that.
    pub prefill: bool,
    /// Size of reused and preallocated files.
    pub file_bytes: u64,
    /// Size of the entries that sliding logs keep, or 0.
    pub live_bytes: u64,
    /// Whether the entries are text, which the users of each contender would let it compress.
    pub has_text: bool,
}

impl Default for Setup {
    /// Returns the setup for one group with synced appends.
    fn default() -> Self {
        Setup {
            groups: 1,
            synced: true,
            prefill: false,
            file_bytes: 64 << 20,
            live_bytes: 0,
            has_text: false,
        }
    }
}

impl Setup {
    /// Returns the setup for synced appends to logs that keep `live_bytes`. Short logs get smaller
    /// files, which saves the peers disk space and time at a restart.
    pub fn sliding(groups: u64, live_bytes: u64) -> Self {
        Setup {
            groups,
            file_bytes: live_bytes.clamp(16 << 20, 64 << 20),
            live_bytes,
            ..Setup::default()
        }
    }

    /// Returns the same setup with appends that are not synced.
    pub fn unsynced(self) -> Self {
        Setup {
            synced: false,
            ..self
        }
    }
}

/// A callback that runs when a submitted append is durable or has failed.
pub type Done = Box<dyn FnOnce(Result<()>) + Send>;

/// A group with the contents of its append.
pub type Append = (u64, Vec<Entry>, Option<HardState>);

/// A log store.
pub trait Contender: Send + Sync {
    /// Appends entries and returns when they are durable. May take the contents of `entries`.
    fn append(
        &self,
        group: u64,
        entries: &mut Vec<Entry>,
        hard_state: Option<&HardState>,
    ) -> Result<()>;

    /// Appends entries without waiting; calls `done` when they are durable.
    fn submit(
        &self,
        _group: u64,
        _entries: Vec<Entry>,
        _hard_state: Option<HardState>,
        _done: Done,
    ) -> Result<()> {
        bail!("this contender has no asynchronous appends")
    }

    /// Appends to several groups in one write, and returns when it is durable.
    fn append_all(&self, _appends: &[Append]) -> Result<()> {
        bail!("this contender has no batches of several groups")
    }

    /// Closes the last handle, and leaves as little as possible to the next open.
    fn close(self: Arc<Self>) -> Result<()> {
        Ok(())
    }

    /// Sets the applied index, if the store has one.
    fn set_applied(&self, _group: u64, _index: u64) -> Result<()> {
        Ok(())
    }

    /// Deletes the entries before `first`.
    fn compact(&self, _group: u64, _first: u64) -> Result<()> {
        Ok(())
    }

    /// Frees the space of deleted entries, if the store does not do that by itself.
    fn purge(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the entries `[low, high)` up to about `max_size` bytes, but at least one.
    fn fetch(
        &self,
        _group: u64,
        _low: u64,
        _high: u64,
        _max_size: Option<u64>,
    ) -> Result<Vec<Entry>> {
        bail!("this contender has no reads")
    }
}
