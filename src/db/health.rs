//! Known corruption of SST files, and the control of RocksDB's compactions.
//!
//! RocksDB refuses all writes once a compaction has met a corrupt block. The store therefore tries
//! to find corruption first, in ordinary reads and in the [`scrub`], and then stops compacting the
//! affected column family.
//!
//! The compactions of a family can be off for three reasons:
//!
//! - They are *suspended* after a read has found corruption in the family, and resume when the
//!   whole family has been read without an error. A file records the corruption for the next open;
//!   see [`suspensions`].
//! - They are *deferred* after an open with scarce disk space, until their output fits or they are
//!   overdue.
//! - They are *paused* in the application's families while their output might not fit on the disk.
//!
//! There are two exceptions. In a family of segments, compactions can stay on as long as they are
//! trivial moves, which change the level of a file without copying it; see
//! [`SstHealth::set_compactions`]. In a borrowed database, the store never ends a suspension.

pub(crate) mod scrub;
pub(crate) mod suspensions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, RwLockWriteGuard};

use crate::config::{
    CorruptionCallback, CorruptionReport, GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY,
    has_segments,
};
use crate::db::health::suspensions::{Suspension, Suspensions};
use crate::db::rocks::families::Families;
use crate::db::rocks::options::AutoCompactions;
use crate::error::{CorruptionKind, Error, Result, RocksOp};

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
    /// Whether RocksDB's automatic compactions are off since an open with scarce disk space.
    is_deferred: AtomicBool,
    /// Whether the compactions of the application's families are off, because their output might
    /// not fit on the disk.
    is_application_paused: AtomicBool,
    on_corruption: Option<CorruptionCallback>,
    /// The number of reads that have failed for corruption.
    findings: AtomicU64,
    /// The groups in which such a read has failed since the open.
    suspect_groups: Mutex<BTreeSet<u64>>,
    /// The time at which the scrub last read the column family of the states.
    states_scrubbed_at: Mutex<Option<Instant>>,
}

