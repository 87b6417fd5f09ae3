//! Keeps a store out of a borrowed database if its column family is in use, or if an earlier store
//! has failed there. These facts must be known to all stores of the process, so they are static.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rocksdb::DB;

use crate::error::{Error, PoisonCause, Reason, Result};

/// The column families that an open store is using.
static CLAIMED_FAMILIES: Mutex<BTreeSet<FamilyId>> = Mutex::new(BTreeSet::new());

/// The open databases that accept no new store.
static BARRED_DATABASES: Mutex<Vec<BarredDatabase>> = Mutex::new(Vec::new());

/// Identifies a column family within this process.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FamilyId {
    /// The store keeps its database alive, so no other database can get the same address.
    database_address: usize,
    name: String,
}

/// A database in which a store was poisoned. Its memtables may hold writes that never reached the
/// disk. A new store would take those for durable, because a later sync can still succeed.
struct BarredDatabase {
    rocks: Weak<DB>,
    cause: PoisonCause,
}

/// Exclusive use of a column family in a borrowed database: two stores on it could vote twice.
pub(crate) struct FamilyClaim {
    family: FamilyId,
}

impl FamilyClaim {
    /// Claims a family until the result is dropped. Fails if the database is barred, or if another
    /// store has claimed the family.
    pub(crate) fn new(rocks: &Arc<DB>, family: &str) -> Result<Self> {
        let is_same = |database: &&BarredDatabase| database.rocks.as_ptr() == Arc::as_ptr(rocks);
        if let Some(BarredDatabase { cause, .. }) = BARRED_DATABASES.lock().iter().find(is_same) {
            let reason = format!(
                "a store in this database has failed ({cause}); close the database and open it again"
            );
            return Err(Error(Reason::InvalidArgument {
                field: "db",
                reason,
            }));
        }

        let family = FamilyId {
            database_address: Arc::as_ptr(rocks).addr(),
            name: family.to_owned(),
        };
        if !CLAIMED_FAMILIES.lock().insert(family.clone()) {
            return Err(Error(Reason::Locked {
                path: rocks.path().join(family.name),
            }));
        }

        Ok(FamilyClaim { family })
    }
}

impl Drop for FamilyClaim {
    fn drop(&mut self) {
        CLAIMED_FAMILIES.lock().remove(&self.family);
    }
}

/// Records that a store in this database was poisoned by `cause`. All later claims in the database
/// fail until it is closed.
pub(crate) fn bar(rocks: &Arc<DB>, cause: PoisonCause) {
    let mut databases = BARRED_DATABASES.lock();
    // Forget the databases that have been closed meanwhile.
    databases.retain(|database| database.rocks.strong_count() > 0);
    databases.push(BarredDatabase {
        rocks: Arc::downgrade(rocks),
        cause,
    });
}
