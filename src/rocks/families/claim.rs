//! The state of callers' databases that outlives a store, within this process.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rocksdb::DB;

use crate::error::{Error, Reason, Result};

static CLAIMED: Mutex<BTreeSet<(usize, String)>> = Mutex::new(BTreeSet::new());

/// The open databases in which a store was poisoned, with the cause. Their memtables may hold
/// writes that are not on the disk, and a later sync would not show that.
static BARRED: Mutex<Vec<(Weak<DB>, Arc<str>)>> = Mutex::new(Vec::new());

/// Exclusive use of a column family in a caller's database: two stores on it could vote twice.
pub(in crate::rocks) struct FamilyClaim {
    family: (usize, String),
}

impl FamilyClaim {
    pub(in crate::rocks) fn new(rocks: &Arc<DB>, family: &str) -> Result<Self> {
        let is_same = |(other, _): &&(Weak<DB>, _)| other.as_ptr() == Arc::as_ptr(rocks);
        if let Some((_, cause)) = BARRED.lock().iter().find(is_same) {
            let reason = format!(
                "a store in this database has failed ({cause}); close the database and open it again"
            );
            return Err(Error(Reason::InvalidArgument {
                field: "db",
                reason,
            }));
        }
        // The store keeps the database alive, so the address stays unique.
        let family = (Arc::as_ptr(rocks).addr(), family.to_owned());
        if !CLAIMED.lock().insert(family.clone()) {
            return Err(Error(Reason::Locked {
                path: rocks.path().join(family.1),
            }));
        }
        Ok(FamilyClaim { family })
    }
}

impl Drop for FamilyClaim {
    fn drop(&mut self) {
        CLAIMED.lock().remove(&self.family);
    }
}

/// Refuses later claims in a database until it is closed.
pub(in crate::rocks) fn bar(rocks: &Arc<DB>, cause: Arc<str>) {
    let mut barred = BARRED.lock();
    barred.retain(|(other, _)| other.strong_count() > 0);
    barred.push((Arc::downgrade(rocks), cause));
}
