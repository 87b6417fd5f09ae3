//! Known corruption of SST files. RocksDB refuses all writes once a compaction has met a corrupt
//! block, so the store does not compact a column family in which a read has found one.

pub(crate) mod scrub;
pub(super) mod suspensions;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, RwLockWriteGuard};

use crate::config::{
    CorruptionCallback, CorruptionReport, GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY,
    has_segments,
};
use crate::error::{CorruptionKind, Error, Result, RocksOp};
use crate::rocks::families::Families;
use crate::rocks::health::suspensions::{Suspension, Suspensions};

/// A column family with a corrupt SST file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SstCorruption {
    /// The column family.
    pub family: String,
    /// RocksDB's description of the first corruption that was found in it.
    pub cause: String,
}

/// The known corruption of a database. This type alone switches RocksDB's compactions on and off.
pub(crate) struct SstHealth {
    families: Arc<Families>,
    /// `None` if nothing is compacted: the database is read-only, or a tool has opened it.
    suspensions: Option<Suspensions>,
    /// Whether RocksDB's own compactions are off since an open with scarce disk space.
    is_deferred: AtomicBool,
    /// Whether those of the application's families are off, because their output may not fit.
    is_application_paused: AtomicBool,
    on_corruption: Option<CorruptionCallback>,
    /// The number of reads that have failed for corruption.
    findings: AtomicU64,
    states_scrubbed_at: Mutex<Option<Instant>>,
}

impl SstHealth {
    pub(super) fn new(
        families: &Arc<Families>,
        suspensions: Option<Suspensions>,
        is_deferred: bool,
        on_corruption: Option<CorruptionCallback>,
    ) -> Arc<Self> {
        Arc::new(SstHealth {
            families: Arc::clone(families),
            suspensions,
            is_deferred: AtomicBool::new(is_deferred),
            is_application_paused: AtomicBool::new(false),
            on_corruption,
            findings: AtomicU64::new(0),
            states_scrubbed_at: Mutex::default(),
        })
    }

    pub(super) fn is_for_tools(&self) -> bool {
        self.suspensions.is_none()
    }

    /// Makes the next open look for corruption in all families.
    pub(super) fn check_at_next_open(&self) {
        self.suspensions.iter().for_each(Suspensions::create_file);
    }

    /// Returns whether the SST files of a family must not be compacted: one is known to be corrupt,
    /// or a tool has opened the database. RocksDB does not refuse manual compactions by itself.
    pub(crate) fn is_compaction_suspended(&self, family: &str) -> bool {
        let suspensions = self.suspensions.as_ref();
        suspensions
            .is_none_or(|suspensions| suspensions.families.upgradable_read().contains_key(family))
    }

    /// Returns the families that are known to be corrupt.
    pub(crate) fn corruption(&self) -> Vec<SstCorruption> {
        let Some(suspensions) = &self.suspensions else {
            return Vec::new();
        };
        let families = suspensions.families.read();
        let corruption = families.iter().map(|(family, suspension)| SstCorruption {
            family: family.clone(),
            cause: suspension.cause.clone(),
        });
        corruption.collect()
    }

    /// Converts the error of a read; corruption suspends the compactions of the family.
    pub(super) fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error {
        let cause = error.to_string();
        // Only tools open a database that lacks an SST file, and RocksDB then reports an I/O error
        // for its keys.
        if self.is_for_tools() && self.families.lacks_sst(family) {
            let key = self.families.path().display().to_string();
            return Error::corruption(CorruptionKind::Database, key, "all SST files", cause);
        }
        let error = self.families.failed(RocksOp::Read)(error);
        if error.is_corruption() {
            self.found_corruption(
                None,
                Some(family),
                self.suspend(family, cause).then_some(&error),
            );
        }
        error
    }

    /// Counts a read that has failed because of corruption in a group or in an SST file, and
    /// reports the corruption if it is new.
    pub(crate) fn found_corruption(
        &self,
        group: Option<u64>,
        family: Option<&str>,
        new: Option<&Error>,
    ) {
        self.findings.fetch_add(1, Ordering::Relaxed);
        if let Some((callback, error)) = self.on_corruption.as_ref().zip(new) {
            let (family, cause) = (family.map(str::to_owned), error.to_string());
            callback.call(&CorruptionReport {
                group,
                family,
                cause,
            });
        }
    }

    /// Returns the number of reads that have failed for corruption.
    pub(crate) fn findings(&self) -> u64 {
        self.findings.load(Ordering::Relaxed)
    }

    /// Returns whether the family was not suspended before.
    fn suspend(&self, family: &str, cause: String) -> bool {
        let Some(suspensions) = &self.suspensions else {
            return false;
        };
        let mut families = suspensions.families.write();
        if let Some(known) = families.get_mut(family) {
            known.intact_below.clear();
            return false;
        }
        let suspension = Suspension {
            cause: cause.clone(),
            intact_below: Vec::new(),
        };
        // Publish the corruption before the I/O, which may stall on this disk. Until then, other
        // nodes count this store as intact.
        families.insert(family.to_owned(), suspension);
        let _changing = RwLockWriteGuard::downgrade_to_upgradable(families);
        self.set_compactions(family, false);
        suspensions.create_file();
        log::error!("compactions of column family {family:?} are suspended: {cause}");
        true
    }

