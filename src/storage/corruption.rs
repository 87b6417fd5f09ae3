//! The search for corruption in an open store.

use std::sync::Arc;

use super::RaftStore;
use crate::config::CorruptionReport;
use crate::error::Error;
use crate::log::scrub::Scrubber;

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

    /// The number of times that the [scrub](crate::StoreOptions::scrub) has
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

/// # Health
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

        let mut corruption = self.corrupt_families();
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

    /// Reads all SST files of the application's column families.
    ///
    /// # Errors
    /// A file is corrupt, or cannot be read.
    #[cfg(not(any(feature = "fork-jopemachine", feature = "fork-rmqtt")))]
    pub(crate) fn scrub_application(&self) -> crate::Result<()> {
        self.inner.db.health.scrub_application()
    }

    /// Returns the reports of [`Health::corruption`] that concern column families.
    fn corrupt_families(&self) -> Vec<CorruptionReport> {
        let corrupt_families = self.inner.db.health.corruption().into_iter();
        corrupt_families
            .map(|corruption| CorruptionReport {
                group: None,
                family: Some(corruption.family),
                cause: corruption.cause,
            })
            .collect()
    }

    /// Makes the background scrub read the whole store now, without pauses. Does nothing and
    /// returns false under [`ScrubPolicy::Off`](crate::ScrubPolicy::Off).
    pub fn request_scrub(&self) -> bool {
        let Some(scrubber) = &self.inner.scrubber else {
            return false;
        };

        scrubber.request();
        true
    }
}
