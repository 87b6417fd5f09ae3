//! Drops and moves, which free the space of segments while the store accepts writes.
//!
//! A *drop* deletes an SST file that has no live entry. A *move* writes the live entries of a file
//! to the newest segment, so that the file can be dropped. It works in small steps, each of which
//! reads entries without a lock and then writes those that are still live. The [parent
//! module](super) defines the kinds of reservations.
//!
//! Invariants:
//! 1. An SST file is dropped only under the writer's lock, if the segment map has no entry in its
//!    key range, and after a sync of the WAL. No crash can therefore restore a map that needs the
//!    file.
//! 2. A move holds the writer's lock while it writes, and writes only the entries that the map
//!    still has in the sealed segment from which they were read.
//! 3. No drop or move overlaps a checkpoint, because the reclaimer holds the checkpoint lock.

use std::fmt;
use std::sync::atomic::Ordering;

use rocksdb::{LiveFile, WriteBatch};

use super::deleter::Deletion;
use super::plan::Usage;
use super::rule::{METADATA_BYTES, Purpose};
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::door::Db;
use crate::db::records::entries::read_extent;
use crate::db::segments::map::{EXTENT_BYTES_MAX, Extent, Span};
use crate::db::segments::{Layout, span_of};
use crate::error::{Result, RocksOp};
use crate::format::keys;
use crate::format::write_batch::BatchEncoder;

/// Moved entries get a separate segment if they have at least a memtable's size divided by this
/// number. They are likely to outlive new entries, so in a shared segment they would have to move
/// again once the new entries are compacted.
const SEPARATE_SEGMENT_DIVISOR: u64 = 16;

/// An SST file of entries.
pub(crate) struct EntrySst {
    pub(super) file: LiveFile,
    pub(super) span: Span,
    pub(super) usage: Usage,
}

impl fmt::Display for EntrySst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.file.name.trim_start_matches('/');
        let contents = match &self.span {
            Span::Segments(segments) if segments.start() == segments.end() => {
                format!("segment {}", segments.start())
            }
            Span::Segments(segments) => {
                format!("segments {} to {}", segments.start(), segments.end())
            }
            Span::GroupZero(indexes) => format!(
                "entries {} to {} of group 0",
                indexes.start,
                indexes.end - 1
            ),
        };
        write!(
            f,
            "the SST file {name} ({contents}, {} bytes)",
            self.file.size
        )
    }
}

/// The records of an extent, as a move has read them.
pub(crate) struct ExtentCopy {
    group: u64,
    extent: Extent,
    records: Vec<Vec<u8>>,
}

impl Db {
    /// Returns the SST files of the segments with their live bytes.
    pub(crate) fn entry_ssts(&self) -> Result<Vec<EntrySst>> {
        let Layout::Own(segments) = &self.records.layout else {
            return Ok(Vec::new());
        };

        let measure = |file: LiveFile| {
            let span = span_of(&file)?;
            let usage = Usage::of(file.size as u64, segments.map.lock().live_bytes(&span));
            Some(EntrySst { file, span, usage })
        };
        let files = self.space.sst_files()?;
        Ok(files.into_iter().filter_map(measure).collect())
    }

    /// Seals the newest segment, and starts a new WAL even if the current WAL is empty. RocksDB
    /// does not replace an empty WAL, so this first writes the deletion of a key that cannot exist.
    pub(super) fn start_new_wal(&self) -> Result<()> {
        let mut batch = WriteBatch::default();
        let unused_key = keys::extent(0, u64::MAX);
        batch.delete_cf(&self.families.handle(STATE_COLUMN_FAMILY)?, unused_key);

        self.write(&[BatchEncoder::of(batch.data()).finish()])?;
        self.wal.seal()
    }

    /// Drops an SST file without reading it, unless it has live entries. Returns whether it is
    /// gone. Syncs the WAL first (invariant 1), and deletes the reserve file if the disk is
    /// completely full.
    ///
    /// # Errors
    /// As [`Wal::sync`](super::Wal::sync), also if the MANIFEST cannot be written. The drop may
    /// have happened.
    pub(crate) fn drop_sst(&self, sst: &EntrySst) -> Result<bool> {
        let file = &sst.file;
        let Layout::Own(segments) = &self.records.layout else {
            return Ok(false);
        };
        let Some(low) = &file.start_key else {
            return Ok(false);
        };
        let Some(high) = &file.end_key else {
            return Ok(false);
        };
        let family = self.families.handle(&file.column_family_name)?;

        if let Some(reserve_file) = self.space.reserve_files.first() {
            // The drop appends to the MANIFEST. On a completely full disk, the reserve file has to
            // provide that space.
            reserve_file.release_for(METADATA_BYTES / 4)?;
        }

        // Keep a large file open across the drop, so that the deleter can free it in parts.
        let deletion = Deletion::prepare(&self.families.path_of(file));

        // Sync once before taking the lock, so that the sync which blocks the writers is short.
        self.wal.sync_if_needed()?;
        let writer = self.wal.lock();
        if segments.map.lock().live_bytes(&sst.span) > 0 {
            return Ok(false);
        }
        self.wal.sync()?;

        let dropped = self
            .families
            .rocks
            .delete_file_in_range_cf(&family, low, high);
        dropped.map_err(|e| self.wal.fail(self.families.failed(RocksOp::Write)(e)))?;
        drop(writer);

        // RocksDB also reports success if it has skipped the file, so look for the file again.
        let is_gone = self
            .families
            .live_ssts()?
            .iter()
            .all(|other| other.name != file.name);
        if is_gone {
            self.space.compactions.drops.fetch_add(1, Ordering::Relaxed);
            self.space.gate.deleter.add(deletion);
            log::debug!("dropped {sst}");
        }
        Ok(is_gone)
    }

