//! Keeps the application's range deletions in a memtable from piling up on the same keys.
//!
//! RocksDB splits the range tombstones of a memtable at all their ends, and lists for each piece
//! the tombstones that cover it. Overlapping ranges, such as those of a queue that is trimmed with
//! `..next`, thus take quadratic time and memory in each read, flush and open. The writer therefore
//! shortens a range to the keys that can still have rows.

use std::collections::BTreeMap;
use std::ops::Range;

use rocksdb::WriteBatch;

use crate::db::rocks::families::Families;
use crate::error::Result;
use crate::format::row_notes::{RowNote, RowRun};
use crate::format::write_batch::{BatchCursor, BatchJoiner, EncodedBatch};
use crate::rows::empty_ranges::EmptyRanges;
use crate::rows::ranges::{KeyRange, successor};

/// The ranges per family and memtable that are written as they are. So few cost little even if they
/// all overlap, and until then no put has to be tracked.
const UNTRACKED_RANGES_MAX: u32 = 64;

/// A range of the application counts as this many towards the limit per memtable, because rows are
/// read more often than raft records, and the first read after each range sorts them all.
const RANGE_WEIGHT: u32 = 4;

/// The ranges that were deleted since the last switch of the WAL, by family.
///
/// Invariants:
/// 1. RocksDB has no row in a tracked range once it has the writes so far. That holds because the
///    holder of the WAL's writer passes every change of rows through [`add_run`](Self::add_run),
///    in the order of the WAL.
/// 2. The peak of the memory of each family's ranges counts towards the next switch, which frees
///    it. There is no other limit. To forget a range would be safe, but the tombstones that then
///    overlap cost far more memory.
#[derive(Default)]
pub(crate) struct DeletedRanges(BTreeMap<String, FamilyRanges>);

#[derive(Default)]
struct FamilyRanges {
    untracked_count: u32,
    /// The keys that a tracked range has deleted, and that were not put since.
    empty: EmptyRanges<{ usize::MAX }>,
    /// The memory of `empty` that has counted towards the next switch.
    counted_bytes: usize,
}

impl FamilyRanges {
    /// Returns the memory that has not counted yet, which the caller has to count.
    fn take_growth(&mut self) -> u64 {
        let growth = self.empty.bytes().saturating_sub(self.counted_bytes);
        self.counted_bytes += growth;
        growth as u64
    }

    /// Records the deletion of `keys`. Returns the parts of them that need a tombstone, or `None`
    /// if the whole range gets one.
    fn delete(&mut self, keys: KeyRange) -> Option<Vec<KeyRange>> {
        if self.untracked_count < UNTRACKED_RANGES_MAX {
            self.untracked_count += 1;
            return None;
        }

        let gaps = self.empty.gaps_in(&keys);
        self.empty.insert(keys);
        Some(gaps)
    }
}

impl DeletedRanges {
    /// Follows a run of `batch`, and adds it to `out` as far as its ranges have to be replaced. The
    /// `cursor` of the batch must not have passed the run.
    pub(crate) fn add_run<'a>(
        &mut self,
        families: &Families,
        batch: &EncodedBatch,
        run: &RowRun,
        cursor: &mut BatchCursor<'a>,
        out: &mut BatchJoiner<'a>,
    ) -> Result<()> {
        let has_ranges = || {
            run.notes
                .iter()
                .any(|note| matches!(note, RowNote::DeleteRange(_)))
        };
        if !self.0.contains_key(&run.family) && !has_ranges() {
            return Ok(());
        }

        let ranges = self.0.entry(run.family.clone()).or_default();
        let bytes_at = |place: &Range<usize>| batch.bytes().get(place.clone()).unwrap_or_default();
        for note in &run.notes {
            match note {
                RowNote::Put { key } => ranges.empty.split_at(bytes_at(key)),
                RowNote::PutAll => ranges.empty = EmptyRanges::default(),
                RowNote::DeleteRange(range) => {
                    let keys = KeyRange::new(bytes_at(&range.start)..bytes_at(&range.end));
                    match ranges.delete(keys) {
                        None => out.range_deletions += RANGE_WEIGHT,
                        Some(gaps) => {
                            let tombstones = encode_gaps(families, &run.family, gaps, out)?;
                            out.replace(cursor, &range.record, tombstones.data());
                        }
                    }
                }
            }
        }

        out.tracking_bytes += ranges.take_growth();
        Ok(())
    }
}

/// Returns the tombstones for `gaps`, and counts those of ranges in `out`.
fn encode_gaps(
    families: &Families,
    family: &str,
    gaps: Vec<KeyRange>,
    out: &mut BatchJoiner<'_>,
) -> Result<WriteBatch> {
    let handle = families.handle(family)?;
    let mut batch = WriteBatch::default();

    for KeyRange { start, end } in gaps {
        // A gap has an end, because the encoded range around it has one.
        let end = end.unwrap_or_default();
        if end == successor(&start) {
            batch.delete_cf(&handle, start);
        } else {
            batch.delete_range_cf(&handle, start, end);
            out.range_deletions += RANGE_WEIGHT;
        }
    }
    Ok(batch)
}
