//! The writes to a store's own database, and the seals of its segments.

use std::borrow::Borrow;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::WriteBatch;

use super::deleted_ranges::DeletedRanges;
use super::flush::{Flusher, Switch};
use super::segments::Segments;
use super::segments::states::Unpack;
use super::wal_files::WalFiles;
use crate::config::StoreOptions;
use crate::db::flushes::Flushes;
use crate::db::signals::mailbox::Mailbox;
use crate::db::space::rule::METADATA_BYTES;
use crate::db::subsystems::Subsystems;
use crate::db::wal::{Wal, Writer};
use crate::error::Result;
use crate::files::free_space::free_bytes;
use crate::format::row_notes::RowRun;
use crate::format::write_batch::HEADER_LEN;
use crate::format::write_batch::{BatchCursor, BatchJoiner, EncodedBatch};

/// Joins the batches of a write, keeps the segment map and the copy of the states in step with it,
/// and passes it to the WAL. Each switch of the WAL *seals* the newest segment.
pub(crate) struct SegmentWriter {
    wal: Arc<Wal>,
    flushes: Arc<Flushes>,
    mailbox: Arc<Mailbox>,
    files: Arc<WalFiles>,
    segments: Arc<Segments>,
    /// Only the holder of the [`Writer`] locks this.
    deleted_ranges: Mutex<DeletedRanges>,
    pub flusher: Flusher,
}

impl SegmentWriter {
    pub(crate) fn new(
        subsystems: &Subsystems,
        files: &Arc<WalFiles>,
        segments: &Arc<Segments>,
        options: &StoreOptions,
    ) -> Self {
        SegmentWriter {
            wal: Arc::clone(&subsystems.wal),
            flushes: Arc::clone(&subsystems.flushes),
            mailbox: Arc::clone(&subsystems.mailbox),
            files: Arc::clone(files),
            segments: Arc::clone(segments),
            deleted_ranges: Mutex::default(),
            flusher: Flusher::new(subsystems, files, options),
        }
    }

    /// Writes all `batches` in order and atomically, but does not sync them. May first sync the
    /// earlier writes and seal the newest segment.
    ///
    /// # Errors
    /// As [`Writer::begin`] and [`Writer::write`].
    pub(crate) fn write(
        &self,
        writer: &mut Writer<'_>,
        batches: &[impl Borrow<EncodedBatch>],
    ) -> Result<()> {
        let _timed = writer.begin()?;

        let bytes = batches
            .iter()
            .map(|batch| batch.borrow().bytes().len() as u64)
            .sum();
        if self.flusher.counts.is_due(bytes) {
            self.unpack_progress(writer)?;
            if let Some(switch) = self.flusher.switch_full_wal(writer)? {
                self.after_switch(&switch);
            }
        }

        self.flusher.prepare_write(writer)?;
        self.write_or_reload(writer, batches, Unpack::IfOutdated)
    }

    /// Replaces the progress records by the states that they stand for, without a sync of that
    /// write. A flush then leaves the records out. Returns whether it has written anything.
    ///
    /// The records stay if the disk may lack the space, because a failed write poisons the store.
    #[cold]
    fn unpack_progress(&self, writer: &mut Writer<'_>) -> Result<bool> {
        let states = self.segments.states.loaded.lock();
        let has_records = states.has_progress_records();
        let bytes = states.unpacking_bytes();
        drop(states);
        if !has_records || !self.can_unpack(bytes) {
            return Ok(false);
        }

        // The memtables may be so full that this write makes RocksDB start a new WAL.
        self.flusher.sync_if_needed()?;
        let no_batches: &[EncodedBatch] = &[];
        self.write_or_reload(writer, no_batches, Unpack::Now)?;
        Ok(true)
    }

    /// Returns whether the disks have space for an unpacking of this size.
    #[cold]
    fn can_unpack(&self, bytes: u64) -> bool {
        // The bytes count twice, for the WAL and for the flush.
        let needed_bytes = 2 * bytes + METADATA_BYTES;
        let dirs = [&*self.files.dir, self.segments.families.path()];
        dirs.into_iter().all(|dir| free_bytes(dir) >= needed_bytes)
    }

