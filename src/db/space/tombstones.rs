//! Decides when scans have passed enough tombstones to pay for a compaction.
//!
//! RocksDB compacts by size, so a small family can keep its tombstones forever. Scans therefore
//! add up the tombstones that they pass. Once that work is about as much as a rewrite of the
//! family, the reclaimer runs one. Rewrites thus cost no more than the scans did, even if a pinned
//! reader keeps them from removing anything.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rocksdb::{Direction, PerfContext, PerfMetric};

use crate::db::families::Families;

/// The tombstones that a scan may pass at no cost, in addition to one for each row.
const FREE_TOMBSTONES: u64 = 128;

/// The cost of the smallest rewrite, in tombstones.
const REWRITE_COST_MIN: u64 = 100_000;

/// The rewritten bytes for which one tombstone pays.
const BYTES_PER_TOMBSTONE: u64 = 32;

/// The number of flushes after which RocksDB compacts level 0 of a family.
const FLUSHES_PER_COMPACTION: u64 = 4;

/// The tombstones that scans have passed in each family since its last rewrite.
#[derive(Default)]
pub(crate) struct TombstoneCosts(Mutex<BTreeMap<String, u64>>);

impl TombstoneCosts {
    /// Records a scan that has passed `tombstones` to return `rows`. Only the tombstones beyond one
    /// per row and [`FREE_TOMBSTONES`] count towards a rewrite.
    pub(crate) fn add_scan(&self, family: &str, tombstones: u64, rows: u64) {
        let cost = tombstones.saturating_sub(FREE_TOMBSTONES + rows);
        if cost > 0 {
            *self.0.lock().entry(family.to_owned()).or_default() += cost;
        }
    }

    /// Returns a family in which tombstones have cost the scans at least as much as a rewrite would
    /// cost. Among several, chooses that with the highest cost. Returns `None` in a borrowed
    /// database.
    pub(super) fn due_family<'a>(&self, families: &'a Families) -> Option<&'a str> {
        let costs = self.0.lock().clone();
        if costs.is_empty() || families.is_borrowed() {
            return None;
        }

        // A rewrite flushes all families, and RocksDB compacts them after a few flushes. Charge the
        // rewrite with its share of those compactions.
        let indirect_bytes = families.application_sst_bytes() / FLUSHES_PER_COMPACTION;

        let due = families.of_application().filter_map(|family| {
            let cost = *costs.get(family)?;
            let bytes = families.family_bytes(family);
            let rewrite_cost = REWRITE_COST_MIN + (bytes + indirect_bytes) / BYTES_PER_TOMBSTONE;
            (cost >= rewrite_cost).then_some((cost, family))
        });
        let (_, family) = due.max()?;
        Some(family)
    }

    /// Forgets the cost of a family's tombstones after its rewrite.
    pub(super) fn reset(&self, family: &str) {
        self.0.lock().remove(family);
    }
}

/// RocksDB's counters of the work of iterators on the calling thread. They stand still if the
/// application has switched the performance counters of that thread off.
#[derive(Default)]
pub(crate) struct IteratorCounters {
    tombstones: u64,
    memtable_steps: u64,
}

impl IteratorCounters {
    /// Reads the counters for a scan in this direction. They are 0 while the thread is exiting.
    pub(crate) fn read(direction: Direction) -> Self {
        thread_local! {
            static CONTEXT: PerfContext = PerfContext::default();
        }

        let steps = match direction {
            Direction::Forward => PerfMetric::NextOnMemtableCount,
            Direction::Reverse => PerfMetric::PrevOnMemtableCount,
        };
        let counters = CONTEXT.try_with(|context| IteratorCounters {
            tombstones: context.metric(PerfMetric::InternalDeleteSkippedCount),
            memtable_steps: context.metric(steps),
        });
        counters.unwrap_or_default()
    }

    /// Estimates the number of deleted keys that an iterator has passed on its way to one row.
    /// `before` has the counters from before that step.
    ///
    /// RocksDB 11.8 also steps over each row of a memtable that a range tombstone in that memtable
    /// covers, but does not count it as deleted. The steps in memtables therefore serve as a second
    /// estimate. The first `FREE_TOMBSTONES` steps are ignored, since replaced values cause some
    /// too.
    pub(crate) fn tombstones_since(&self, before: &IteratorCounters) -> u64 {
        let tombstones = self.tombstones.saturating_sub(before.tombstones);
        let steps = self.memtable_steps.saturating_sub(before.memtable_steps);
        tombstones.max(steps.saturating_sub(FREE_TOMBSTONES))
    }
}
