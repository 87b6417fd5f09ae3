//! A *drop* deletes an SST file that has no live entry, while the store accepts writes.
//!
//! Invariants:
//! 1. An SST file is dropped only under the writer's lock, if the segment map has no entry in its
//!    key range, and after a sync of the WAL. No crash can therefore restore a map that needs the
//!    file.
//! 2. No drop overlaps a checkpoint, because the reclaimer holds the checkpoint lock.

use std::sync::atomic::Ordering;

use super::entry_sst::EntrySst;
use crate::db::own::Own;
use crate::db::space::deleter::Deletion;
use crate::db::space::rule::METADATA_BYTES;
use crate::error::{Result, RocksOp};

/// Drops an SST file without reading it, unless it has live entries. Returns whether it is
/// gone. Syncs the WAL first (invariant 1), and deletes the reserve file if the disk is completely
/// full.
///
/// # Errors
/// As a sync of the WAL, also if the MANIFEST cannot be written. The drop may have happened.
pub(crate) fn drop_sst(db: &Own, sst: &EntrySst) -> Result<bool> {
    let subsystems = &db.subsystems;
    let file = &sst.file;
    let Some(low) = &file.start_key else {
        return Ok(false);
    };
    let Some(high) = &file.end_key else {
        return Ok(false);
    };
    let family = subsystems.families.handle(&file.column_family_name)?;

    // The drop appends to the MANIFEST. On a completely full disk, the reserve file has to provide
    // that space.
    subsystems.space.release_reserve_for(METADATA_BYTES / 4)?;

    // Keep a large file open across the drop, so that the deleter can free it later.
    let deletion = Deletion::prepare(&subsystems.families.path_of(file));

    // Sync once before taking the lock, so that the sync which blocks the writers is short.
    db.writer.flusher.sync_if_needed()?;
    let writer = subsystems.wal.lock();
    if db.segments.map.lock().live_bytes(&sst.span) > 0 {
        return Ok(false);
    }
    subsystems.wal.sync()?;

    let dropped = subsystems
        .families
        .rocks
        .delete_file_in_range_cf(&family, low, high);
    dropped.map_err(|e| subsystems.wal.fail_in(RocksOp::Write, e))?;
    drop(writer);

    // RocksDB also reports success if it has skipped the file, so look for the file again.
    let is_gone = subsystems
        .families
        .live_ssts()?
        .iter()
        .all(|other| other.name != file.name);
    if is_gone {
        db.dropped_ssts.fetch_add(1, Ordering::Relaxed);
        subsystems.space.deleter().add(deletion);
        log::debug!("dropped {sst}");
    }
    Ok(is_gone)
}
