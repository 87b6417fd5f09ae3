//! The part of a sync that depends on who manages the files of the WAL.

use std::path::Path;

use crate::error::PoisonCause;
use crate::files::sync_marker::SyncMarker;

/// Keeps the evidence by which the next open knows how far the writes were synced.
pub(crate) trait WalKeeper: Send + Sync {
    /// Prepares a sync, and returns the position of the last write that it is sure to cover.
    fn begin_sync(&self) -> u64;

    /// Learns that the writes up to `position` are durable.
    fn end_sync(&self, _position: u64) {}

    /// Returns the marker that records these positions, if there is one.
    fn marker(&self) -> Option<&SyncMarker> {
        None
    }

    /// Returns the directory of the WALs, if the store knows it.
    fn dir(&self) -> Option<&Path> {
        None
    }

    /// Returns a name for the error message if the files of the WAL are known to be lost.
    fn detect_lost_wal(&self) -> Option<String> {
        None
    }

    /// Learns of the store's first failure.
    fn on_poison(&self, _cause: PoisonCause) {}
}
