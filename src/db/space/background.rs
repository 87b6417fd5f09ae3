//! The disk space that RocksDB's flushes and compactions take.

/// The work that RocksDB does by itself, as far as the admission rule has to allow for it.
pub(crate) trait BackgroundWork: Send + Sync {
    /// Returns whether the store controls the flushes. Only then can it free the space that a
    /// refused write waits for, and only then does it refuse entries.
    fn can_make_room(&self) -> bool;

    /// Estimates the space that the store keeps reserved for the compactions of its families.
    fn compaction_bytes(&self) -> u64;

    /// Estimates the space for the flushes and compactions that no reservation covers, if a segment
    /// has `segment_bytes`.
    fn unreserved_bytes(&self, segment_bytes: u64) -> u64;
}
