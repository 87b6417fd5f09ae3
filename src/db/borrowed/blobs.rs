//! Lets a rewrite free the blob files of the raft family in a borrowed database.
//!
//! RocksDB deletes a blob file only when none of its values is live, so one entry of an idle group
//! would keep a whole file. A rewrite therefore first writes all live records again, after which
//! its compaction finds the old files unused.
//!
//! RocksDB's own garbage collection is unsuitable. The crate `rocksdb` can request it only through
//! the options of the family, and cannot read those back, so the store could not restore them.

use std::ops::ControlFlow;

use rocksdb::WriteBatch;

use super::Borrowed;
use super::options::of_family;
use crate::db::rocks::families::Families;
use crate::db::space::rule::Purpose;
use crate::error::Result;

/// The bytes and the records after which a step of the copy ends, and lets other writes pass.
const STEP_BYTES: usize = 1 << 20;
const STEP_RECORDS: usize = 1024;

/// Returns whether a family has both blob files and tiered storage, so that the store must not
/// compact it. RocksDB 11.8.1 does not track the blobs of recent records then, and can make them
/// unreadable (`CompactionOutputs::GetBlobGarbageMeter`).
pub(crate) fn would_compaction_lose_blobs(families: &Families, family: &str) -> Result<bool> {
    if families.blob_bytes(family) == 0 {
        return Ok(false);
    }

    let options = of_family(families.path(), family)?;
    let recent_seconds = options.get("preclude_last_level_data_seconds");
    Ok(recent_seconds.is_some_and(|seconds| seconds != "0"))
}

/// Writes the records of the raft family again if it has blob files. They take `live_bytes`.
///
/// Does nothing without the space for the copies. The compaction then still frees the blob files
/// without a live value.
pub(crate) fn vacate_blob_files(db: &Borrowed, live_bytes: u64) -> Result<()> {
    let subsystems = &db.subsystems;
    if subsystems
        .families
        .blob_bytes(subsystems.families.raft_family())
        == 0
    {
        return Ok(());
    }

    // Each copy is in the WAL, and then in a new file too.
    let bytes = live_bytes.saturating_mul(2);
    let Ok(_reservations) = subsystems
        .space
        .reserve_for_compaction(Purpose::Reclaim, bytes)
    else {
        return Ok(());
    };

    // The scan blocks no write, and brings the values of each step into the caches.
    let mut keys = Vec::new();
    let mut step_bytes = 0;
    let scan = subsystems.raw.scan_records(b"", None, |key, value| {
        if subsystems.closing.is_cancelled() {
            return Ok(ControlFlow::Break(()));
        }

        keys.push(key.to_vec());
        step_bytes += value.len();
        if step_bytes >= STEP_BYTES || keys.len() >= STEP_RECORDS {
            write_again(db, &keys)?;
            keys.clear();
            step_bytes = 0;
        }
        Ok(ControlFlow::Continue(()))
    })?;

    if scan.is_continue() {
        write_again(db, &keys)?;
    }
    Ok(())
}

/// Writes the present values of those `keys` that still exist, so no record changes.
fn write_again(db: &Borrowed, keys: &[Vec<u8>]) -> Result<()> {
    let subsystems = &db.subsystems;
    let family = subsystems
        .families
        .handle(subsystems.families.raft_family())?;

    // Read under the writer's lock, because a write may have replaced or deleted a scanned record.
    let mut writer = subsystems.wal.lock();
    let timed = writer.begin()?;
    let mut batch = WriteBatch::default();
    for key in keys {
        if let Some(value) = subsystems.raw.record(key)? {
            batch.put_cf(&family, key, value);
        }
    }

    let len = batch.size_in_bytes() as u64;
    db.write_link(&mut writer, batch, len)?;
    drop(timed);
    drop(writer);

    // The sync of the next append would otherwise have to write all steps.
    subsystems.wal.sync()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rocksdb::DB;

    use super::*;
    use crate::config::StoreOptions;

    /// The scan has listed two keys. Before their step, one is replaced and the other is deleted.
    #[test]
    fn copy_brings_no_older_record_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let rocks = Arc::new(DB::open_cf(&options, &dir, ["raft"]).unwrap());
        let db = Borrowed::new(Arc::clone(&rocks), "raft", &StoreOptions::default()).unwrap();
        let family = rocks.cf_handle("raft").unwrap();
        rocks.put_cf(&family, "replaced", "new").unwrap();

        write_again(&db, &[b"deleted".to_vec(), b"replaced".to_vec()]).unwrap();

        let record = |key: &[u8]| db.subsystems.raw.record(key).unwrap();
        assert_eq!(record(b"deleted"), None);
        assert_eq!(record(b"replaced"), Some(b"new".to_vec()));
        assert_eq!(db.chain.written(), 1);
    }
}
