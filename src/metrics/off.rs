//! Replaces `metrics.rs` if the feature `metrics` is disabled, and records nothing.

use std::time::Duration;

#[inline]
pub(crate) fn appended(_sizes: impl Iterator<Item = usize>) {}

#[inline]
pub(crate) fn wrote(_sizes: impl Iterator<Item = usize>) {}

#[inline]
pub(crate) fn synced(_took: Duration) {}

#[inline]
pub(crate) fn queue(_writes: usize, _bytes: usize) {}

#[inline]
pub(crate) fn stalled() {}

#[inline]
pub(crate) fn read(_from_memory: bool) {}

#[inline]
pub(crate) fn deferred_read() {}

#[inline]
pub(crate) fn poisoned() {}

#[inline]
pub(crate) fn memory(_memtable_bytes: u64, _block_cache_bytes: u64) {}

#[cfg(not(any(feature = "fork-jopemachine", feature = "fork-rmqtt")))]
pub(crate) mod node {
    pub(crate) struct NodeMetrics;

    impl NodeMetrics {
        pub(crate) fn new(_group: u64, _node: u64) -> Self {
            NodeMetrics
        }

        #[inline]
        pub(crate) fn set_state(&self, _role: u64, _term: u64, _commit: u64, _applied: u64) {}

        #[inline]
        pub(crate) fn saw_leader(&mut self, _term: u64) {}

        #[inline]
        pub(crate) fn count_outcome(&mut self, _kind: &'static str) {}

        #[inline]
        pub(crate) fn count_refusal(&mut self, _kind: &'static str) {}

        #[inline]
        pub(crate) fn count_snapshot(&mut self, _kind: &'static str) {}

        #[inline]
        pub(crate) fn count_compared_intervals(&mut self, _intervals: u64) {}

        #[inline]
        pub(crate) fn count_difference(
            &self,
            _member: u64,
            _first: &std::ops::RangeInclusive<u64>,
        ) {
        }
    }
}
