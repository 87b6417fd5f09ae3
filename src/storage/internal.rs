//! The methods that only the other crates and the tests of this project call (feature `internal`).

use super::{RaftMachineStorage, RaftStore};
use crate::config::CorruptionReport;
use crate::error::Result;
use crate::rocks::health::scrub::ScrubPosition;
#[cfg(doc)]
use {super::Batch, crate::config::StoreOptions};

#[doc(hidden)]
impl RaftStore {
    /// Returns the database itself, for tests that corrupt or flush it.
    #[cfg(feature = "tools")]
    pub fn raw_database(&self) -> &crate::rocks::db::Database {
        self.inner.db.families.rocks()
    }

    /// Syncs, seals the newest segment, and waits until all memtables are in SST files. Does
    /// nothing after [`open_with_db`](Self::open_with_db). For tests.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub fn seal_segment(&self) -> Result<()> {
        self.inner.db.wal.seal()
    }

    /// Waits until the store's background work on SST files is idle. Blocks that work and backups
    /// until the result is dropped. For tests.
    #[must_use]
    pub fn pause_reclaiming(&self) -> impl Sized {
        self.inner.db.space.compactions.checkpoint.lock()
    }

    /// Waits until the store has freed the space that it can for its last refused write. For tests
    /// whose simulated time is faster than the store's threads.
    pub fn wait_for_reclaiming(&self) {
        self.inner.db.space.wait_for_reclaiming();
    }

    /// Leaves all later submitted writes unsynced until a call blocks behind them, as
    /// [`sync`](Self::sync) does. For tests.
    pub fn hold_syncs(&self) {
        self.inner.commits.hold_syncs();
    }

    /// Lets the first `writes` of [`Stats::writes`](crate::Stats::writes) complete despite
    /// [`hold_syncs`](Self::hold_syncs). For tests.
    pub fn allow_syncs_through(&self, writes: u64) {
        self.inner.commits.allow_syncs_through(writes);
    }

    /// Returns [`StoreOptions::write_queue_bytes`], the size of the unacknowledged writes at which
    /// [`Batch::submit`] blocks. A driver that must not block refuses proposals before that size.
    pub fn write_queue_bytes(&self) -> usize {
        self.inner.commits.bytes_max()
    }

    /// Checks a part of the SST files for corruption: reads about `bytes_max` bytes at `from`,
    /// while RocksDB compares each block with its checksum.
    ///
    /// To check all column families, begin with the default position, and pass each returned
    /// position to the next call until the result is `None`. The [background
    /// scrub](crate::StoreOptions::scrub_bytes_per_second) reads the files in the same way.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): an SST file is corrupt.
    /// [`ErrorKind::Failed`](crate::ErrorKind::Failed): an SST file could not be read.
    pub fn scrub(&self, from: &ScrubPosition, bytes_max: u64) -> Result<Option<ScrubPosition>> {
        self.inner.db.health.scrub(from, bytes_max)
    }

    /// Reports corruption that the store may not have seen, for example in a read through RocksDB's
    /// own handle. Starts a full-speed scrub unless one is running, whereas
    /// [`request_scrub`](Self::request_scrub) would restart a running one.
    pub fn suspect_corruption(&self) {
        self.inner.db.health.found_corruption(None, None, None);
    }

    /// Returns the reports of [`health`](Self::health) that concern column families, without a
    /// visit of each open group.
    pub fn sst_corruption(&self) -> Vec<CorruptionReport> {
        self.corrupt_families()
    }

    /// Returns whether to create a snapshot and compact the log now, because the snapshot might not
    /// fit on the disk later. A driver asks this in addition to its own limits for the log.
    ///
    /// `new_bytes` estimates the growth of the state. Pass the size of the entries that were
    /// applied since the driver last stored its state in order to compact the log.
    ///
    /// The store takes its largest snapshot file plus the SST files of the application as the size
    /// of the state. The result is true if the disk lacks space for a snapshot of that size plus
    /// twice `new_bytes`, which allows for the same growth again. It is false while `new_bytes` is
    /// less than an eighth of the state, so that a tight disk does not cause a snapshot after every
    /// few entries.
    pub fn may_outgrow_disk(&self, new_bytes: u64) -> bool {
        self.inner.db.space.may_outgrow(new_bytes)
    }
}

#[doc(hidden)]
impl RaftMachineStorage {
    /// Returns a number that rises each time this group turns from intact to corrupt, or `None`
    /// while [`RaftStore::health`] does not report the group.
    pub fn corruption_episode(&self) -> Option<u64> {
        self.group.log.corruption_episode()
    }

    /// Returns whether the entries from `index` on are all in memory, or there are none.
    ///
    /// If the first unapplied entry is not cached, `RawNode::ready` may wait for the disk. An async
    /// driver can then move that call to a thread that may block. The result is a hint, because a
    /// write of any group can evict the entries.
    pub fn is_cached_from(&self, index: u64) -> bool {
        self.group.log.is_cached_from(index)
    }

    /// Discards a snapshot even at the applied index, where the machine's data has to be durable.
    ///
    /// # Errors
    /// As [`discard_snapshot`](Self::discard_snapshot).
    pub fn discard_redundant_snapshot(&self, index: u64) -> Result<()> {
        self.discard_any_snapshot(index)
    }
}
