//! The debug messages that tell an operator what has happened to a group.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::commit::Committed;
use crate::error::Error;
use crate::log::batch::encoded::Replacement;
use crate::log::group_state::GroupState;

pub(super) fn group_loaded(group: u64, state: &GroupState) {
    log::debug!(
        "group {group}: loaded with first index {}, last index {}, commit index {}, \
         applied index {}, snapshot index {}, term {}",
        state.first_index(),
        state.last_index(),
        state.commit(),
        state.applied,
        state.snapshot_index(),
        state.hard_state.term
    );
}

/// Reports the snapshot and the compaction of a write that is being published, if it has any. `old`
/// is the state before the write.
pub(super) fn state_replaced(
    group: u64,
    old: &GroupState,
    effect: &Replacement,
    committed: Committed,
) {
    if log::max_level() < log::Level::Debug {
        return;
    }

    let next = &effect.next;
    let durability = if committed.durable {
        ""
    } else {
        ", not yet synced"
    };

    if let Some(snapshot) = &next.snapshot
        && (effect.installs_snapshot || next.snapshot != old.snapshot)
    {
        let action = if effect.installs_snapshot {
            "installed"
        } else {
            "stored"
        };
        let bytes = snapshot.data_bytes;
        ignore_panic(|| {
            log::debug!(
                "group {group}: {action} a snapshot at index {} ({bytes} bytes){durability}",
                snapshot.index
            );
        });
    }

    if old.snapshot.is_some() && next.snapshot.is_none() {
        let index = old.snapshot_index();
        ignore_panic(|| log::debug!("group {group}: discarded the snapshot at index {index}"));
    }

    // An installed snapshot also raises the first index, but is not a compaction.
    if !effect.installs_snapshot && next.first_index() > old.first_index() {
        ignore_panic(|| {
            log::debug!(
                "group {group}: compacted the log to index {} ({} entries){durability}",
                next.first_index(),
                next.first_index() - old.first_index()
            );
        });
    }
}

pub(super) fn group_destroyed(group: u64) {
    ignore_panic(|| log::debug!("group {group}: destroyed its log, states and snapshot"));
}

#[cold]
pub(super) fn write_refused(group: u64, error: &Error) {
    log::debug!("group {group}: refused a write: {error}");
}

/// Reports a write of several groups that was refused as a whole.
#[cold]
pub(super) fn store_batch_refused(error: &Error) {
    log::debug!("refused a store batch: {error}");
}

/// Calls the application's logger in the middle of a write that can no longer be undone. A panic of
/// the logger must not unwind, or the state in memory would stay behind the disk.
fn ignore_panic(log_message: impl FnOnce()) {
    let _ = catch_unwind(AssertUnwindSafe(log_message));
}