    /// Durably brings the keys of all states up to date, unless the disk lacks the space.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub(crate) fn update_state_keys(&self) -> Result<()> {
        let mut writer = self.wal.lock();
        let _timed = writer.begin()?;
        if self.unpack_progress(&mut writer)? {
            self.wal.sync()?;
        }
        Ok(())
    }

    /// The map and the states change before RocksDB gets the write, so they may be wrong after a
    /// failure. This loads them again, because a poisoned store still serves reads.
    #[inline]
    fn write_or_reload(
        &self,
        writer: &mut Writer<'_>,
        batches: &[impl Borrow<EncodedBatch>],
        unpack: Unpack,
    ) -> Result<()> {
        self.join_and_write(writer, batches, unpack)
            .inspect_err(|_| self.segments.reload())
    }

    /// Makes one write to RocksDB out of the batches and the records that they entail: those of the
    /// segment map, those of the states, and a note of the last sync if one is due.
    ///
    /// The map and the states in memory change first. A failure of these steps therefore poisons
    /// the store, and the caller has to load both again after any error.
    #[inline]
    fn join_and_write(
        &self,
        writer: &mut Writer<'_>,
        batches: &[impl Borrow<EncodedBatch>],
        unpack: Unpack,
    ) -> Result<()> {
        let batches = batches.iter().map(Borrow::<EncodedBatch>::borrow);
        let switches = self.flushes.switches();

        let mut joined = writer.joiner();
        self.join(batches.clone(), switches, &mut joined)
            .map_err(|e| self.wal.fail(e))?;

        let Segments {
            states, families, ..
        } = &*self.segments;
        let can_unpack = |bytes| self.can_unpack(bytes);
        let unpacking_growth = states
            .update(families, batches, unpack, can_unpack, &mut joined)
            .map_err(|e| self.wal.fail(e))?;

        // A batch that consists of its header has nothing to write.
        if joined.bytes().len() == HEADER_LEN {
            return Ok(());
        }
        self.files
            .notes
            .add_if_due(&mut joined, self.wal.written_bytes());

        let batch = WriteBatch::from_data(joined.bytes());
        let len = joined.bytes().len() as u64;
        let BatchJoiner {
            range_deletions,
            tracking_bytes,
            deletes_entries,
            deletes_records,
            ..
        } = joined;

        // Two costs outside the batch also bring the next switch of the memtables closer: the later
        // unpacking of its progress, and the memory that tracks its deleted ranges.
        self.flusher
            .count_write(&batch, range_deletions, unpacking_growth + tracking_bytes);
        writer.write(batch, len)?;
        self.files.length.lock().add(switches, len);

        // Tell the reclaimer that there may be disk space to free.
        if deletes_entries || deletes_records {
            self.mailbox.post(|events| {
                events.deleted_entries |= deletes_entries;
                events.deleted_records |= deletes_records;
            });
        }
        Ok(())
    }

    /// Adds the batches to `out`, with their entries in the segment that is now the newest.
    #[inline]
    fn join<'a>(
        &self,
        batches: impl Iterator<Item = &'a EncodedBatch>,
        switches: u64,
        out: &mut BatchJoiner<'a>,
    ) -> Result<()> {
        let mut map = self.segments.begin_update(switches);

        for batch in batches {
            // The cursor only moves forward, so take rows and entries in the order of their places.
            let mut cursor = out.begin(batch);
            let mut rows = batch.rows().iter().peekable();
            for change in batch.entries() {
                while let Some(run) = rows.next_if(|run| run.position < change.position()) {
                    self.add_rows(batch, run, &mut cursor, out)?;
                }
                map.add(change, &mut cursor, out)?;
            }

            for run in rows {
                self.add_rows(batch, run, &mut cursor, out)?;
            }
            out.finish(cursor);
        }
        Ok(())
    }

    fn add_rows<'a>(
        &self,
        batch: &EncodedBatch,
        run: &RowRun,
        cursor: &mut BatchCursor<'a>,
        out: &mut BatchJoiner<'a>,
    ) -> Result<()> {
        let mut ranges = self.deleted_ranges.lock();
        ranges.add_run(&self.segments.families, batch, run, cursor, out)
    }

    /// Seals the newest segment before it is full, and waits until all memtables are in SST files.
    pub(crate) fn seal(&self) -> Result<()> {
        // The switch has to wait for an earlier flush and for a sync. Do both before taking the
        // writer, so that other writes are blocked only briefly.
        self.flushes.wait_for_flush();
        self.flusher.sync_if_needed()?;

        let mut writer = self.wal.lock();
        self.wal.check_poison()?;
        self.unpack_progress(&mut writer)?;
        self.after_switch(&self.flusher.switch(&writer)?);
        drop(writer);

        self.flushes.wait_for_flush();
        Ok(())
    }

    /// Forgets the deleted ranges of the old memtables, wakes the reclaimer, and logs the seal.
    #[cold]
    fn after_switch(&self, switch: &Switch) {
        *self.deleted_ranges.lock() = DeletedRanges::default();
        self.mailbox.post(|events| events.flushed = true);

        // Without a write since the open, the segment was empty and RocksDB has kept its WAL.
        if self.wal.written_bytes() == 0 {
            return;
        }
        let segment = self.segments.newest(switch.number);
        let outcome = if switch.is_complete {
            "switched the WAL"
        } else {
            "postponed the flush of a column family"
        };
        log::debug!(
            "sealed segment {segment} (about {} bytes) and {outcome}",
            switch.bytes
        );
    }
}
