//! The methods that only the other crates and the tests of this project call (feature `internal`).

use raft::eraftpb::ConfState;

use super::{RaftMachineStorage, RaftStore};
use crate::db::ScrubPosition;
use crate::error::Result;

#[doc(hidden)]
impl RaftStore {
    /// Returns the database itself, for tests that corrupt or flush it.
    #[cfg(feature = "tools")]
    pub fn raw_database(&self) -> &crate::db::Database {
        self.inner.db.rocks()
    }

    /// Syncs, and waits until all memtables are in SST files, so that later entries go to a new
    /// file. Does nothing after [`open_with_db`](Self::open_with_db). For tests.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub fn seal_segment(&self) -> Result<()> {
        self.inner.db.seal()
    }

    /// Waits until the store's background work on SST files is idle. Blocks that work and backups
    /// until the result is dropped. For tests.
    #[must_use]
    pub fn pause_reclaiming(&self) -> impl Sized {
        // A backup holds this lock for its RocksDB checkpoint, and so does the background work
        // while it drops, moves or rewrites SST files.
        self.inner.db.pause_reclaiming()
    }

    /// Waits for the background work that frees disk space after a refused write. This is for tests
    /// whose simulated time runs faster than the store's threads.
    pub fn wait_for_reclaiming(&self) {
        self.inner.db.space().wait_for_reclaiming();
    }

    /// Delays the syncs of all writes that are submitted from now on, until a blocking call such as
    /// [`sync`](Self::sync) has to wait for them. For tests.
    pub fn hold_syncs(&self) {
        self.inner.commits.queue().hold_syncs();
    }

    /// Lets the first `writes` writes since the open be synced despite
    /// [`hold_syncs`](Self::hold_syncs). [`Stats::writes`](crate::Stats::writes) has the present
    /// count. For tests.
    pub fn allow_syncs_through(&self, writes: u64) {
        self.inner.commits.queue().allow_syncs_through(writes);
    }

    /// Returns the memory of the entries that asynchronous reads have loaded, and that no read has
    /// taken yet. For tests.
    pub fn fetched_bytes(&self) -> usize {
        match &*self.inner.fetcher.lock() {
            Some(fetcher) => fetcher.result_bytes(),
            None => 0,
        }
    }

    /// Checks a part of the SST files for corruption: reads about `bytes_max` bytes at `from`,
    /// while RocksDB compares each block with its checksum.
    ///
    /// To check all column families, begin with the default position, and pass each returned
    /// position to the next call until the result is `None`. The [background
    /// scrub](crate::StoreOptions::scrub) reads the files in the same way.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): an SST file is corrupt.
    /// [`ErrorKind::Failed`](crate::ErrorKind::Failed): an SST file could not be read.
    pub fn scrub(&self, from: &ScrubPosition, bytes_max: u64) -> Result<Option<ScrubPosition>> {
        self.inner.db.health().scrub(from, bytes_max)
    }
}

#[doc(hidden)]
impl RaftMachineStorage {
    /// Gives an empty group a configuration without a snapshot, for tests whose log has to begin at
    /// index 1. A later member cannot learn this configuration, so applications call `bootstrap`.
    ///
    /// # Errors
    /// The group has a term, a configuration or a log. Nothing was written.
    pub fn initialize_with_conf_state(&self, conf_state: impl Into<ConfState>) -> Result<()> {
        self.batch().initialize(conf_state).write()
    }
}