impl SstHealth {
    pub(in crate::db) fn new(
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
            suspect_groups: Mutex::default(),
            states_scrubbed_at: Mutex::default(),
        })
    }

    /// Returns the health of a database that is only read. It neither suspends compactions nor
    /// reports corruption to the application.
    pub(in crate::db) fn without_reports(families: &Arc<Families>) -> Arc<Self> {
        let suspensions = None;
        let is_deferred = false;
        let on_corruption = None;
        SstHealth::new(families, suspensions, is_deferred, on_corruption)
    }

    /// Returns whether the database is open only for reading or for a repair.
    pub(in crate::db) fn is_for_tools(&self) -> bool {
        self.suspensions.is_none()
    }

    /// Makes the next open look for corruption in all families.
    pub(in crate::db) fn check_at_next_open(&self) {
        if let Some(suspensions) = &self.suspensions {
            suspensions.create_file();
        }
    }

    /// Returns whether the SST files of a family must not be compacted: one is known to be corrupt,
    /// or a tool has opened the database. Check this before a manual compaction, which RocksDB runs
    /// even if automatic compactions are off.
    pub(in crate::db) fn is_compaction_suspended(&self, family: &str) -> bool {
        match &self.suspensions {
            // A thread that begins or ends a suspension holds the upgradable lock until it has
            // changed RocksDB's option. Take the same lock to wait for that change.
            Some(suspensions) => suspensions.families.upgradable_read().contains_key(family),
            None => true,
        }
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

    /// Converts RocksDB's error from a read of `family`. If the error is corruption, also suspends
    /// the family's compactions, counts the finding, and notifies the application unless the family
    /// was already known to be corrupt.
    pub(in crate::db) fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error {
        let cause = error.to_string();

        // RocksDB reports an I/O error for the keys of a missing SST file, but lost data is
        // corruption. Only tools can open such a database.
        if self.is_for_tools() && self.families.lacks_sst(family) {
            let key = self.families.path().display().to_string();
            return Error::corruption(CorruptionKind::Database, key, "all SST files", cause);
        }

        let error = self.families.failed(RocksOp::Read)(error);
        if error.is_corruption() {
            let is_new = self.suspend(family, cause);
            let new_error = if is_new { Some(&error) } else { None };
            let group = None;
            self.found_corruption(group, Some(family), new_error);
        }
        error
    }

    /// Counts a read that has failed because of corruption in a group or in an SST file. If the
    /// corruption was not known before, the caller passes `new_error` for the application's
    /// callback.
    pub(crate) fn found_corruption(
        &self,
        group: Option<u64>,
        family: Option<&str>,
        new_error: Option<&Error>,
    ) {
        self.findings.fetch_add(1, Ordering::Relaxed);
        self.suspect_groups.lock().extend(group);

        if let Some(callback) = &self.on_corruption
            && let Some(error) = new_error
        {
            callback.call(&CorruptionReport {
                group,
                family: family.map(str::to_owned),
                cause: error.to_string(),
            });
        }
    }

    /// Returns the number of reads that have failed for corruption.
    pub(crate) fn findings(&self) -> u64 {
        self.findings.load(Ordering::Relaxed)
    }

    /// Returns the groups in which a read has found corruption, even if they are intact again.
    pub(crate) fn suspect_groups(&self) -> BTreeSet<u64> {
        self.suspect_groups.lock().clone()
    }

    /// Suspends the compactions of a corrupt family, and records the corruption for the next open.
    /// Returns whether the suspension is new; false if the database is read-only or open for a
    /// tool.
    fn suspend(&self, family: &str, cause: String) -> bool {
        let Some(suspensions) = &self.suspensions else {
            return false;
        };

        let mut families = suspensions.families.write();
        if let Some(suspension) = families.get_mut(family) {
            // The scrub has to start again to prove that the family is intact.
            suspension.intact_below.clear();
            return false;
        }

        let suspension = Suspension {
            cause: cause.clone(),
            intact_below: Vec::new(),
        };
        // Let readers see the corruption before the I/O below, which may stall on a failing disk.
        // Other nodes count this store as intact for as long as it reports no corruption.
        families.insert(family.to_owned(), suspension);
        let _changing = RwLockWriteGuard::downgrade_to_upgradable(families);

        self.set_compactions(family, AutoCompactions::Off);
        suspensions.create_file();
        log::error!("compactions of column family {family:?} are suspended: {cause}");
        true
    }

    /// Records that the keys in `[low, high)`, or from `low` on, were read without corruption.
    /// Ends the suspension of the family once such reads have covered all its keys in order.
    pub(in crate::db) fn resume_if_intact(&self, family: &str, low: &[u8], high: Option<&[u8]>) {
        let Some(suspensions) = &self.suspensions else {
            return;
        };
        if !suspensions.can_end() {
            return;
        }

        let mut families = suspensions.families.write();
        let Some(suspension) = families.get_mut(family) else {
            return;
        };
        let leaves_gap = low > suspension.intact_below.as_slice();
        if leaves_gap {
            return;
        }
        if let Some(high) = high {
            suspension.intact_below = high.to_vec();
            return;
        }

        // The reads have reached the end of the family.
        let mut families = RwLockWriteGuard::downgrade_to_upgradable(families);
        self.set_compactions(family, AutoCompactions::On);
        log::warn!("column family {family:?} is intact again; its compactions continue");

        let is_last_suspension = families.len() == 1;
        if is_last_suspension {
            suspensions.remove_file();
        }
        families.with_upgraded(|families| families.remove(family));
    }

    /// Scrubs the corrupt families of segments again, and ends the suspension of each intact one.
    /// Returns whether all of them are intact now.
    ///
    /// The reclaimer calls this after deleting SST files, which may have included the corrupt file.
    pub(in crate::db) fn recheck_segments(&self) -> bool {
        let mut are_intact = true;
        for SstCorruption { family, .. } in self.corruption() {
            if !has_segments(&family) {
                continue;
            }

            match self.scrub_family(&family) {
                Ok(()) => self.resume_if_intact(&family, b"", None),
                Err(_) => are_intact = false,
            }
        }
        are_intact
    }

    /// Scrubs all families, and starts the compactions of the intact ones. If all are intact,
    /// removes the file that records the corruption for the next open.
    ///
    /// A store with earlier corruption opens its database with compactions off, and then calls
    /// this.
    pub(in crate::db) fn resume_intact(&self) -> Result<()> {
        for family in self.families.names() {
            match self.scrub_family(family) {
                Ok(()) => self.set_compactions(family, AutoCompactions::On),
                // The failed read has suspended the family.
                Err(e) if e.is_corruption() => {}
                Err(e) => return Err(e),
            }
        }

        if self.corruption().is_empty()
            && let Some(suspensions) = &self.suspensions
        {
            suspensions.remove_file();
        }
        Ok(())
    }

    /// Lets new segments leave level 0 although the compactions are deferred, because they could not
    /// be dropped there. This has no effect on a family whose files overlap.
    pub(in crate::db) fn allow_trivial_moves(&self) {
        for family in [GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY] {
            self.set_compactions(family, AutoCompactions::On);
        }
    }

    /// Starts the deferred compactions of the families without known corruption.
    pub(in crate::db) fn end_deferral(&self) {
        self.is_deferred.store(false, Ordering::SeqCst);
        self.update_compactions(self.families.names().iter());
    }

    /// Pauses or continues the compactions of the application's families. Running ones finish.
    /// Returns whether they were paused before.
    pub(in crate::db) fn pause_application(&self, is_paused: bool) -> bool {
        let was_paused = self.is_application_paused.swap(is_paused, Ordering::SeqCst);
        if was_paused != is_paused {
            let change = if is_paused {
                "wait for disk space"
            } else {
                "continue"
            };
            log::info!("the compactions of the application's column families {change}");
            self.update_compactions(self.families.of_application());
        }
        was_paused
    }

    /// Switches compactions off in each of these families that is suspended, and on in the others,
    /// with the exceptions that `set_compactions` makes.
    fn update_compactions<'a>(&self, families: impl Iterator<Item = &'a String>) {
        let Some(suspensions) = &self.suspensions else {
            return;
        };

        // Unlike a read lock, the upgradable lock excludes a thread that is beginning or ending a
        // suspension. That thread sets the same option of RocksDB.
        let suspended = suspensions.families.upgradable_read();
        for family in families {
            let desired = if suspended.contains_key(family) {
                AutoCompactions::Off
            } else {
                AutoCompactions::On
            };
            self.set_compactions(family, desired);
        }
    }

    /// Switches RocksDB's automatic compactions of a family on or off.
    ///
    /// The result can differ from `desired`: compactions stay off while they wait for disk
    /// space, and can stay on in a family of segments if they are trivial moves, which change the
    /// level of a file without copying it.
    pub(in crate::db) fn set_compactions(&self, family: &str, desired: AutoCompactions) {
        let wants_on = desired == AutoCompactions::On;
        let Some(handle) = self.families.rocks.cf_handle(family) else {
            return;
        };

        // An SST file of segments can be dropped only after a compaction has moved it out of level
        // 0. Unless files overlap, that move reads and writes no data, so it is safe despite
        // corruption or scarce space. A corrupt family of group 0 is an exception: a later SST file
        // can overlap the corrupt one there, and RocksDB would then merge the two.
        let allows_trivial_moves = match family {
            SEGMENT_COLUMN_FAMILY => true,
            GROUP_ZERO_COLUMN_FAMILY => wants_on,
            _ => false,
        };
        let has_only_trivial_moves = allows_trivial_moves && !self.families.do_ssts_overlap(family);
        let may_compact =
            has_only_trivial_moves || (wants_on && !self.defers_compactions_of(family));

        let option_value = (!may_compact).to_string();
        let option = [("disable_auto_compactions", option_value.as_str())];
        // The option takes effect even if RocksDB cannot write its OPTIONS file.
        if let Err(e) = self.families.rocks.set_options_cf(&handle, &option) {
            log::warn!("cannot store the options of column family {family:?}: {e}");
        }
    }

    /// Returns whether any family that can hold log entries is known to have a corrupt SST file.
    /// Also returns true if a tool has opened the database, because corruption is not tracked then.
    pub(crate) fn may_logs_be_corrupt(&self) -> bool {
        let families = [
            &self.families.raft_family,
            GROUP_ZERO_COLUMN_FAMILY,
            SEGMENT_COLUMN_FAMILY,
        ];
        families
            .iter()
            .any(|family| self.is_compaction_suspended(family))
    }

    /// Returns whether RocksDB's compactions are still off after an open with scarce disk space.
    /// They would fill the disk with copies of entries before the application could compact its
    /// logs.
    pub(in crate::db) fn defers_compactions(&self) -> bool {
        self.is_deferred.load(Ordering::SeqCst)
    }

    /// Returns whether RocksDB's compactions of a family wait for disk space, for any reason.
    pub(in crate::db) fn defers_compactions_of(&self, family: &str) -> bool {
        let is_paused = self.is_application_paused.load(Ordering::SeqCst);
        self.defers_compactions() || (is_paused && !self.families.is_store_family(family))
    }
}
