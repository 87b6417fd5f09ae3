//! The limits of the log, and the accounting of its size. This module does no I/O.

use prost::Message;
use raft::eraftpb::Entry;

const DEFAULT_SNAPSHOT_ENTRIES: u64 = 10_000;
const DEFAULT_SNAPSHOT_BYTES: u64 = 256 << 20;

/// The number of spans into which [`LogLimits::kept_bytes`] is divided. The log can exceed the
/// limit by one span.
const SPANS: u64 = 16;
/// The approximate size of an entry without data and context.
pub(crate) const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// Returns the memory that entries need, approximately.
pub(crate) fn bytes_of_entries(entries: &[Entry]) -> usize {
    let bytes = |entry: &Entry| entry.data.len() + entry.context.len();
    entries.iter().map(bytes).sum::<usize>() + entries.len() * ENTRY_OVERHEAD_BYTES as usize
}

/// When snapshots are made, and how much of the log is kept.
///
/// A node whose disk is almost full makes snapshots earlier, and keeps fewer entries.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub struct LogLimits {
    /// The number of applied entries after which the node makes a snapshot. With
    /// [`DataLocation::Store`](crate::DataLocation::Store) it only compacts the log.
    ///
    /// The default is `None`: 10,000 entries, but no snapshot before the log has grown by the size
    /// of the last one. Snapshots then write about as much as the log does, for any size of the
    /// state. Set a number if commands are so slow that a restart would take too long.
    pub snapshot_entries: Option<u64>,
    /// The size of applied entries that has the same effect as `snapshot_entries`. The limit that
    /// is reached first applies. The default is `None`: 256 MiB, with the same condition.
    pub snapshot_bytes: Option<u64>,
    /// Entries that remain in the log for slow followers. Default: 10,000.
    pub kept_entries: u64,
    /// Maximum number of entries kept for live followers. Default: 1,000,000.
    pub kept_entries_max: u64,
    /// The maximum size of the applied entries that the log keeps for followers. Default: 1 GiB.
    ///
    /// A follower that needs older entries gets a snapshot, and then as many entries as it needs to
    /// catch up. The log can exceed the limit by a sixteenth plus
    /// [`snapshot_bytes`](Self::snapshot_bytes).
    pub kept_bytes: u64,
}

impl Default for LogLimits {
    fn default() -> Self {
        LogLimits {
            snapshot_entries: None,
            snapshot_bytes: None,
            kept_entries: 10_000,
            kept_entries_max: 1_000_000,
            kept_bytes: 1 << 30,
        }
    }
}

/// An applied index at which the log is to be compacted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Checkpoint {
    pub(crate) index: u64,
    /// Whether the machine's state at this index is durable only in a snapshot.
    pub(crate) needs_snapshot: bool,
    /// At least [`LogLimits::kept_bytes`] bytes follow the entries before this index.
    pub(crate) first_kept: u64,
    pub(crate) limits: LogLimits,
}

/// The sizes of the applied entries.
///
/// Invariants:
/// 1. It is stored with the machine's state: next to the applied index, and in snapshots. The
///    limits therefore hold over restarts, and a start need not read the log.
/// 2. Less than [`LogLimits::kept_bytes`] bytes follow the second span, so there are few spans.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct LogUsage {
    /// The index of the last checkpoint.
    #[prost(uint64, tag = "1")]
    checkpoint: u64,
    /// The bytes of data and context since then.
    #[prost(uint64, tag = "2")]
    bytes: u64,
    #[prost(message, repeated, tag = "3")]
    spans: Vec<Span>,
}

/// The total size of the entries after the previous span, up to the index `last`.
#[derive(Clone, PartialEq, Eq, Message)]
struct Span {
    #[prost(uint64, tag = "1")]
    last: u64,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

impl LogUsage {
    /// Adds an entry with these bytes of data and context.
    pub(crate) fn add(&mut self, index: u64, bytes: u64, limits: &LogLimits) {
        self.bytes = self.bytes.saturating_add(bytes);

        let bytes = bytes + ENTRY_OVERHEAD_BYTES;
        match self.spans.last_mut() {
            Some(span) if span.bytes < limits.kept_bytes / SPANS => {
                span.last = index;
                span.bytes += bytes;
            }
            _ => {
                self.spans.push(Span { last: index, bytes });
                // The last excess span stays, because its end marks the first entry to keep.
                if let Some(position) = self.last_excess(limits) {
                    self.spans.drain(..position);
                }
            }
        }
    }

    /// Returns the position of the last span that the log need not keep, because at least
    /// `kept_bytes` follow it.
    fn last_excess(&self, limits: &LogLimits) -> Option<usize> {
        let mut later_bytes: u64 = 0;
        for (position, span) in self.spans.iter().enumerate().rev() {
            if later_bytes >= limits.kept_bytes {
                return Some(position);
            }
            later_bytes = later_bytes.saturating_add(span.bytes);
        }
        None
    }

    /// Returns whether `applied` is far enough from the last checkpoint to be the next one.
    /// `snapshot_bytes` returns the size of the snapshot that this would replace.
    pub(crate) fn is_due(
        &self,
        applied: u64,
        limits: &LogLimits,
        snapshot_bytes: impl Fn() -> u64,
    ) -> bool {
        let entries = applied.saturating_sub(self.checkpoint);
        let growth = entries
            .saturating_mul(ENTRY_OVERHEAD_BYTES)
            .saturating_add(self.bytes);

        // A default limit also waits until the log has grown by the size of the last snapshot.
        let reaches = |amount: u64, limit: Option<u64>, default: u64| match limit {
            Some(limit) => amount >= limit,
            None => amount >= default && growth >= snapshot_bytes(),
        };

        entries > 0
            && (reaches(entries, limits.snapshot_entries, DEFAULT_SNAPSHOT_ENTRIES)
                || reaches(self.bytes, limits.snapshot_bytes, DEFAULT_SNAPSHOT_BYTES))
    }

    /// Returns the bytes of data and context since the last checkpoint.
    pub(crate) fn new_bytes(&self) -> u64 {
        self.bytes
    }

    /// Makes `applied` the last checkpoint, and forgets the entries before the log's `first` one.
    pub(crate) fn advance(&mut self, applied: u64, first: u64) {
        self.checkpoint = applied;
        self.bytes = 0;
        self.spans.retain(|span| span.last >= first);
    }

    /// Returns the last checkpoint.
    pub(crate) fn checkpoint(&self, limits: LogLimits, needs_snapshot: bool) -> Checkpoint {
        let excess = self.last_excess(&limits).and_then(|at| self.spans.get(at));
        Checkpoint {
            index: self.checkpoint,
            needs_snapshot,
            first_kept: excess.map_or(0, |span| span.last.saturating_add(1)),
            limits,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_kept_until_enough_bytes_follow() {
        let limits = LogLimits {
            kept_bytes: 16_000,
            ..LogLimits::default()
        };
        let mut usage = LogUsage::default();
        let needs_snapshot = false;

        // Each entry counts as 100 bytes, so the limit is 160 entries, and a span has 10.
        for index in 1..=1000 {
            usage.add(index, 100 - ENTRY_OVERHEAD_BYTES, &limits);
            let kept = index + 1 - usage.checkpoint(limits, needs_snapshot).first_kept.max(1);
            assert!((index.min(160)..170).contains(&kept), "{kept} of {index}");
            assert!(usage.spans.len() <= SPANS as usize + 2);
        }

        // This entry alone exceeds the limit.
        usage.add(1001, 20_000, &limits);
        assert_eq!(usage.checkpoint(limits, needs_snapshot).first_kept, 1001);
    }
}
