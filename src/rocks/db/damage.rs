//! Known damage of tables. RocksDB refuses all writes once a compaction has met a damaged block, so
//! the store does not compact a column family in which a read has found one.

use std::sync::atomic::Ordering;

use parking_lot::RwLockWriteGuard;

use super::Db;
use super::suspensions::{Suspension, Suspensions};
use crate::config::DamageReport;
use crate::error::{Error, Result, RocksOp};

/// A column family with a damaged table; see [`RaftStore::damage`](crate::RaftStore::damage).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableDamage {
    /// The column family.
    pub family: String,
    /// RocksDB's description of the first damage that was found in it.
    pub cause: String,
}

impl Db {
    /// Returns whether the tables of a family must not be compacted: one is known to be damaged, or a
    /// tool has opened the database. RocksDB does not refuse manual compactions by itself.
    pub(crate) fn is_compaction_suspended(&self, family: &str) -> bool {
        let suspensions = self.suspensions.as_ref();
        suspensions
            .is_none_or(|suspensions| suspensions.families.upgradable_read().contains_key(family))
    }

    /// Returns the families that are known to be damaged.
    pub(crate) fn damage(&self) -> Vec<TableDamage> {
        let Some(suspensions) = &self.suspensions else {
            return Vec::new();
        };
        let families = suspensions.families.read();
        let damage = families.iter().map(|(family, suspension)| TableDamage {
            family: family.clone(),
            cause: suspension.cause.clone(),
        });
        damage.collect()
    }

    /// Converts the error of a read; damage suspends the compactions of the family.
    pub(super) fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error {
        let cause = error.to_string();
        let error = self.failed(RocksOp::Read)(error);
        if error.is_damage() {
            self.found_damage(None, self.suspend(family, cause).then_some(&error));
        }
        error
    }

    /// Counts a read that has failed for damage in a group or in a table, and reports the damage if it is new.
    pub(crate) fn found_damage(&self, group: Option<u64>, new: Option<&Error>) {
        self.findings.fetch_add(1, Ordering::Relaxed);
        if let Some((callback, error)) = self.on_damage.as_ref().zip(new) {
            let cause = error.to_string();
            callback.call(&DamageReport { group, cause });
        }
    }

    /// Returns the number of reads that have failed for damage.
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
        // Before the I/O, which may stall on this disk: other nodes rely on a store that reports no damage.
        families.insert(family.to_owned(), suspension);
        let _changing = RwLockWriteGuard::downgrade_to_upgradable(families);
        self.set_compactions(family, false);
        suspensions.create_file();
        log::error!("compactions of column family {family:?} are suspended: {cause}");
        true
    }

    /// Records that the keys in `[low, high)`, or from `low` on, were read without damage.
    pub(super) fn record_intact(&self, family: &str, low: &[u8], high: Option<&[u8]>) {
        // The owner of a database may have switched compactions off itself.
        let Some(suspensions) = self.suspensions.as_ref().filter(|_| self.claim.is_none()) else {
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

    /// Starts the compactions of the intact families, in a database that was opened without any.
    pub(super) fn resume_intact<'a>(&self, families: impl Iterator<Item = &'a str>) -> Result<()> {
        for family in families {
            match self.scrub_family(family) {
                Ok(()) => self.set_compactions(family, true),
                Err(e) if e.is_damage() => {}
                Err(e) => return Err(e),
            }
        }
        if self.damage().is_empty() {
            self.suspensions.iter().for_each(Suspensions::remove_file);
        }
        Ok(())
    }

    /// Starts the deferred compactions of the families without known damage.
    pub(super) fn enable_unsuspended(&self) {
        let Some(suspensions) = &self.suspensions else {
            return;
        };
        let suspended = suspensions.families.upgradable_read();
        for family in self.families() {
            self.set_compactions(family, !suspended.contains_key(family));
        }
    }

    fn set_compactions(&self, family: &str, is_enabled: bool) {
        let Some(handle) = self.rocks.cf_handle(family) else {
            return;
        };
        let is_disabled = (!is_enabled || self.defers_compactions()).to_string();
        let option = [("disable_auto_compactions", is_disabled.as_str())];
        // The option takes effect even if RocksDB cannot write its OPTIONS file.
        if let Err(e) = self.rocks.set_options_cf(&handle, &option) {
            log::warn!("cannot store the options of column family {family:?}: {e}");
        }
    }
}
