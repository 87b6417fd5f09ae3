//! Frees the space of the memtables and the WAL files for a refused write.

use rocksdb::WriteBatch;

use crate::config::STATE_COLUMN_FAMILY;
use crate::db::own::Own;
use crate::db::reclaim::backoff::Backoff;
use crate::db::space::rule::METADATA_BYTES;
use crate::error::Result;
use crate::files::free_space::free_bytes;
use crate::files::listing::files_len;
use crate::format::keys;
use crate::format::write_batch::BatchEncoder;

/// The most WAL files of a store, including those that RocksDB keeps for recycling.
const WALS_MAX: usize = 4;

/// The memory of the seals that have served to shrink recycled WALs.
#[derive(Default)]
pub(crate) struct WalShrinker {
    /// The bytes that the store had written at the end of the last series of [`WALS_MAX`] seals.
    /// Another series is tried only after further writes.
    sealed_at_bytes: Option<u64>,
    seal_backoff: Backoff,
}

impl WalShrinker {
    /// Seals segments until the memtables are almost empty and the WAL files are small, but at most
    /// `WALS_MAX` times. Does nothing while another thread holds the checkpoint lock, and stops if
    /// a flush would not fit.
    ///
    /// Space stays reserved for the whole memtables, including their deleted entries, until they
    /// are flushed. No flush happens by itself while entries are refused. Several seals may be
    /// needed, because a recycled WAL keeps its old size until it has been used and closed again.
    pub(crate) fn shrink(&mut self, db: &Own) -> Result<()> {
        let subsystems = &db.subsystems;
        let dir = &db.wal_files.dir;
        let Some(_no_checkpoint) = subsystems.checkpoint_lock.try_lock() else {
            return Ok(());
        };

        // The memtables count as almost empty below an eighth of a segment, and the WAL files as
        // small below a whole segment: 512 KiB and 4 MiB for a segment of 4 MiB. The segment size
        // of the margins can exceed a memtable, and is then cut to the size of one.
        let segment_bytes = subsystems.space.segment_bytes();
        let unsealed_limit = segment_bytes.min(subsystems.families.memtable_bytes_max()) / 8;
        let wal_files_limit = 8 * unsealed_limit;

        // Seals may fail to shrink the WAL files. To avoid sealing without end, their size causes
        // another series of seals only after a pause and further writes.
        let may_retry = self.seal_backoff.is_over()
            && self.sealed_at_bytes != Some(subsystems.wal.written_bytes());

        for _ in 0..WALS_MAX {
            let needs_seal = db.writer.flusher.counts.bytes_since_switch() >= unsealed_limit
                || (may_retry && files_len(dir, "log")? >= wal_files_limit);
            if !needs_seal || !flush_fits(db) {
                return Ok(());
            }
            start_new_wal(db)?;
        }

        // If the files are still large, try again after one tick and further writes. `record`
        // alone would double the pause after each failed series, so `shorten` resets it to a tick.
        let have_shrunk = files_len(dir, "log").map(|len| len < wal_files_limit);
        self.seal_backoff.record(have_shrunk);
        self.seal_backoff.shorten();
        self.sealed_at_bytes = Some(subsystems.wal.written_bytes());
        Ok(())
    }
}

/// Returns whether the flush after a seal fits. Its space is reserved, but another program may have
/// taken it.
fn flush_fits(db: &Own) -> bool {
    // The flush goes to the disk of the SST files, so the disk of the WALs needs only a small margin.
    let families = &db.subsystems.families;
    free_bytes(&db.wal_files.dir) >= METADATA_BYTES / 4
        && free_bytes(families.path()) >= families.measure_flush() + METADATA_BYTES
}

/// Seals the newest segment, and starts a new WAL even if the current WAL is empty. RocksDB
/// does not replace an empty WAL, so this first writes the deletion of a key that cannot exist.
fn start_new_wal(db: &Own) -> Result<()> {
    let mut batch = WriteBatch::default();
    let unused_key = keys::extent(0, u64::MAX);
    batch.delete_cf(
        &db.subsystems.families.handle(STATE_COLUMN_FAMILY)?,
        unused_key,
    );

    db.write(&[BatchEncoder::of(batch.data()).finish()])?;
    db.writer.seal()
}
