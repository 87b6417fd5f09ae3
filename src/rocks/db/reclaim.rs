//! The steps that return the space of segments, next to running writes.
//!
//! Invariants:
//! 1. A table is dropped under the lock of the writer, if the map has no entry between its keys, and after a sync of
//!    the log and the marker. No crash can therefore restore a map that needs it.
//! 2. A move writes only the entries that the map still has in their sealed segment, under the same lock.
//! 3. No step overlaps a checkpoint.

use std::sync::atomic::Ordering;

use rocksdb::{LiveFile, WriteBatch};

use super::Db;
use super::segments::span_of;
use super::space::{Estimate, Rewrite};
use super::tables::entries::read_extent;
use crate::config::GROUP_ZERO_COLUMN_FAMILY;
use crate::error::{Result, RocksOp};
use crate::files::incremental::Deletion;
use crate::format::write_batch::BatchEncoder;
use crate::rocks::segments::map::{EXTENT_BYTES_MAX, Extent, Span};
use crate::rocks::segments::plan::{Candidate, Usage};

/// Moved entries get a segment of their own if they fill this part of one. Among new entries they would have to
/// move again when those have died.
const OWN_SEGMENT_DIVISOR: u64 = 16;

/// A table of entries.
pub(crate) struct EntryTable {
    file: LiveFile,
    span: Span,
    pub candidate: Candidate,
    /// The space that the steps for all tables return.
    freed_bytes: u64,
}

impl EntryTable {
    pub(crate) fn name(&self) -> &str {
        &self.file.name
    }

    pub(crate) fn is_of_group_zero(&self) -> bool {
        matches!(self.span, Span::GroupZero(_))
    }

    /// Returns whether RocksDB has moved the table out of level 0, from which it drops none.
    pub(crate) fn is_settled(&self) -> bool {
        self.file.level > 0
    }
}

/// The records of an extent, as a move has read them.
pub(super) struct Moved {
    group: u64,
    extent: Extent,
    records: Vec<Vec<u8>>,
}

impl Db {
    /// Returns the tables of the segments with their live bytes.
    pub(crate) fn entry_tables(&self) -> Result<Vec<EntryTable>> {
        let Some(segments) = &self.tables.segments else {
            return Ok(Vec::new());
        };
        let measure = |file: LiveFile| {
            let span = span_of(&file)?;
            let usage = Usage::of(file.size as u64, segments.map.lock().live_bytes(&span));
            let can_move = matches!(span, Span::Segments(_)) && !self.families.is_borrowed();
            Some(EntryTable {
                file,
                span,
                candidate: Candidate { usage, can_move },
                freed_bytes: 0,
            })
        };
        let mut tables: Vec<_> = self
            .families
            .tables()?
            .into_iter()
            .filter_map(measure)
            .collect();
        let freed = tables
            .iter()
            .filter(|table| table.candidate.pays(1) && !self.families.is_linked(&table.file));
        let freed_bytes = freed.map(|table| table.candidate.usage.dead).sum();
        tables
            .iter_mut()
            .for_each(|table| table.freed_bytes = freed_bytes);
        Ok(tables)
    }

    /// Drops a table without reading it, unless it has live entries. Returns whether it is gone.
    ///
    /// # Errors
    /// As [`Wal::sync`](super::Wal::sync), also if the MANIFEST cannot be written. The drop may have happened.
    pub(crate) fn drop_table(&self, table: &EntryTable) -> Result<bool> {
        let (file, checkpoint) = (&table.file, self.space.compactions.checkpoint.try_lock());
        let (Some(segments), Some(low), Some(high), Some(_)) = (
            &self.tables.segments,
            &file.start_key,
            &file.end_key,
            &checkpoint,
        ) else {
            return Ok(false);
        };
        let family = self.families.handle(&file.column_family_name)?;
        if !self.space.admit_drops(table.freed_bytes)? {
            return Ok(false);
        }
        let deletion =
            (!self.space.is_nearly_full()).then(|| Deletion::prepare(&self.families.path_of(file)));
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
        drop((writer, checkpoint));
        if let Some(deletion) = deletion {
            deletion.finish(|| self.wal.written_bytes());
        }
        let is_gone = self
            .families
            .tables()?
            .iter()
            .all(|other| other.name != file.name);
        self.space
            .compactions
            .drops
            .fetch_add(is_gone.into(), Ordering::Relaxed);
        Ok(is_gone)
    }

