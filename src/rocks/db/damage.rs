//! Known damage of tables. RocksDB refuses all writes once a compaction has met a damaged block, so
//! the store does not compact a column family in which a read has found one.

use super::Db;
use super::suspensions::{Suspension, Suspensions};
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
        suspensions.is_none_or(|suspensions| suspensions.families.lock().contains_key(family))
    }

    /// Returns the families that are known to be damaged.
    pub(crate) fn damage(&self) -> Vec<TableDamage> {
        let Some(suspensions) = &self.suspensions else {
            return Vec::new();
        };
        let families = suspensions.families.lock();
        let damage = families.iter().map(|(family, suspension)| TableDamage {
            family: family.clone(),
            cause: suspension.cause.clone(),
        });
        damage.collect()
    }

    /// Converts the error of a read; damage suspends the compactions of the family.
    pub(super) fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error {
        if error.kind() == rocksdb::ErrorKind::Corruption {
            self.suspend(family, error.to_string());
        }
        self.failed(RocksOp::Read)(error)
    }

    fn suspend(&self, family: &str, cause: String) {
        let Some(suspensions) = &self.suspensions else {
            return;
        };
        let mut families = suspensions.families.lock();
        if let Some(known) = families.get_mut(family) {
            known.intact_below.clear();
            return;
        }
        self.set_compactions(family, false);
        suspensions.create_file();
        log::error!("compactions of column family {family:?} are suspended: {cause}");
        let suspension = Suspension {
            cause,
            intact_below: Vec::new(),
        };
        families.insert(family.to_owned(), suspension);
    }

    /// Records that the keys in `[low, high)`, or from `low` on, were read without damage.
    pub(super) fn record_intact(&self, family: &str, low: &[u8], high: Option<&[u8]>) {
        // The owner of a database may have switched compactions off itself.
        let Some(suspensions) = self.suspensions.as_ref().filter(|_| self.claim.is_none()) else {
            return;
        };
        let mut families = suspensions.families.lock();
        let known = families.get_mut(family);
        let Some(known) = known.filter(|known| low <= known.intact_below.as_slice()) else {
            return;
        };
        if let Some(high) = high {
            known.intact_below = high.to_vec();
            return;
        }
        families.remove(family);
        self.set_compactions(family, true);
        log::warn!("column family {family:?} is intact again; its compactions continue");
        if families.is_empty() {
            suspensions.remove_file();
        }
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
        let suspended = suspensions.families.lock();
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
