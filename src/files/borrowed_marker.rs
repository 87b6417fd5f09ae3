//! The [sync marker](super::sync_marker) of a store in a borrowed database.
//!
//! The file is in the snapshot directory, and has the format and the invariants of any marker. It
//! counts the store's writes instead of RocksDB's sequence numbers, because the application can use
//! up sequence numbers without a record in the WAL.
//!
//! A marker only has a meaning for the store whose id it has. Any other is left over from an
//! earlier store in the same place, and is replaced.

use std::path::{Path, PathBuf};

use super::changes::{remove_file, sync_dir};
use super::sync_marker::slot::{MarkerRecord, Slot, VERSION_MIN};
use super::sync_marker::{self, SyncMarker};
use crate::config::SyncMarkerPolicy;
use crate::error::{Error, Result};

/// The name differs from that of other markers, which identifies the directory of a whole store.
const FILE: &str = "borrowed-sync-marker";
/// The file with which an operator declares the database a restored copy.
const RESTORED_FILE: &str = "restored";

/// Returns the number of writes that the marker in `dir` records as synced, or `None` if this store
/// has no marker there.
pub(crate) fn synced_writes(dir: &Path, store_id: [u8; 16]) -> Result<Option<u64>> {
    Ok(read(dir, store_id)?.map(|(record, _)| record.sequence))
}

/// Returns the newest record of this store's marker, and its slot.
fn read(dir: &Path, store_id: [u8; 16]) -> Result<Option<(MarkerRecord, Slot)>> {
    match sync_marker::read_file(&dir.join(FILE)) {
        Ok(newest) => Ok(newest.filter(|(record, _)| record.store_id == store_id)),
        // A store opens without a marker, so an unreadable one is no reason to stop it either.
        Err(error) if error.is_corruption() => {
            log::warn!("the open cannot check for lost writes: {}", error.facts());
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Opens or creates the marker of a store whose `synced_writes` are durable. The caller has locked
/// `dir`. Returns `None` if the disk has no space for a new marker, which must not prevent an open.
pub(crate) fn open(
    dir: &Path,
    store_id: [u8; 16],
    synced_writes: u64,
) -> Result<Option<SyncMarker>> {
    let path = dir.join(FILE);
    let newest = match read(dir, store_id)? {
        Some(newest) => newest,
        None => {
            let record = MarkerRecord {
                version: VERSION_MIN,
                store_id,
                sequence: synced_writes,
                ..MarkerRecord::of_creation()
            };
            match sync_marker::write_new_file(&path, &record) {
                Ok(()) => (record, Slot::First),
                Err(error) if error.is_storage_full() => {
                    log::warn!("the store has no sync marker until its next open: {error}");
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    };

    let marker = SyncMarker::open_file(path, newest, SyncMarkerPolicy::Background)?;
    // Callers may act on all recovered writes, even on those that were never acknowledged.
    marker.record(synced_writes)?;
    Ok(Some(marker))
}

/// Returns the path of the file that declares the database a restored copy.
pub(crate) fn restored_file(dir: &Path) -> PathBuf {
    dir.join(RESTORED_FILE)
}

/// Returns whether an operator has declared the database a restored copy.
pub(crate) fn is_restored(dir: &Path) -> Result<bool> {
    let path = restored_file(dir);
    path.try_exists().map_err(|e| Error::io("find", &path, e))
}

/// Durably deletes that declaration, if there is one, so that the next open keeps the store's id.
pub(crate) fn clear_restored(dir: &Path) -> Result<()> {
    if is_restored(dir)? {
        remove_file(&restored_file(dir))?;
        sync_dir(dir)?;
    }
    Ok(())
}