    /// Records that the keys in `[low, high)`, or from `low` on, were read without corruption.
    pub(super) fn record_intact(&self, family: &str, low: &[u8], high: Option<&[u8]>) {
        // The owner of a database may have switched compactions off itself.
        let Some(suspensions) = self
            .suspensions
            .as_ref()
            .filter(|_| !self.families.is_borrowed())
        else {
            return;
        };
        let mut families = suspensions.families.write();
        let known = families.get_mut(family);
        let Some(known) = known.filter(|known| low <= known.intact_below.as_slice()) else {
            return;
        };
        if let Some(high) = high {
            known.intact_below = high.to_vec();
            return;
        }
        let mut families = RwLockWriteGuard::downgrade_to_upgradable(families);
        self.set_compactions(family, true);
        log::warn!("column family {family:?} is intact again; its compactions continue");
        if families.len() == 1 {
            suspensions.remove_file();
        }
        families.with_upgraded(|families| families.remove(family));
    }

    /// Reads the corrupt families of segments again, after a drop. Returns whether none is corrupt
    /// any more.
    pub(crate) fn recheck_segments(&self) -> bool {
        let mut corrupt = self.corruption();
        corrupt.retain(|SstCorruption { family, .. }| {
            has_segments(family)
                && self
                    .scrub_family(family)
                    .map(|()| self.record_intact(family, b"", None))
                    .is_err()
        });
        corrupt.is_empty()
    }

    /// Starts the compactions of the intact families, in a database that was opened without any.
    pub(super) fn resume_intact(&self) -> Result<()> {
        for family in self.families.names() {
            match self.scrub_family(family) {
                Ok(()) => self.set_compactions(family, true),
                Err(e) if e.is_corruption() => {}
                Err(e) => return Err(e),
            }
        }
        if self.corruption().is_empty() {
            self.suspensions.iter().for_each(Suspensions::remove_file);
        }
        Ok(())
    }

    /// Starts the deferred compactions of the families without known corruption.
    pub(super) fn enable_unsuspended(&self) {
        self.is_deferred.store(false, Ordering::SeqCst);
        self.update_compactions(self.families.names().iter());
    }

    /// Pauses or continues the compactions of the application's families. Running ones go on.
    pub(super) fn pause_application(&self, is_paused: bool) {
        if self.is_application_paused.swap(is_paused, Ordering::SeqCst) != is_paused {
            let change = if is_paused {
                "wait for disk space"
            } else {
                "continue"
            };
            log::info!("the compactions of the application's column families {change}");
            self.update_compactions(self.families.of_application());
        }
    }

    fn update_compactions<'a>(&self, families: impl Iterator<Item = &'a String>) {
        let Some(suspensions) = &self.suspensions else {
            return;
        };
        let suspended = suspensions.families.upgradable_read();
        for family in families {
            self.set_compactions(family, !suspended.contains_key(family));
        }
    }

    pub(super) fn set_compactions(&self, family: &str, is_enabled: bool) {
        let Some(handle) = self.families.rocks.cf_handle(family) else {
            return;
        };
        // A move out of level 0 reads and copies nothing, and no SST file can be dropped before it.
        // A later SST file of group 0 can overlap a corrupt one.
        let only_moves = (family == SEGMENT_COLUMN_FAMILY || (is_enabled && has_segments(family)))
            && !self.families.do_ssts_overlap(family);
        let is_disabled =
            (!only_moves && (!is_enabled || self.defers_compactions_of(family))).to_string();
        let option = [("disable_auto_compactions", is_disabled.as_str())];
        // The option takes effect even if RocksDB cannot write its OPTIONS file.
        if let Err(e) = self.families.rocks.set_options_cf(&handle, &option) {
            log::warn!("cannot store the options of column family {family:?}: {e}");
        }
    }

    pub(crate) fn are_logs_suspended(&self) -> bool {
        let families = [
            &self.families.log,
            GROUP_ZERO_COLUMN_FAMILY,
            SEGMENT_COLUMN_FAMILY,
        ];
        families
            .iter()
            .any(|family| self.is_compaction_suspended(family))
    }

    /// Returns whether RocksDB's compactions are off, because they would fill the disk with copies
    /// of entries before the application can delete them.
    pub(crate) fn defers_compactions(&self) -> bool {
        self.is_deferred.load(Ordering::SeqCst)
    }

    /// Returns whether RocksDB's compactions of a family wait for disk space, for any reason.
    pub(super) fn defers_compactions_of(&self, family: &str) -> bool {
        let is_paused = self.is_application_paused.load(Ordering::SeqCst);
        self.defers_compactions() || (is_paused && !self.families.has_records(family))
    }
}