    /// Writes the live entries of a table to the newest segment. Returns false if that would harm the store or free
    /// nothing.
    ///
    /// # Errors
    /// [`Reason::Corruption`](crate::error::Reason::Corruption): a live entry cannot be read, so the table stays. Otherwise as [`Db::write`].
    pub(crate) fn move_entries(&self, table: &EntryTable) -> Result<bool> {
        let checkpoint = self.space.compactions.checkpoint.try_lock();
        let (Some(segments), Span::Segments(span), Some(_)) =
            (&self.tables.segments, &table.span, &checkpoint)
        else {
            return Ok(false);
        };
        if self.families.is_linked(&table.file) {
            return Ok(false);
        }
        let live = table.candidate.usage.live;
        let is_large = live >= self.families.memtable_bytes_max() / OWN_SEGMENT_DIVISOR;
        let gets_own_segment = is_large && !self.space.is_nearly_full();
        // The entries are written to the log, and perhaps to a table, before the old one is dropped.
        let estimate = Estimate {
            output_bytes: 2 * live,
            freed_bytes: Some(table.freed_bytes),
        };
        self.space.with_space(estimate, || {
            // RocksDB may have flushed a part of the newest segment by itself.
            let is_sealed = || *span.end() < segments.first + self.wal.switches();
            if gets_own_segment || !is_sealed() {
                self.wal.seal()?;
            }
            if !is_sealed() {
                return Ok(());
            }
            let extents = segments.map.lock().live_in(&table.span);
            let mut extents = extents.into_iter().peekable();
            let mut written = 0;
            while extents.peek().is_some() {
                if written > live + EXTENT_BYTES_MAX && self.space.is_nearly_full() {
                    // The entries are larger than the mean of their extents, and the space may not suffice.
                    return Ok(());
                }
                let step = self.read_moved(&mut extents)?;
                written += step
                    .iter()
                    .flat_map(|moved| &moved.records)
                    .map(Vec::len)
                    .sum::<usize>() as u64;
                self.write_moved(&step)?;
                self.wal.sync()?;
            }
            self.space.compactions.moves.fetch_add(1, Ordering::Relaxed);
            if gets_own_segment {
                self.wal.seal()?;
            }
            Ok(())
        })?;
        Ok(segments.map.lock().live_bytes(&table.span) == 0)
    }

    /// Reads the extents of one step.
    pub(super) fn read_moved(
        &self,
        extents: &mut impl Iterator<Item = (u64, Extent)>,
    ) -> Result<Vec<Moved>> {
        let (mut step, mut bytes) = (Vec::new(), 0);
        while bytes < EXTENT_BYTES_MAX / 2
            && let Some((group, extent)) = extents.next()
        {
            let records = read_extent(&self.tables, group, &extent)?;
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
    pub(super) fn write_moved(&self, step: &[Moved]) -> Result<()> {
        let Some(segments) = &self.tables.segments else {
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
                self.tables
                    .put_entries(&mut changes, *group, part.first, records)?;
            }
        }
        self.tables.write(&mut writer, &[changes.finish()])
    }

    /// Compacts the tables of group 0 without its dead entries. They cannot move, because their keys would stay.
    pub(crate) fn rewrite_group_zero(&self, live_bytes: u64) -> Result<()> {
        let Some(segments) = self
            .tables
            .segments
            .as_ref()
            .filter(|_| !self.families.is_borrowed())
        else {
            return Ok(());
        };
        let rewrite = Rewrite::of_family(GROUP_ZERO_COLUMN_FAMILY, live_bytes);
        self.space.rewrite(&self.wal, &rewrite, || {
            let (mut writer, mut batch) = (self.wal.lock(), WriteBatch::default());
            let map = segments.map.lock();
            let (extents, end) = (map.extents(0), map.zero_dead_end);
            let log = extents
                .first()
                .zip(extents.last())
                .map_or(0..0, |(first, last)| first.first..last.end);
            drop(map);
            segments.delete(&mut batch, 0, segments.first, 0..log.start)?;
            segments.delete(&mut batch, 0, segments.first, log.end..end)?;
            self.tables
                .write(&mut writer, &[BatchEncoder::of(batch.data()).finish()])
        })
    }
}
