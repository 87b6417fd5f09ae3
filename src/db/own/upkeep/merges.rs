//! Merges runs of small SST files.

use rocksdb::LiveFile;

use crate::config::has_segments;
use crate::db::own::Own;
use crate::db::reclaim::rewrite::{Rewrite, Rewriter, size_of_ssts};
use crate::error::Result;

/// An SST file below this size is small: a sixteenth of RocksDB's target size.
const SMALL_SST_BYTES: usize = 4 << 20;

/// A segment below this size is small even if it has filled its memtable.
const SMALL_SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// The fewest adjacent small SST files that are worth a merge.
const SMALL_SSTS_MIN: usize = 16;

/// Merges each run of small SST files. Returns whether that has left no or fewer runs. The caller
/// holds the checkpoint lock.
pub(crate) fn merge_runs(db: &Own) -> Result<bool> {
    let runs = small_sst_runs(db)?;
    for run in &runs {
        db.rewrite(run)?;
    }
    Ok(runs.is_empty() || small_sst_runs(db)?.len() < runs.len())
}

/// Returns a rewrite for each run of adjacent small SST files.
///
/// RocksDB moves a file that overlaps no other to the next level as it is, instead of merging
/// it with its neighbours. Small files would therefore pile up. Each open of the store has to
/// check them all, and they compete for the limited number of files that RocksDB keeps open.
fn small_sst_runs(db: &Own) -> Result<Vec<Rewrite>> {
    let subsystems = &db.subsystems;

    let all_ssts = subsystems.families.plain_ssts()?;
    let mut ssts = all_ssts.clone();
    ssts.retain(|sst| {
        sst.level > 0
            && !subsystems
                .health
                .is_compaction_suspended(&sst.column_family_name)
    });
    ssts.sort_by(|a, b| (level(a), &a.start_key).cmp(&(level(b), &b.start_key)));

    // A segment counts as small only if it is also far from full. With small memtables, even
    // full segments would otherwise be merged, and could no longer be dropped one by one.
    let small_segment = (db.writer.flusher.counts.limit() / 4).max(SMALL_SEGMENT_BYTES_MIN);
    let is_small = |sst: &LiveFile| {
        sst.size < SMALL_SST_BYTES
            && (!has_segments(&sst.column_family_name) || (sst.size as u64) < small_segment)
    };

    let runs = ssts.chunk_by(|a, b| level(a) == level(b) && is_small(a) && is_small(b));
    let runs = runs.filter(|run| run.len() >= SMALL_SSTS_MIN);
    Ok(runs
        .filter_map(|run| rewrite_of_run(run, &all_ssts))
        .collect())
}

/// Returns the rewrite that merges a run of small SST files, or `None` if it would include large
/// files. The files of `run` must belong to one family and be sorted by their keys.
///
/// RocksDB compacts whole files, so the key range is widened until no file lies partly outside it.
pub(crate) fn rewrite_of_run(run: &[LiveFile], all_ssts: &[LiveFile]) -> Option<Rewrite> {
    let first = run.first()?;
    let family = &first.column_family_name;
    let mut start_key = &first.start_key;
    let mut end_key = &run.last()?.end_key;

    loop {
        let inputs = all_ssts.iter().filter(move |sst| {
            sst.column_family_name == *family
                && sst.end_key >= *start_key
                && sst.start_key <= *end_key
        });
        let low = inputs.clone().map(|sst| &sst.start_key).min()?;
        let high = inputs.clone().map(|sst| &sst.end_key).max()?;
        let live_bytes = size_of_ssts(inputs);

        // Give up if the range has grown to more than twice the largest possible size of the run.
        if live_bytes > 2 * (run.len() * SMALL_SST_BYTES) as u64 {
            return None;
        }

        if low == start_key && high == end_key {
            return Some(Rewrite {
                family: family.clone(),
                keys: Some((low.clone().unwrap_or_default(), high.clone()?)),
                live_bytes,
            });
        }
        start_key = low;
        end_key = high;
    }
}

/// Returns the family and the level of an SST file. The files of a run share both.
fn level(sst: &LiveFile) -> (&str, i32) {
    (&sst.column_family_name, sst.level)
}
