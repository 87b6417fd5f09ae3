//! The counters of a store.

use super::RaftStore;

/// The state of a store's write queue, and counters since the open; see [`RaftStore::stats`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// The groups that were [opened](RaftStore::group), and not destroyed since.
    pub open_groups: usize,
    /// The writes of all groups that are accepted and not acknowledged yet.
    pub queued_writes: usize,
    /// The bytes of the queued writes. Slow your proposals down before they reach
    /// [`write_queue_bytes`](crate::StoreOptions::write_queue_bytes), at which writes block.
    pub queued_bytes: usize,
    /// The accepted writes.
    pub writes: u64,
    /// The batches that were written to the WAL. Concurrent writes share a batch, and a write
    /// without changes needs none.
    pub batches: u64,
    /// The batches that a blocking caller has written on its own thread, because the queue was
    /// empty.
    pub inline_batches: u64,
    /// The syncs of the WAL for writes, for calls of `sync`, and for the interval of the fsync
    /// policy.
    pub syncs: u64,
    /// The number of times that a write has waited for queue capacity. If it grows, the queue is
    /// too small for the load, or the disk is too slow.
    pub stalls: u64,
    /// All syncs of the WAL that the store has requested, including those of background work.
    pub wal_syncs: u64,
    /// The bytes of the batches that were written to WALs.
    pub wal_bytes: u64,
    /// The syncs of the sync marker.
    pub sync_marker_syncs: u64,
    /// The segments that were sealed. Each one starts a new WAL.
    pub segments_sealed: u64,
    /// The SST files whose last live entries were moved to a newer segment.
    pub segments_moved: u64,
    /// The SST files that were dropped because they had no live entry.
    pub segments_dropped: u64,
}

/// # Statistics
impl RaftStore {
    /// Returns the state of the write queue and the counters, from memory.
    /// [`disk_usage`](Self::disk_usage) measures the files.
    pub fn stats(&self) -> Stats {
        let queue = self.inner.commits.queue();
        let backlog = queue.backlog();
        let commits = queue.stats();
        let wal = self.inner.db.wal();
        let segments = self.inner.db.segment_counts();

        Stats {
            open_groups: self.inner.groups.len(),
            queued_writes: backlog.writes,
            queued_bytes: backlog.bytes,
            writes: commits.writes,
            batches: commits.batches,
            inline_batches: commits.inline,
            syncs: commits.syncs,
            stalls: commits.stalls,
            wal_syncs: wal.syncs(),
            wal_bytes: wal.written_bytes(),
            sync_marker_syncs: wal.marker_syncs(),
            segments_sealed: segments.sealed,
            segments_moved: segments.moved,
            segments_dropped: segments.dropped,
        }
    }
}
