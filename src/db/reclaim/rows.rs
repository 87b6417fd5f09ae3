//! The dead bytes in the families of the application.

use std::collections::HashMap;
use std::time::Duration;

use rocksdb::WaitForCompactOptions;

use super::plan::{Candidate, Method, Usage};
use super::rewrite::{Rewrite, Rewriter, scan_usage, shrink_family};
use super::target::Target;
use crate::db::records::live_bytes::scan_live_bytes;
use crate::db::subsystems::Subsystems;
use crate::error::{ErrorKind, Result};

/// The longest time that a rewrite waits for RocksDB's compactions to release their reserved space.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(60);

/// A measurement of a family whose SST files may be compressed.
#[derive(Clone, Copy)]
struct RowUsage {
    /// An estimate, which assumes that live and dead rows compress equally well.
    usage: Usage,
    /// The most bytes that a rewrite writes, even if the live rows compress worse than estimated.
    copy_bytes_max: u64,
}

impl RowUsage {
    /// Returns a measurement with which the plan leaves the family alone.
    fn all_live(sst_bytes: u64) -> Self {
        RowUsage {
            usage: Usage::of(sst_bytes, sst_bytes),
            copy_bytes_max: sst_bytes,
        }
    }
}

/// The last measurement of each family of the application.
#[derive(Default)]
pub(super) struct RowMeasurements(HashMap<String, RowUsage>);

impl RowMeasurements {
    /// Returns a target for each intact family of the application whose space is needed: either its
    /// compactions are deferred, or space is scarce and no compaction of these families is under
    /// way.
    ///
    /// A measurement reads all live data. It is therefore kept, and repeated only when the size of
    /// the family's SST files has changed.
    pub(super) fn targets<'a>(&mut self, db: &'a dyn Rewriter) -> Vec<Target<'a>> {
        let subsystems = db.subsystems();
        let mut targets = Vec::new();
        for family in subsystems.families.of_application() {
            // Do not measure while the application runs a rewrite, which holds the checkpoint lock.
            // The scan would keep the replaced SST files on the disk.
            let Some(_no_rewrite) = subsystems.checkpoint_lock.try_lock() else {
                break;
            };

            let needs_space = subsystems.health.defers_compactions_of(family)
                || (subsystems.space.is_scarce() && !subsystems.space.is_compacting_application());
            if !needs_space || subsystems.health.is_compaction_suspended(family) {
                continue;
            }

            let bytes = subsystems.families.file_bytes(family);
            let rows = match self.0.get(family) {
                Some(rows) if rows.usage.total() == bytes => *rows,
                _ => scan_rows(subsystems, family, bytes).unwrap_or_else(|e| {
                    log::warn!("cannot measure the deleted data of {family:?}: {e}");
                    RowUsage::all_live(bytes)
                }),
            };

            self.0.insert(family.clone(), rows);
            let RowUsage {
                usage,
                copy_bytes_max,
            } = rows;
            let method = Method::RewriteApplication;
            targets.push(Target {
                candidate: Candidate { usage, method },
                name: Some(family.clone()),
                step: Box::new(move || shrink_family(db, family, usage, copy_bytes_max)),
            });
        }
        targets
    }
}

/// Measures a family of the application, whose compressed SST files have `sst_bytes`.
///
/// A scan sees the *raw* rows, without their compression. It therefore finds the live share of
/// the raw bytes, and the same share of `sst_bytes` counts as live.
fn scan_rows(subsystems: &Subsystems, family: &str, sst_bytes: u64) -> Result<RowUsage> {
    let families = &subsystems.families;
    // Use the size of the files if the raw size is unknown, or compression has saved nothing.
    let raw_bytes = families.raw_sst_bytes(family).unwrap_or(0).max(sst_bytes);
    let raw_live_bytes = scan_usage(subsystems, family, raw_bytes)?.live;

    let live_share = raw_live_bytes as f64 / raw_bytes.max(1) as f64;
    Ok(RowUsage {
        usage: Usage::of(sst_bytes, (sst_bytes as f64 * live_share) as u64),
        copy_bytes_max: raw_live_bytes.min(families.family_bytes(family)),
    })
}

/// Compacts all SST files of a family of the application, and waits for the end. If the output
/// does not fit, waits for RocksDB's running compactions and tries once more.
pub(crate) fn compact_application(db: &dyn Rewriter, family: &str) -> Result<()> {
    let subsystems = db.subsystems();

    // The scan counts the rows without their compression, so their files can be smaller.
    let raw_bytes = scan_live_bytes(&subsystems.raw, &subsystems.closing, family, b"", None)?;
    let live_bytes = raw_bytes.min(subsystems.families.family_bytes(family));

    subsystems.flushes.wait_until_flushable();
    let _no_checkpoint = subsystems.checkpoint_lock.lock();
    let rewrite = Rewrite::of_family(family, live_bytes);
    match db.rewrite(&rewrite) {
        Err(error) if error.kind() == ErrorKind::StorageFull => {}
        result => return result,
    }

    // The space may be set aside for a compaction of RocksDB, so wait for its end and try
    // again. A timeout needs no handling: the second attempt then reports the lack of space.
    let mut wait = WaitForCompactOptions::default();
    wait.set_timeout(COMPACTION_WAIT_MAX.as_micros() as u64);
    let _ = subsystems.families.rocks.wait_for_compact(&wait);
    subsystems.space.plan_application_compactions();
    db.rewrite(&rewrite)
}
