//! The database as the readers of one group see it: with the rows of its deferred writes.

use std::sync::atomic::Ordering;

use rocksdb::DB;

use super::RaftLog;
use crate::error::{Error, Result};
use crate::rows::source::{FamilyUse, RowSource};

impl RaftLog {
    /// Makes the group's readers wait until RocksDB has its writes so far.
    pub(super) fn note_deferred_rows(&self) {
        if let Some(ticket) = self.shared.memory.read().persisted.newest_ticket() {
            self.deferred_rows_ticket
                .fetch_max(ticket, Ordering::AcqRel);
        }
    }
}

impl RowSource for RaftLog {
    fn write_deferred_rows(&self) -> Result<()> {
        let ticket = self.deferred_rows_ticket.load(Ordering::Acquire);
        if ticket <= self.commits.queue().written() {
            return Ok(());
        }

        self.commits.check_thread()?;
        if !self.commits.queue().wait_written(ticket) {
            return Err(self.db.wal().poisoned());
        }
        Ok(())
    }

    fn rocks(&self) -> &DB {
        self.db.rocks()
    }

    fn family_use(&self, family: &str) -> FamilyUse {
        self.db.family_use(family)
    }

    fn is_shared(&self, family: &str) -> bool {
        self.db.is_shared(family)
    }

    fn takes_plain_keys(&self, family: &str) -> bool {
        self.db.takes_plain_keys(family)
    }

    fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error {
        self.db.read_failed(family, error)
    }

    fn report_slow_scan(&self, family: &str, tombstones: u64) {
        self.db.report_slow_scan(family, tombstones);
    }
}
