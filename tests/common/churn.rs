//! Writes that make a store with small memtables seal, move and drop segments.
//!
//! A segment is an SST file of entries, and here two groups share each one. One group soon compacts
//! its entries, and the other never does. To drop a segment, the store therefore has to move the
//! remaining entries out of it first.

use raft::eraftpb::Entry;
use raft_rocks::{RaftStore, Result};

use super::{conf_state, entry};

/// The id of the group that never compacts its small entries, so that the store has to move them.
pub const KEPT: u64 = 500;
/// The id of the group that keeps only the last few of its large entries.
pub const SLIDING: u64 = 501;

/// Returns the entry that [`step`] appends to a group at this index.
pub fn entry_of(group: u64, index: u64) -> Entry {
    let mut data = vec![0; if group == KEPT { 100 } else { 24 << 10 }];
    fastrand::Rng::with_seed(index).fill(&mut data);
    entry(index, 1, data)
}

/// Appends an entry to both groups in one atomic write. Every fourth call also compacts the log of
/// [`SLIDING`] to four entries.
pub fn step(store: &RaftStore) -> Result<()> {
    let kept = store.group(KEPT)?;
    let sliding = store.group(SLIDING)?;
    let mut batch = store.batch();
    let index = kept.log_range().end;
    batch = batch.push(kept.batch().append(&[entry_of(KEPT, index)]));
    batch = batch.push(sliding.batch().append(&[entry_of(SLIDING, index)]));
    batch.write()?;

    if index.is_multiple_of(4) {
        sliding.create_snapshot(index, &conf_state(&[1]), b"")?;
        sliding.compact(index - 3)?;
    }
    Ok(())
}

/// Returns the number of steps in a store, including those from before its last open.
pub fn step_count(store: &RaftStore) -> Result<u64> {
    Ok(store.group(KEPT)?.log_range().end - 1)
}

/// Returns whether both logs end at the same index, and have the entries that [`step`] wrote in at
/// least `acknowledged_steps` calls.
pub fn is_intact(store: &RaftStore, acknowledged_steps: u64) -> Result<bool> {
    let steps = step_count(store)?;
    if steps < acknowledged_steps {
        return Ok(false);
    }

    for (id, first) in [
        (KEPT, 1),
        (SLIDING, store.group(SLIDING)?.log_range().start),
    ] {
        let group = store.group(id)?;
        let expected = (first..=steps).map(|index| entry_of(id, index));
        if !group
            .read_entries(group.log_range(), None)?
            .into_iter()
            .eq(expected)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns how many segments a store has sealed, moved and dropped, in this order.
pub fn counts(store: &RaftStore) -> [u64; 3] {
    let counters = store.stats();
    [
        counters.segments_sealed,
        counters.segments_moved,
        counters.segments_dropped,
    ]
}
