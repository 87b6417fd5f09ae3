//! A close that leaves nothing to replay.

use rocksdb::properties;

use super::Db;
use crate::error::{Result, RocksOp};
use crate::rocks::check::min_log_number;
use crate::rocks::live_logs;

impl Db {
    /// Writes the memtables of the store's own database to tables, unless that could wait for space or for
    /// compactions. All writes are synced, and none may follow.
    ///
    /// # Errors
    /// [`Error::Rocks`](crate::Error::Rocks), [`Error::Io`](crate::Error::Io): the logs keep their records.
    pub(crate) fn flush_for_close(&self) -> Result<()> {
        let Some(dir) = self.wal.logs_dir() else {
            return Ok(());
        };
        // Before the lock: a rewrite that finds it taken is skipped, and a full disk needs the one at the close.
        if self.space.is_nearly_full() || self.space.has_quota() || self.wal.would_any_flush_wait()
        {
            return Ok(());
        }
        // A rewrite may have promised the free space to its output.
        let Some(_no_rewrite) = self.space.compactions.checkpoint.try_lock() else {
            return Ok(());
        };
        for family in self.families.names() {
            if let Some(handle) = self.families.rocks.cf_handle(family) {
                let flushed = self.families.rocks.flush_cf(&handle);
                flushed.map_err(self.families.failed(RocksOp::SwitchLog))?;
            }
        }
        let is_flushed = |family: &String| {
            let records = self
                .families
                .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
            let memtables = self
                .families
                .property(family, properties::NUM_IMMUTABLE_MEM_TABLE);
            (records, memtables) == (Some(0), Some(0))
        };
        let first = min_log_number(&self.families.rocks)?;
        let newest = live_logs::list(dir)?.pop().map(|(number, _)| number);
        if self.families.names().iter().all(is_flushed) && newest == Some(first) {
            self.stale_logs.arm(dir, first);
        }
        Ok(())
    }
}
