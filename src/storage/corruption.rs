//! The search for corruption in an open store.

use std::sync::Arc;

use super::{RaftMachineStorage, RaftStore};
use crate::config::CorruptionReport;
use crate::error::{Error, Result};
use crate::log::scrub::Scrubber;
use crate::rocks::health::scrub::ScrubPosition;

/// The failures and the corruption that an open store knows of; see [`RaftStore::health`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Health {
    /// The error that every write gets if the store is poisoned. A failed write or sync poisons it.
    /// So does the deletion, move or replacement of its directory, which a thread notices within a
    /// second.
    pub failure: Option<Error>,

    /// The error of entries for which the disk [lacks space](RaftStore::check_space). The check
    /// uses the size of the entries that were refused last, or else a minimal size. The field
    /// returns to `None` when they fit, without a reopen.
    pub storage_full: Option<Error>,

    /// The first corruption that a read or the scrub has found in each column family, and then in
    /// each open group.
    ///
    /// A corrupt family accepts writes, but is not compacted, because RocksDB would then refuse all
    /// writes. A corrupt group accepts writes, but as a leader it cannot send the corrupt data. The
    /// next open verifies such a group in full, and refuses it.
    ///
    /// A report lasts until the scrub or an open has read the whole family or group without
    /// corruption, for example after the corrupt entry was compacted. After
    /// [`RaftStore::open_with_db`], the report of a family lasts until the application opens the
    /// database again.
    pub corruption: Vec<CorruptionReport>,

    /// The description of corruption that the scrub has confirmed with a second read from the disk.
    /// Wait for it before you replace a node, because a single failed read can be transient.
    pub confirmed_corruption: Option<String>,

    /// The error of a read that has failed twice in the scrub without proving corruption, for
    /// example on a bad sector. The scrub then skips the rest of that group or of the SST files.
    /// The next pass without such a failure clears the field.
    pub scrub_failure: Option<String>,

    /// The number of times that the [scrub](crate::StoreOptions::scrub_bytes_per_second) has
    /// reached the end of the store.
    pub scrub_passes: u64,
}

impl Health {
    /// Returns whether the store knows of no failure, no lack of space and no corruption.
    pub fn is_ok(&self) -> bool {
        self.failure.is_none()
            && self.storage_full.is_none()
            && self.corruption.is_empty()
            && self.confirmed_corruption.is_none()
            && self.scrub_failure.is_none()
    }
}

impl RaftStore {
    /// Returns the known failures and corruption. It reads no file, and visits each open group.
    pub fn health(&self) -> Health {
        let scrub = self
            .inner
            .scrubber
            .as_ref()
            .map(Scrubber::status)
            .unwrap_or_default();

        // Visit the open groups in the order of their ids.
        let groups = &self.inner.groups;
        let first_log_from = |id| groups.read_next(id, |group| Arc::clone(&group.log));
        let open_logs = std::iter::successors(first_log_from(0), |log| {
            first_log_from(log.group().checked_add(1)?)
        });

        let mut corruption = self.sst_corruption();
        for log in open_logs {
            if let Some(cause) = log.corruption() {
                corruption.push(CorruptionReport {
                    group: Some(log.group()),
                    family: None,
                    cause,
                });
            }
        }

        Health {
            failure: self.inner.db.wal.check_poison().err(),
            storage_full: self.inner.db.space.check_health().err(),
            corruption,
            confirmed_corruption: scrub.corruption,
            scrub_failure: scrub.failure,
            scrub_passes: scrub.passes,
        }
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
    #[doc(hidden)]
    pub fn scrub(&self, from: &ScrubPosition, bytes_max: u64) -> Result<Option<ScrubPosition>> {
        self.inner.db.health.scrub(from, bytes_max)
    }

    /// Reads all SST files of the application's column families.
    ///
    /// # Errors
    /// As [`scrub`](Self::scrub).
    pub(crate) fn scrub_application(&self) -> Result<()> {
        self.inner.db.health.scrub_application()
    }

    /// Returns the reports of [`Health::corruption`] that concern column families. This is cheaper
    /// than [`health`](Self::health), which visits each open group.
    pub fn sst_corruption(&self) -> Vec<CorruptionReport> {
        let corrupt_families = self.inner.db.health.corruption().into_iter();
        corrupt_families
            .map(|corruption| CorruptionReport {
                group: None,
                family: Some(corruption.family),
                cause: corruption.cause,
            })
            .collect()
    }

    /// Reports corruption that the store may not have seen, for example in a read through RocksDB's
    /// own handle. Starts a full-speed scrub unless one is running, whereas
    /// [`request_scrub`](Self::request_scrub) would restart a running one.
    pub fn suspect_corruption(&self) {
        self.inner.db.health.found_corruption(None, None, None);
    }

    /// Makes the background scrub read the whole store now, without pauses. Returns false if the
    /// background scrub is disabled.
    pub fn request_scrub(&self) -> bool {
        let Some(scrubber) = &self.inner.scrubber else {
            return false;
        };

        scrubber.request();
        true
    }
}

impl RaftMachineStorage {
    /// Returns a number that rises each time this group turns from intact to corrupt, or `None`
    /// while [`Health::corruption`] does not report the group.
    pub fn corruption_episode(&self) -> Option<u64> {
        self.group.log.corruption_episode()
    }
}