    /// Writes the live entries of an SST file to the newest segment, with a sync after each step.
    /// May seal the newest segment before and afterwards. Returns whether all entries have moved,
    /// which is never so for a file of group 0.
    ///
    /// # Errors
    /// The disk lacks the space, or a live entry cannot be read; the SST file stays. Otherwise as
    /// [`Db::write`].
    pub(super) fn move_entries(&self, sst: &EntrySst) -> Result<bool> {
        let Layout::Own(segments) = &self.records.layout else {
            return Ok(false);
        };
        let Span::Segments(span) = &sst.span else {
            return Ok(false);
        };

        // A move frees nothing while a backup has a hard link to the SST file. It then counts as
        // optional work, which has to leave more of the disk free. The move is still useful, or
        // each later backup would link that file again.
        let is_linked = self.families.is_linked(&sst.file);
        let purpose = if is_linked {
            Purpose::Optional
        } else {
            Purpose::Reclaim
        };
        let mut remaining_bytes = sst.usage.live;
        let mut reservations = self
            .space
            .reserve_for_move(&self.wal, purpose, remaining_bytes)?;

        // Moved entries are likely to outlive new entries. If they are large enough, a seal before
        // and after the move keeps them in a separate segment.
        let gets_separate_segment =
            remaining_bytes >= self.families.memtable_bytes_max() / SEPARATE_SEGMENT_DIVISOR;

        // Entries may only move out of a sealed segment (invariant 2). The file can belong to the
        // newest segment if RocksDB has flushed by itself.
        let is_sealed = || *span.end() < segments.newest(self.wal.switches());
        if gets_separate_segment || !is_sealed() {
            self.wal.seal()?;
        }
        if !is_sealed() {
            return Ok(false);
        }

        let extents = segments.map.lock().live_in(&sst.span);
        let group_count = extents
            .chunk_by(|(group, _), (next_group, _)| group == next_group)
            .count();

        let mut extents = extents.into_iter().peekable();
        while extents.peek().is_some() {
            let step = self.read_moved(&mut extents)?;
            let records = step.iter().flat_map(|moved| &moved.records);
            let bytes = records.map(Vec::len).sum::<usize>() as u64;
            if bytes > remaining_bytes {
                // The reservation was based on mean entry sizes, and these entries are larger.
                reservations = self.space.reserve_for_move(&self.wal, purpose, bytes)?;
            }

            self.write_moved(&step)?;
            self.wal.sync()?;

            // The entries of this step are in the WAL and in a memtable now. `refresh` measures the
            // memtable, and adds them to the space that the store sets aside for its next flush.
            // The move's own reservations then need to cover only the entries that are left.
            self.space.refresh();
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
            reservations.for_wal.resize(remaining_bytes);
            reservations.for_sst_files.resize(remaining_bytes);
        }

        self.space.compactions.moves.fetch_add(1, Ordering::Relaxed);
        log::debug!(
            "moved the live entries of {group_count} groups (about {} bytes) out of {sst}",
            sst.usage.live
        );

        if gets_separate_segment {
            self.wal.seal()?;
        }
        Ok(segments.map.lock().live_bytes(&sst.span) == 0)
    }

    /// Takes extents with their groups from `extents`, and reads their entries for one step of a
    /// move. Stops once the entries reach half of [`EXTENT_BYTES_MAX`].
    pub(crate) fn read_moved(
        &self,
        extents: &mut impl Iterator<Item = (u64, Extent)>,
    ) -> Result<Vec<ExtentCopy>> {
        let mut step = Vec::new();
        let mut bytes = 0;
        while bytes < EXTENT_BYTES_MAX / 2
            && let Some((group, extent)) = extents.next()
        {
            let records = read_extent(&self.records, group, &extent)?;
            bytes += records.iter().map(Vec::len).sum::<usize>() as u64;
            step.push(ExtentCopy {
                group,
                extent,
                records,
            });
        }
        Ok(step)
    }

    /// Writes the entries that [`read_moved`](Self::read_moved) has read to the newest segment.
    /// Leaves out those that another write has replaced or deleted in the meantime.
    pub(crate) fn write_moved(&self, step: &[ExtentCopy]) -> Result<()> {
        let Layout::Own(segments) = &self.records.layout else {
            return Ok(());
        };

        // The map changes before RocksDB has the entries, so keep readers out until both agree.
        let _moving = segments.moving.write();
        let mut writer = self.wal.lock();
        let mut changes = BatchEncoder::default();

        for ExtentCopy {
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

            // A deleted entry is no longer in the map, and a replaced entry is in a newer segment.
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
