//! The failures of a database: its poison, its slow calls, and its corrupt SST files.

use std::collections::BTreeSet;

use super::Db;
use crate::db::health::SstCorruption;
use crate::db::health::scrub::ScrubPosition;
use crate::db::wal::presence;
use crate::db::wal::timer::CallTimer;
use crate::error::{Error, Result};

/// # Poison and slow calls
impl Db {
    /// Returns an error if a write or sync has failed.
    #[inline]
    pub(crate) fn check_poison(&self) -> Result<()> {
        self.parts().wal.check_poison()
    }

    /// Returns the error of all operations after a failure.
    pub(crate) fn poisoned(&self) -> Error {
        self.parts().wal.poisoned()
    }

    /// Poisons the store after a panic in a write or sync, and returns the error for the caller.
    pub(crate) fn poison_after_panic(&self) -> Error {
        self.parts().wal.panicked()
    }

    /// Poisons the store if its files are no longer at their paths. Fails if it is poisoned.
    pub(crate) fn check_presence(&self) -> Result<()> {
        let parts = self.parts();
        presence::check(&parts.wal, &parts.presence)
    }

    /// Returns the timer of the writes to the WAL.
    pub(crate) fn write_timer(&self) -> &CallTimer {
        &self.parts().wal.write_timer
    }

    /// Returns the timer of the syncs of the WAL.
    pub(crate) fn sync_timer(&self) -> &CallTimer {
        &self.parts().wal.sync_timer
    }

    /// Returns the bytes per second to which RocksDB limits all writes, if it does.
    pub(crate) fn delayed_write_rate(&self) -> Option<u64> {
        self.parts().families.delayed_write_rate()
    }

    /// Makes the next sync fail after RocksDB has accepted its writes.
    #[cfg(test)]
    pub(crate) fn break_sync_marker(&self, dir: &std::path::Path) {
        let policy = crate::config::SyncMarkerPolicy::Strict;
        let marker = crate::files::sync_marker::SyncMarker::read_only(dir, policy).unwrap();
        self.parts().wal.faulty_marker.get_or_init(|| marker);
    }
}

/// # Corruption
impl Db {
    /// Returns the column families that are known to be corrupt.
    pub(crate) fn corrupt_families(&self) -> Vec<SstCorruption> {
        self.parts().health.corruption()
    }

    /// Returns whether a family that can hold log entries may have a corrupt SST file.
    pub(crate) fn may_logs_be_corrupt(&self) -> bool {
        self.parts().health.may_logs_be_corrupt()
    }

    /// Counts a read that has failed because of corruption. `new_error` is for the callback of the
    /// application, if the corruption was not known before.
    pub(crate) fn found_corruption(
        &self,
        group: Option<u64>,
        family: Option<&str>,
        new_error: Option<&Error>,
    ) {
        self.parts()
            .health
            .found_corruption(group, family, new_error)
    }

    /// Returns the number of reads that have failed for corruption.
    pub(crate) fn corruption_findings(&self) -> u64 {
        self.parts().health.findings()
    }

    /// Returns the groups in which a read has found corruption, even if they are intact again.
    pub(crate) fn suspect_groups(&self) -> BTreeSet<u64> {
        self.parts().health.suspect_groups()
    }

    /// Reads about `bytes_max` bytes of SST files. Returns the position of the next step, or `None`
    /// at the end of a pass.
    pub(crate) fn scrub(
        &self,
        from: &ScrubPosition,
        bytes_max: u64,
    ) -> Result<Option<ScrubPosition>> {
        self.parts().health.scrub(from, bytes_max)
    }

    /// Reads all SST files of one column family, and fails at the first error.
    #[cfg(feature = "tools")]
    pub(crate) fn scrub_family(&self, family: &str) -> Result<()> {
        self.parts().health.scrub_family(family)
    }

    /// Reads all SST files of the application's column families, which no open verifies.
    pub(crate) fn scrub_application(&self) -> Result<()> {
        self.parts().health.scrub_application()
    }

    /// Returns the highest key in the SST files of a family.
    pub(crate) fn last_sst_key(&self, family: &str) -> Option<Vec<u8>> {
        self.parts().families.last_sst_key(family)
    }

    /// Returns the group whose log has the key at `position`, if that log grows at the end of a key
    /// range of its own. Otherwise new entries are written at the end of their family.
    pub(crate) fn log_growing_at(&self, position: &ScrubPosition) -> Option<u64> {
        self.layout()
            .log_growing_at(&position.family, &position.key)
    }
}
