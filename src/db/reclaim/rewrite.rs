//! Rewrites: manual compactions of RocksDB that run while the store accepts writes.
//!
//! A rewrite either compacts a whole family to free its dead bytes, or merges a run of small SST
//! files. It skips a family whose compactions are *suspended*, which means that the family is known
//! to be corrupt. Three precautions keep a rewrite from harming the store:
//! 1. RocksDB refuses all writes after a compaction has met corruption, so the range is read first.
//! 2. A rewrite holds a reservation of disk space for its output.
//! 3. The caller holds the checkpoint lock, because RocksDB would not delete the inputs during a
//!    checkpoint.

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, properties};

use super::plan::Usage;
use super::stop::cancellable;
use crate::db::records::live_bytes::scan_live_bytes;
use crate::db::space::rule::Purpose;
use crate::db::subsystems::Subsystems;
use crate::error::Result;

/// A range of SST files to rewrite.
pub(crate) struct Rewrite {
    pub family: String,
    /// The first and the last key; `None` for all SST files.
    pub keys: Option<(Vec<u8>, Vec<u8>)>,
    /// The expected size of the output.
    pub live_bytes: u64,
}

impl Rewrite {
    /// Returns the rewrite of all SST files of a family, of which `live_bytes` are not deleted.
    pub(crate) fn of_family(family: &str, live_bytes: u64) -> Rewrite {
        Rewrite {
            family: family.to_owned(),
            keys: None,
            live_bytes,
        }
    }
}

/// A database whose SST files can be rewritten.
pub(crate) trait Rewriter {
    fn subsystems(&self) -> &Subsystems;

    /// Compacts SST files and waits for the end. Does nothing if the family is corrupt, or if the
    /// compaction would stall or lose data. RocksDB's C interface reports no result, so the caller
    /// has to measure the effect.
    ///
    /// # Errors
    /// The disk lacks the space, an SST file cannot be read, or the store is poisoned.
    fn rewrite(&self, rewrite: &Rewrite) -> Result<()>;

    /// Returns the most additional disk space that a copy of `live_bytes` takes at any time, if
    /// hard links keep `linked_bytes` of its inputs.
    fn peak_bytes(&self, live_bytes: u64, linked_bytes: u64) -> u64;

    /// Returns the segment size by which the plan scales its limits. A busy store tolerates two
    /// segments of dead bytes.
    fn segment_bytes(&self) -> u64;
}

/// Returns the total size of these SST files in bytes.
pub(crate) fn size_of_ssts<'a>(ssts: impl IntoIterator<Item = &'a LiveFile>) -> u64 {
    ssts.into_iter().map(|sst| sst.size as u64).sum()
}

/// Returns the purpose and the size of the reservation that a rewrite needs. The purpose is
/// [`Purpose::Reclaim`] only if the rewrite frees space at once. The size is the most
/// additional disk space that it takes at any time.
pub(crate) fn space_for_rewrite(db: &dyn Rewriter, rewrite: &Rewrite) -> Result<(Purpose, u64)> {
    // Only a merge of small files has a range of keys. It serves to reduce their number, and may
    // free nothing.
    if rewrite.keys.is_some() {
        return Ok((Purpose::Optional, rewrite.live_bytes));
    }

    let subsystems = db.subsystems();
    let mut ssts = subsystems.families.plain_ssts()?;
    ssts.retain(|sst| sst.column_family_name == rewrite.family);
    let total_bytes = size_of_ssts(&ssts);
    let linked_bytes = size_of_ssts(ssts.iter().filter(|sst| subsystems.families.is_linked(sst)));

    // These are RocksDB's snapshots, which readers hold; they are not Raft snapshots.
    let pinned_readers = subsystems
        .families
        .property(&rewrite.family, properties::NUM_SNAPSHOTS);

    if pinned_readers != Some(0) {
        // RocksDB also copies the deleted records that a reader can still see.
        let blob_bytes = subsystems.families.blob_bytes(&rewrite.family);
        Ok((Purpose::Optional, total_bytes + blob_bytes))
    } else if linked_bytes > 0 && total_bytes - linked_bytes <= rewrite.live_bytes {
        // The hard links of backups keep so many inputs that the rewrite frees nothing. If they
        // keep 70 of 100 MiB and 40 MiB are live, it frees 30 MiB but writes 40 MiB.
        Ok((Purpose::Optional, rewrite.live_bytes))
    } else {
        let peak_bytes = db.peak_bytes(rewrite.live_bytes, linked_bytes);
        Ok((Purpose::Reclaim, peak_bytes))
    }
}

