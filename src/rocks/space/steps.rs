//! The steps that return the space of segments, next to running writes.
//!
//! Invariants:
//! 1. An SST file is dropped under the lock of the writer, if the map has no entry between its
//!    keys, and after a sync of the WAL and the marker. No crash can therefore restore a map that
//!    needs it.
//! 2. A move writes only the entries that the map still has in their sealed segment, under the same
//!    lock.
//! 3. No step overlaps a checkpoint. The reclaimer holds that lock.

use std::sync::atomic::Ordering;

use rocksdb::{LiveFile, WriteBatch};

use super::deleter::Deletion;
use super::plan::Usage;
use super::rule::{METADATA_BYTES, Purpose};
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::{Result, RocksOp};
use crate::format::keys;
use crate::format::write_batch::BatchEncoder;
use crate::rocks::db::Db;
use crate::rocks::records::entries::read_extent;
use crate::rocks::segments::map::{EXTENT_BYTES_MAX, Extent, Span};
use crate::rocks::segments::span_of;

/// Moved entries get their own segment if they fill this fraction of one. Mixed with new entries,
/// they would have to move again once those are compacted.
const OWN_SEGMENT_DIVISOR: u64 = 16;

/// An SST file of entries.
pub(crate) struct EntrySst {
    pub(super) file: LiveFile,
    pub(super) span: Span,
    pub(super) usage: Usage,
}

/// The records of an extent, as a move has read them.
pub(crate) struct Moved {
    group: u64,
    extent: Extent,
    records: Vec<Vec<u8>>,
}

impl Db {
    /// Returns the SST files of the segments with their live bytes.
    pub(crate) fn entry_ssts(&self) -> Result<Vec<EntrySst>> {
        let Some(segments) = &self.records.segments else {
            return Ok(Vec::new());
        };
        let measure = |file: LiveFile| {
            let span = span_of(&file)?;
            let usage = Usage::of(file.size as u64, segments.map.lock().live_bytes(&span));
            Some(EntrySst { file, span, usage })
        };
        Ok(self
            .space
            .sst_files()?
            .into_iter()
            .filter_map(measure)
            .collect())
    }

