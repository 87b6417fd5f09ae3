//! The database of a store, made of parts that each own their state.

mod backup;
mod claim;
mod close;
pub(crate) mod families;
pub(crate) mod health;
mod open;
pub(crate) mod reader;
mod space;
mod state_family;
mod suspensions;
pub(crate) mod tables;
pub(crate) mod wal;
mod wal_switch;

use std::borrow::Borrow;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use self::families::Families;
use self::health::Health;
use self::space::Space;
use self::tables::Tables;
use self::wal::Wal;
use crate::error::Result;
use crate::files::fs::Lock;
use crate::files::reserve::Reserve;
use crate::format::write_batch::EncodedBatch;
use crate::rocks::live_logs::StaleLogs;

/// The database type of [`RaftStore::with_db`](crate::RaftStore::with_db).
pub type Database = rocksdb::DB;

/// The database that all groups of a store share. Each part uses only parts before it.
///
/// Invariant: no handle of a part outlives this value, so RocksDB has closed before the last two fields are dropped.
pub(crate) struct Db {
    pub families: Arc<Families>,
    pub health: Arc<Health>,
    pub wal: Wal,
    pub tables: Tables,
    pub space: Space,
    stale_logs: StaleLogs,
    _locks: Locks,
}

/// The locks of a store that owns its directory.
#[derive(Default)]
struct Locks {
    /// Protects logs in another directory from a copy of the store that was not recognised as one.
    _logs: Option<Lock>,
    _store: Option<Lock>,
}

impl Db {
    fn new(wal: Wal, tables: Tables, reserves: Vec<Reserve>, locks: Locks) -> Db {
        Db {
            families: Arc::clone(&tables.families),
            health: Arc::clone(&tables.health),
            space: Space::new(&tables.families, &tables.health, &wal, reserves),
            wal,
            tables,
            stale_logs: StaleLogs::default(),
            _locks: locks,
        }
    }

    /// Writes all `batches` in order, atomically and without a sync.
    ///
    /// # Errors
    /// As [`Wal::write`].
    pub(crate) fn write(&self, batches: &[impl Borrow<EncodedBatch>]) -> Result<()> {
        self.wal.write(batches, self.tables.states.as_ref())
    }

    /// Reads the raft records of a [scan](Tables::scan), and returns an upper bound of their size in tables.
    pub(crate) fn scan_live_bytes(&self, low: &[u8], high: Option<&[u8]>) -> Result<u64> {
        // A sequence number and three lengths.
        const RECORD_OVERHEAD_BYTES: usize = 12;
        let mut bytes = 0;
        self.tables
            .scan_counted(low, high, u64::MAX, |key, value| {
                bytes += (key.len() + value.len() + RECORD_OVERHEAD_BYTES) as u64;
                if self.space.compactions.is_cancelled.load(Ordering::Relaxed) {
                    bytes = u64::MAX;
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        Ok(bytes)
    }

    /// Closes the database and returns its lock.
    #[cfg(feature = "tools")]
    pub(in crate::rocks) fn close(mut self) -> Option<Lock> {
        self._locks._store.take()
    }
}

#[cfg(test)]
mod tests;