/// Reads the range of a rewrite, and returns whether it may be compacted. That is not so if the
/// family is gone or suspended, or if a close cancels the read.
pub(crate) fn verify(subsystems: &Subsystems, rewrite: &Rewrite) -> Result<bool> {
    let family = &rewrite.family;
    let Some(mut rows) = subsystems.health.scrub_iterator(family) else {
        return Ok(false);
    };

    // RocksDB verifies the checksum of each block that the iterator passes.
    let (low, high) = rewrite.keys.clone().unzip();
    rows.seek(low.as_deref().unwrap_or_default());
    while rows.valid() && (high.is_none() || rows.key() <= high.as_deref()) {
        if subsystems.closing.is_cancelled() {
            return Ok(false);
        }
        rows.next();
    }
    rows.status()
        .map_err(|e| subsystems.health.read_failed(family, e))?;

    // Another reader may have found corruption in this family meanwhile.
    Ok(!subsystems.health.is_compaction_suspended(family))
}

/// Compacts the range that [`verify`] has just accepted, and waits for the end. RocksDB may first
/// flush the family. The caller holds the reservation for the output.
pub(crate) fn compact(subsystems: &Subsystems, rewrite: &Rewrite) {
    let rocks = &subsystems.families.rocks;
    let Some(handle) = rocks.cf_handle(&rewrite.family) else {
        return;
    };

    // By default, a manual compaction does not rewrite the last level on its own. Both settings
    // force it to; `ForceOptimized` skips the files that this compaction has just written.
    let mut options = CompactOptions::default();
    options.set_bottommost_level_compaction(match rewrite.keys {
        Some(_) => BottommostLevelCompaction::Force,
        None => BottommostLevelCompaction::ForceOptimized,
    });
    let (low, high) = rewrite.keys.clone().unzip();
    rocks.compact_range_cf_opt(&handle, low, high, &options);
}

/// Logs a rewrite that was not cancelled. RocksDB reports no result, so the message includes
/// the new size of the family.
pub(crate) fn log_rewrite(subsystems: &Subsystems, rewrite: &Rewrite) {
    let is_cancelled = subsystems.closing.is_cancelled();
    if is_cancelled || !log::log_enabled!(log::Level::Debug) {
        return;
    }

    let family = &rewrite.family;
    let action = match rewrite.keys {
        Some(_) => "merged small SST files of",
        None => "rewrote",
    };
    log::debug!(
        "{action} column family {family:?} (about {} bytes copied, now {} bytes in files)",
        rewrite.live_bytes,
        subsystems.families.file_bytes(family)
    );
}

/// Reads a family to find out how many of its `sst_bytes` are live. If a close cancels the scan,
/// all bytes count as live.
pub(super) fn scan_usage(subsystems: &Subsystems, family: &str, sst_bytes: u64) -> Result<Usage> {
    let mut live_bytes = sst_bytes;
    cancellable(subsystems, || {
        // The scan returns an upper bound, which also includes the rows in memtables.
        let scanned_bytes =
            scan_live_bytes(&subsystems.raw, &subsystems.closing, family, b"", None)?;
        live_bytes = live_bytes.min(scanned_bytes);
        Ok(())
    })?;
    Ok(Usage::of(sst_bytes, live_bytes))
}

/// Rewrites a whole family of this `usage` into at most `copy_bytes`, unless the store is closing.
/// Returns whether that has freed more than half of the dead bytes.
pub(super) fn shrink_family(
    db: &dyn Rewriter,
    family: &str,
    usage: Usage,
    copy_bytes: u64,
) -> Result<bool> {
    let subsystems = db.subsystems();
    cancellable(subsystems, || {
        db.rewrite(&Rewrite::of_family(family, copy_bytes))
    })?;
    Ok(subsystems.families.file_bytes(family) < usage.live + usage.dead / 2)
}