    /// Seals the newest segment. RocksDB would keep an empty WAL, so this first deletes a key that
    /// cannot exist.
    pub(super) fn start_new_wal(&self) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_cf(
            &self.families.handle(STATE_COLUMN_FAMILY)?,
            keys::extent(0, u64::MAX),
        );
        self.write(&[BatchEncoder::of(batch.data()).finish()])?;
        self.wal.seal()
    }

    /// Drops an SST file without reading it, unless it has live entries. Returns whether it is
    /// gone.
    ///
    /// # Errors
    /// As [`Wal::sync`](super::Wal::sync), also if the MANIFEST cannot be written. The drop may
    /// have happened.
    pub(crate) fn drop_sst(&self, table: &EntrySst) -> Result<bool> {
        let file = &table.file;
        let (Some(segments), Some(low), Some(high)) =
            (&self.records.segments, &file.start_key, &file.end_key)
        else {
            return Ok(false);
        };
        let family = self.families.handle(&file.column_family_name)?;
        if let Some(reserve) = self.space.reserves.first() {
            // The drop writes to the MANIFEST.
            reserve.release_for(METADATA_BYTES / 4)?;
        }
        let deletion = Deletion::prepare(&self.families.path_of(file));
        // Writes need not wait for most of the sync.
        self.wal.sync_if_needed()?;
        let writer = self.wal.lock();
        if segments.map.lock().live_bytes(&table.span) > 0 {
            return Ok(false);
        }
        self.wal.sync()?;
        let dropped = self
            .families
            .rocks
            .delete_file_in_range_cf(&family, low, high);
        dropped.map_err(|e| self.wal.fail(self.families.failed(RocksOp::Write)(e)))?;
        drop(writer);
        let is_gone = self
            .families
            .live_ssts()?
            .iter()
            .all(|other| other.name != file.name);
        self.space
            .compactions
            .drops
            .fetch_add(is_gone.into(), Ordering::Relaxed);
        self.space.budget.deleter.add(deletion.filter(|_| is_gone));
        Ok(is_gone)
    }

    /// Writes the live entries of an SST file to the newest segment. Returns whether all have
    /// moved.
    ///
    /// # Errors
    /// The disk lacks the space, or a live entry cannot be read; the SST file stays. Otherwise as
    /// [`Db::write`].
    pub(super) fn move_entries(&self, table: &EntrySst) -> Result<bool> {
        let (Some(segments), Span::Segments(span)) = (&self.records.segments, &table.span) else {
            return Ok(false);
        };
        // A move frees nothing while a backup links the SST file. It is still needed, or each later
        // backup would link that file again.
        let is_linked = self.families.is_linked(&table.file);
        let purpose = if is_linked {
            Purpose::Optional
        } else {
            Purpose::Reclaim
        };
        let mut left = table.usage.live;
        let mut promises = self.space.promise_copy(&self.wal, purpose, left, left)?;
        let gets_own_segment = left >= self.families.memtable_bytes_max() / OWN_SEGMENT_DIVISOR;
        // RocksDB may have flushed a part of the newest segment by itself.
        let is_sealed = || *span.end() < segments.first + self.wal.switches();
        if gets_own_segment || !is_sealed() {
            self.wal.seal()?;
        }
        if !is_sealed() {
            return Ok(false);
        }
        let extents = segments.map.lock().live_in(&table.span);
        let mut extents = extents.into_iter().peekable();
        while extents.peek().is_some() {
            let step = self.read_moved(&mut extents)?;
            let records = step.iter().flat_map(|moved| &moved.records);
            let bytes = records.map(Vec::len).sum::<usize>() as u64;
            if bytes > left {
                // The entries are larger than the mean of their extents.
                promises = self.space.promise_copy(&self.wal, purpose, bytes, bytes)?;
            }
            self.write_moved(&step)?;
            self.wal.sync()?;
            // The promise for the memtables takes over.
            drop(self.space.measure());
            left = left.saturating_sub(bytes);
            promises.iter_mut().for_each(|promise| promise.resize(left));
        }
        self.space.compactions.moves.fetch_add(1, Ordering::Relaxed);
        if gets_own_segment {
            self.wal.seal()?;
        }
        Ok(segments.map.lock().live_bytes(&table.span) == 0)
    }

    /// Reads the extents of one step.
    pub(crate) fn read_moved(
        &self,
        extents: &mut impl Iterator<Item = (u64, Extent)>,
    ) -> Result<Vec<Moved>> {
        let (mut step, mut bytes) = (Vec::new(), 0);
        while bytes < EXTENT_BYTES_MAX / 2
            && let Some((group, extent)) = extents.next()
        {
            let records = read_extent(&self.records, group, &extent)?;
            bytes += records.iter().map(Vec::len).sum::<usize>() as u64;
            step.push(Moved {
                group,
                extent,
                records,
            });
        }
        Ok(step)
    }

    /// Writes the entries of a step that no write has replaced or deleted since their read.
    pub(crate) fn write_moved(&self, step: &[Moved]) -> Result<()> {
        let Some(segments) = &self.records.segments else {
            return Ok(());
        };
        let _moving = segments.moving.write();
        let (mut writer, mut changes) = (self.wal.lock(), BatchEncoder::default());
        for Moved {
            group,
            extent,
            records,
        } in step
        {
            let parts: Vec<_> = segments
                .map
                .lock()
                .parts(*group, extent.first..extent.end)
                .collect();
            let unchanged = parts.iter().filter(|part| part.segment == extent.segment);
            for part in unchanged {
                let records = records.iter().skip((part.first - extent.first) as usize);
                let records = records.take(part.len() as usize).map(Vec::as_slice);
                self.records
                    .put_entries(&mut changes, *group, part.first, records)?;
            }
        }
        self.records.write(&mut writer, &[changes.finish()])
    }
}
