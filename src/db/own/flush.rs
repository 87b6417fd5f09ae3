//! Switches of the WAL, which keep it free of gaps.
//!
//! RocksDB starts a new WAL whenever it flushes a memtable, without first syncing the old WAL. The
//! store acts before a memtable is full: it [counts](super::switch) the written bytes, syncs, and
//! requests the flush itself. This is a *switch* of the WAL.
//!
//! In two cases RocksDB may still flush at a moment that the store cannot choose. Each write then
//! first syncs the earlier ones:
//!
//! - A *partial* switch has skipped a column family whose flush would have had to wait.
//! - A manual compaction is about to flush. This is the [*awaited*](super::awaited_flush) flush.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rocksdb::{FlushOptions, WriteBatch};

use super::awaited_flush::AwaitedFlush;
use super::switch::WalSwitch;
use super::wal_files::WalFiles;
use crate::config::StoreOptions;
use crate::db::flushes::Flushes;
use crate::db::rocks::families::Families;
use crate::db::signals::closing::Closing;
use crate::db::subsystems::Subsystems;
use crate::db::wal::{Wal, Writer};
use crate::error::{Result, RocksOp};

/// Starts all flushes of an open store, or announces them.
///
/// Invariant: a WAL is synced before the next one gets a record.
pub(crate) struct Flusher {
    families: Arc<Families>,
    closing: Arc<Closing>,
    wal: Arc<Wal>,
    flushes: Arc<Flushes>,
    files: Arc<WalFiles>,
    pub counts: WalSwitch,
    awaited: AwaitedFlush,
}

/// A switch that has begun.
pub(crate) struct Switch {
    /// The number of earlier switches since the open.
    pub number: u64,
    /// About how many bytes the memtables have received since the previous one.
    pub bytes: u64,
    /// Whether all families are flushed.
    pub is_complete: bool,
}

impl Flusher {
    pub(crate) fn new(
        subsystems: &Subsystems,
        files: &Arc<WalFiles>,
        options: &StoreOptions,
    ) -> Self {
        Flusher {
            families: Arc::clone(&subsystems.families),
            closing: Arc::clone(&subsystems.closing),
            wal: Arc::clone(&subsystems.wal),
            flushes: Arc::clone(&subsystems.flushes),
            files: Arc::clone(files),
            counts: WalSwitch::new(options),
            awaited: AwaitedFlush::new(&subsystems.families),
        }
    }

    /// Syncs the earlier writes if an awaited flush may start a new WAL before the next write.
    #[inline]
    pub(crate) fn prepare_write(&self, _: &Writer<'_>) -> Result<()> {
        if self.awaited.may_precede_next_write() {
            self.sync_if_needed()?;
        }
        Ok(())
    }

    /// Syncs, and switches the WAL unless the last switch was partial and little was written since.
    /// This must precede each write for which a switch [is due](WalSwitch::is_due).
    #[cold]
    pub(crate) fn switch_full_wal(&self, _: &Writer<'_>) -> Result<Option<Switch>> {
        self.prepare_switch()?;

        // After a partial switch, every write comes here for the sync above. Do not flush tiny
        // memtables each time: while a family still lags, wait until a whole one is written.
        let is_tiny = self.counts.bytes_since_switch() < self.counts.limit();
        if is_tiny && self.flushes.would_any_flush_wait() {
            return Ok(None);
        }
        self.start_switch().map(Some)
    }

    /// Syncs, and switches the WAL however little it has.
    pub(crate) fn switch(&self, _: &Writer<'_>) -> Result<Switch> {
        self.prepare_switch()?;
        self.start_switch()
    }

    /// Syncs the old WAL. A store with a memory budget also waits until no family has to be
    /// skipped.
    fn prepare_switch(&self) -> Result<()> {
        self.wal.sync()?;
        if self.counts.has_budget() {
            self.flushes.wait_until_flushable();
        }
        Ok(())
    }

    /// Starts a new WAL, and the flushes in the background, so that RocksDB can recycle the old
    /// WAL.
    ///
    /// The switch is *partial* if it skips a family whose compactions have fallen behind. That
    /// family's memtable keeps growing, so RocksDB may start a new WAL by itself. A switch
    /// therefore stays due, and each later write syncs the earlier writes.
    fn start_switch(&self) -> Result<Switch> {
        let bytes = self.counts.bytes_since_switch();
        let number = self.flushes.count_switch();
        let is_complete = self.start_flushes()?;

        self.families.last_write_bytes.store(0, Ordering::Release);
        if is_complete {
            self.counts.restart();
        } else {
            self.counts.note_partial_flush();
        }
        Ok(Switch {
            number,
            bytes,
            is_complete,
        })
    }

    /// Starts a flush of each family that need not wait for it. Returns whether all have started.
    ///
    /// This creates only one new WAL, because RocksDB does not replace a WAL that is still empty.
    fn start_flushes(&self) -> Result<bool> {
        let mut is_complete = true;
        for family in self.families.names() {
            if self.flushes.would_flush_wait(family) {
                is_complete = false;
            } else {
                is_complete &= self.awaited.with_other_flush(|| self.start_flush(family))?;
            }
        }
        Ok(is_complete)
    }

    /// Starts a flush of one family in the background. Returns false if RocksDB cannot begin it
    /// now. A family that no longer exists needs no flush, and counts as started.
    fn start_flush(&self, family: &str) -> Result<bool> {
        let Some(handle) = self.families.rocks.cf_handle(family) else {
            return Ok(true);
        };

        let mut flush = FlushOptions::default();
        flush.set_wait(false);
        match self.families.rocks.flush_cf_opt(&handle, &flush) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == rocksdb::ErrorKind::TryAgain => Ok(false),
            // The close has stopped RocksDB's background work, so this is no failure of the disk.
            Err(_) if self.closing.is_cancelled() => Ok(false),
            Err(e) => Err(self.wal.fail_in(RocksOp::SwitchWal, e)),
        }
    }

    /// Adds a batch to the count that triggers the next switch, and to the memory budget.
    /// `later_bytes` is the size of the records that the batch makes necessary before that switch.
    #[inline]
    pub(crate) fn count_write(&self, batch: &WriteBatch, range_deletions: u32, later_bytes: u64) {
        let measure_memtables = || self.families.memtable_bytes();
        self.counts
            .add(batch, range_deletions, later_bytes, measure_memtables);
    }

    pub(crate) fn sync_if_needed(&self) -> Result<()> {
        if self.files.has_unsynced_writes() {
            self.wal.sync()?;
        }
        Ok(())
    }

    /// Runs a call of RocksDB that may flush `family` once, at any moment. The WAL is synced before
    /// and after the call, and before each write until that flush. The caller holds the checkpoint
    /// lock.
    pub(crate) fn with_one_flush(
        &self,
        family: &str,
        call: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let _announcement = self.awaited.announce(family);

        // A write that is already under way may have missed the announcement, so sync on its
        // behalf.
        self.sync_if_needed()?;
        let result = call();

        // The last write to the old WAL may still be unsynced, and later writes will not sync it.
        self.sync_if_needed().and(result)
    }
}
