//! The search for damage in an open store.

use super::{RaftMachineStorage, RaftStore};
use crate::error::Result;
use crate::log::scrub::{ScrubStatus, Scrubber};
use crate::rocks::db::health::TableDamage;
use crate::rocks::db::health::scrub::ScrubPosition;

impl RaftStore {
    /// Reads about `bytes_max` bytes of the tables of all column families from a position on, and
    /// returns the next one, or `None` at the end. RocksDB compares each block with its checksum. The
    /// [background scrub](crate::StoreOptions::scrub_bytes_per_second) calls this at intervals.
    ///
    /// Blocks in the page cache are not read from the disk.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): a table is damaged.
    /// [`ErrorKind::Failed`](crate::ErrorKind::Failed): a table could not be read.
    #[doc(hidden)]
    pub fn scrub(&self, from: &ScrubPosition, bytes_max: u64) -> Result<Option<ScrubPosition>> {
        self.inner.db.health.scrub(from, bytes_max)
    }

    /// Returns the column families in which a read or the [scrub](Self::scrub) has found a damaged
    /// table. The store does not compact them, because RocksDB would then refuse all writes: they
    /// accept writes, but free no space.
    ///
    /// This lasts until the scrub or an open has read the whole family without damage; after
    /// [`with_db`](Self::with_db), until the caller opens the database again.
    pub fn damage(&self) -> Vec<TableDamage> {
        self.inner.db.health.damage()
    }

    /// Returns the results of the [background scrub](crate::StoreOptions::scrub_bytes_per_second), `None` if the
    /// store has none.
    pub fn scrub_status(&self) -> Option<ScrubStatus> {
        self.inner.scrubber.as_ref().map(Scrubber::status)
    }

    /// Reports damage that the store may not have seen, such as that of a read through RocksDB's own handle.
    /// The background scrub then confirms it. Unlike a request, a report does not restart a pass without pauses.
    #[doc(hidden)]
    pub fn suspect_damage(&self) {
        self.inner.db.health.found_damage(None, None);
    }

    /// Makes the background scrub read the whole store now, without pauses. Returns false if the store has none.
    pub fn request_scrub(&self) -> bool {
        let scrubber = self.inner.scrubber.as_ref();
        scrubber.map(Scrubber::request).is_some()
    }
}

impl RaftMachineStorage {
    /// Returns the description of the first damaged entry or snapshot that a read or the background scrub has found
    /// in this group. The group accepts writes, but as a leader it cannot send this data to a follower.
    ///
    /// The damage is recorded on the disk, so the next open [verifies](crate::VerifyOnOpen) the whole group and
    /// refuses it. That ends once the scrub or an open has read the whole group without damage, for example after
    /// a compaction has deleted the entry.
    pub fn damage(&self) -> Option<String> {
        self.group.log.damage()
    }
}
