//! A *move* writes the live entries of an SST file to the newest segment, so that the file can be
//! dropped. It works in small steps, each of which reads entries without a lock and then writes
//! those that are still live.
//!
//! Invariants:
//! 1. No move overlaps a checkpoint, because the reclaimer holds the checkpoint lock.
//! 2. A move holds the writer's lock while it writes, and writes only the entries that the map
//!    still has in the sealed segment from which they were read.

use std::sync::atomic::Ordering;

use super::entry_sst::EntrySst;
use crate::db::own::Own;
use crate::db::own::segments::map::{EXTENT_BYTES_MAX, Extent, Span};
use crate::db::records::entries::put_entries;
use crate::db::space::rule::Purpose;
use crate::error::Result;
use crate::format::write_batch::BatchEncoder;

/// Moved entries get a separate segment if they have at least a memtable's size divided by this
/// number. They are likely to outlive new entries, so in a shared segment they would have to move
/// again once the new entries are compacted.
const SEPARATE_SEGMENT_DIVISOR: u64 = 16;

/// The records of an extent, as a move has read them.
pub(crate) struct ExtentCopy {
    group: u64,
    extent: Extent,
    records: Vec<Vec<u8>>,
}

/// Writes the live entries of an SST file to the newest segment, with a sync after each step.
/// May seal the newest segment before and afterwards. Returns whether all entries have moved,
/// which is never so for a file of group 0.
///
/// # Errors
/// The disk lacks the space, or a live entry cannot be read; the SST file stays. Otherwise as
/// a write.
pub(crate) fn move_entries(db: &Own, sst: &EntrySst) -> Result<bool> {
    let subsystems = &db.subsystems;
    let Span::Segments(span) = &sst.span else {
        return Ok(false);
    };

    // A move frees nothing while a backup has a hard link to the SST file. It then counts as
    // optional work, which has to leave more of the disk free. The move is still useful, or
    // each later backup would link that file again.
    let is_linked = subsystems.families.is_linked(&sst.file);
    let purpose = if is_linked {
        Purpose::Optional
    } else {
        Purpose::Reclaim
    };
    let mut remaining_bytes = sst.usage.live;
    let mut reservations = subsystems
        .space
        .reserve_for_move(purpose, remaining_bytes)?;

    // Moved entries are likely to outlive new entries. If they are large enough, a seal before
    // and after the move keeps them in a separate segment.
    let gets_separate_segment =
        remaining_bytes >= subsystems.families.memtable_bytes_max() / SEPARATE_SEGMENT_DIVISOR;

    // Entries may only move out of a sealed segment (invariant 2). The file can belong to the
    // newest segment if RocksDB has flushed by itself.
    let is_sealed = || *span.end() < db.segments.newest(subsystems.flushes.switches());
    if gets_separate_segment || !is_sealed() {
        db.writer.seal()?;
    }
    if !is_sealed() {
        return Ok(false);
    }

    let extents = db.segments.map.lock().live_in(&sst.span);
    let group_count = extents
        .chunk_by(|(group, _), (next_group, _)| group == next_group)
        .count();

    let mut extents = extents.into_iter().peekable();
    while extents.peek().is_some() {
        let step = read_moved(db, &mut extents)?;
        let records = step.iter().flat_map(|moved| &moved.records);
        let bytes = records.map(Vec::len).sum::<usize>() as u64;
        if bytes > remaining_bytes {
            // The reservation was based on mean entry sizes, and these entries are larger.
            reservations = subsystems.space.reserve_for_move(purpose, bytes)?;
        }

        write_moved(db, &step)?;
        subsystems.wal.sync()?;

        // The entries of this step are in the WAL and in a memtable now. `refresh` measures the
        // memtable, and adds them to the space that the store sets aside for its next flush.
        // The move's own reservations then need to cover only the entries that are left.
        subsystems.space.refresh();
        remaining_bytes = remaining_bytes.saturating_sub(bytes);
        reservations.for_wal.resize(remaining_bytes);
        reservations.for_sst_files.resize(remaining_bytes);
    }

    db.moved_ssts.fetch_add(1, Ordering::Relaxed);
    log::debug!(
        "moved the live entries of {group_count} groups (about {} bytes) out of {sst}",
        sst.usage.live
    );

    if gets_separate_segment {
        db.writer.seal()?;
    }
    Ok(db.segments.map.lock().live_bytes(&sst.span) == 0)
}

/// Takes extents with their groups from `extents`, and reads their entries for one step of a
/// move. Stops once the entries reach half of [`EXTENT_BYTES_MAX`].
pub(crate) fn read_moved(
    db: &Own,
    extents: &mut impl Iterator<Item = (u64, Extent)>,
) -> Result<Vec<ExtentCopy>> {
    let mut step = Vec::new();
    let mut bytes = 0;
    while bytes < EXTENT_BYTES_MAX / 2
        && let Some((group, extent)) = extents.next()
    {
        let records = db.segments.read_extent(group, &extent)?;
        bytes += records.iter().map(Vec::len).sum::<usize>() as u64;
        step.push(ExtentCopy {
            group,
            extent,
            records,
        });
    }
    Ok(step)
}

/// Writes the entries that [`read_moved`] has read to the newest segment.
/// Leaves out those that another write has replaced or deleted in the meantime.
pub(crate) fn write_moved(db: &Own, step: &[ExtentCopy]) -> Result<()> {
    // The map changes before RocksDB has the entries, so keep readers out until both agree.
    let _moving = db.segments.moving.write();
    let mut writer = db.subsystems.wal.lock();
    let mut changes = BatchEncoder::default();

    for copy in step {
        // Look up where the copied entries are now.
        let group = copy.group;
        let extent = &copy.extent;
        let indexes = extent.first..extent.end;
        let runs: Vec<_> = db.segments.map.lock().parts(group, indexes).collect();

        // A deleted entry is no longer in the map, and a replaced entry is in a newer segment.
        let unchanged = runs.iter().filter(|run| run.segment == extent.segment);
        for run in unchanged {
            let offset = (run.first - extent.first) as usize;
            let records = copy.records.iter().skip(offset).take(run.len() as usize);
            let records = records.map(Vec::as_slice);
            let key = db.segments.key_of_entries(group);
            put_entries(&mut changes, key, group, run.first, records)?;
        }
    }

    db.writer.write(&mut writer, &[changes.finish()])
}
