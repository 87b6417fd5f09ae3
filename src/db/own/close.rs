//! The flush before a close, which leaves the next open no WAL to replay.

use rocksdb::properties;

use super::Own;
use super::corrupt_states::replace_corrupt_states;
use crate::db::rocks::families::min_wal_number;
use crate::error::{Result, RocksOp};
use crate::rocksdb_files::wals;

/// Prepares the database for its close.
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
pub(crate) fn flush_for_close(db: &Own) -> Result<()> {
    let subsystems = &db.subsystems;
    let wal_dir = &db.wal_files.dir;
    replace_corrupt_states(db)?;

    let is_cancelled = subsystems.closing.is_cancelled();
    if is_cancelled || subsystems.space.is_scarce() || subsystems.flushes.would_any_flush_wait() {
        return Ok(());
    }

    for family in subsystems.families.names() {
        if let Some(handle) = subsystems.families.rocks.cf_handle(family) {
            let flushed = subsystems.families.rocks.flush_cf(&handle);
            flushed.map_err(subsystems.families.failed(RocksOp::SwitchWal))?;
        }
    }

    let is_flushed = |family: &String| {
        let records = subsystems
            .families
            .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        let memtables = subsystems
            .families
            .property(family, properties::NUM_IMMUTABLE_MEM_TABLE);
        records == Some(0) && memtables == Some(0)
    };

    // Old WALs and replaced SST files may be cleaned up after the close only if all records are
    // in SST files, and RocksDB needs no WAL but the newest.
    let first_live_wal = min_wal_number(&subsystems.families.rocks)?;
    let newest_wal = wals::list(wal_dir)?.pop().map(|(number, _)| number);
    if subsystems.families.names().iter().all(is_flushed) && newest_wal == Some(first_live_wal) {
        db.stale_wals.arm(wal_dir, first_live_wal);
        db.replaced_states.arm(subsystems.families.path(), wal_dir);
    }
    Ok(())
}
