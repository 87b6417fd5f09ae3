//! The work before a close: flushing the memtables, so that the next open has no WAL to replay, and
//! replacing corrupt SST files of the states.

use std::sync::atomic::Ordering;

use rocksdb::properties;

use super::Db;
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::fifo;
use crate::db::segments::Layout;
use crate::db::wal::files::min_wal_number;
use crate::error::{Result, RocksOp};
use crate::rocksdb_files::wals;

impl Db {
    /// Writes all states again from memory if one of their SST files is corrupt, at most once per
    /// open. The next open then need not read that file, and a close deletes it.
    ///
    /// # Errors
    /// As [`Db::write`].
    pub(crate) fn replace_corrupt_states(&self) -> Result<()> {
        let is_corrupt =
            self.families.is_owned() && self.health.is_compaction_suspended(STATE_COLUMN_FAMILY);
        if is_corrupt && self.replaced_states.old_ssts.get().is_none() {
            let old = fifo::OldSsts::of(&self.families.rocks, STATE_COLUMN_FAMILY)?;
            self.write_states_again()?;
            self.replaced_states.old_ssts.get_or_init(|| old);
        }
        Ok(())
    }

    /// Durably replaces the contents of the family of the states with the copy in memory. Does
    /// nothing in a borrowed database, which has no such family.
    pub(crate) fn write_states_again(&self) -> Result<()> {
        let Layout::Own(segments) = &self.records.layout else {
            return Ok(());
        };

        let mut writer = self.wal.lock();
        let changes = self.records.copy_states(segments)?;
        self.records.write(&mut writer, &[changes.finish()])?;
        drop(writer);

        self.wal.sync()
    }

    /// Prepares the store's own database for its close. Does nothing in any other database.
    ///
    /// Writes the states again if one of their SST files is corrupt, and flushes all memtables.
    /// After a complete flush, enables two cleanups that run once RocksDB has closed: the deletion
    /// of the old WALs, and the deletion of the replaced SST files of the states.
    ///
    /// Skips the flush and the cleanups if the flush could wait for disk space or for compactions,
    /// or if the close has cancelled a rewrite of SST files.
    ///
    /// The caller must have synced all writes and stopped the reclaimer, because no write may
    /// follow.
    ///
    /// # Errors
    /// [`Reason::Rocks`](crate::error::Reason::Rocks), [`Reason::Io`](crate::error::Reason::Io):
    /// the WALs keep their records.
    pub(crate) fn flush_for_close(&self) -> Result<()> {
        // The store manages no WAL directory for a borrowed or read-only database.
        let Some(wal_dir) = self.wal.wals_dir() else {
            return Ok(());
        };
        self.replace_corrupt_states()?;

        let is_cancelled = self.space.compactions.is_cancelled.load(Ordering::Relaxed);
        if is_cancelled || self.space.is_scarce() || self.wal.would_any_flush_wait() {
            return Ok(());
        }

        for family in self.families.names() {
            if let Some(handle) = self.families.rocks.cf_handle(family) {
                let flushed = self.families.rocks.flush_cf(&handle);
                flushed.map_err(self.families.failed(RocksOp::SwitchWal))?;
            }
        }

        let is_flushed = |family: &String| {
            let records = self
                .families
                .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
            let memtables = self
                .families
                .property(family, properties::NUM_IMMUTABLE_MEM_TABLE);
            records == Some(0) && memtables == Some(0)
        };

        // Old WALs and replaced SST files may be cleaned up after the close only if all records are
        // in SST files, and RocksDB needs no WAL but the newest.
        let first_live_wal = min_wal_number(&self.families.rocks)?;
        let newest_wal = wals::list(wal_dir)?.pop().map(|(number, _)| number);
        if self.families.names().iter().all(is_flushed) && newest_wal == Some(first_live_wal) {
            self.stale_wals.arm(wal_dir, first_live_wal);
            self.replaced_states.arm(self.families.path(), wal_dir);
        }
        Ok(())
    }
}
