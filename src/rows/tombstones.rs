//! Counts the tombstones that a scan passes, so that the store can compact a family that has many.

use rocksdb::{Direction, PerfContext, PerfMetric};

/// The tombstones that a scan may pass at no cost, in addition to one for each row.
const FREE_TOMBSTONES: u64 = 128;

/// Returns how many of the `tombstones` that a scan has passed to return `rows` have slowed it
/// down.
pub(super) fn costly_tombstones(tombstones: u64, rows: u64) -> u64 {
    tombstones.saturating_sub(FREE_TOMBSTONES + rows)
}

/// RocksDB's counters of the work of iterators on the calling thread. They stand still if the
/// application has switched the performance counters of that thread off.
#[derive(Default)]
pub(super) struct IteratorCounters {
    tombstones: u64,
    memtable_steps: u64,
}

impl IteratorCounters {
    /// Reads the counters for a scan in this direction. They are 0 while the thread is exiting.
    pub(super) fn read(direction: Direction) -> Self {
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
    pub(super) fn tombstones_since(&self, before: &IteratorCounters) -> u64 {
        let tombstones = self.tombstones.saturating_sub(before.tombstones);
        let steps = self.memtable_steps.saturating_sub(before.memtable_steps);
        tombstones.max(steps.saturating_sub(FREE_TOMBSTONES))
    }
}
