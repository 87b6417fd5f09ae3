//! Nodes with a corrupt store; `priority.rs` has the handover of their leadership.
//!
//! The stored snapshot may be the corrupt part, and a restart would then fail. Each node therefore
//! stores its state again while it still has it. The scrub then finds out whether corruption is
//! left.
//!
//! A follower that needs a corrupt entry cannot catch up, and so cannot take over. If another node
//! is down, the group commits nothing meanwhile. The leader therefore sends its state in place of
//! the entry.
//!
//! Invariants:
//! 1. The log is compacted for this only if a live follower's next entries are unreadable: other
//!    members may need the intact ones for their own repair.
//! 2. No snapshot can replace an entry that is not committed. The leader then stops with the error
//!    of the read.

use raft::{GetEntriesContext, StorageError};

use super::{Compaction, Renewal};
use crate::consensus::peer::core::Core;
use crate::consensus::peer::followers::Followers;
use crate::model::LogStore;

impl Compaction {
    /// Asks for one new snapshot after corruption was found.
    pub(crate) fn renew_snapshot(&mut self, core: &Core<impl LogStore>, is_corrupt: bool) {
        if !is_corrupt {
            self.renewal = Renewal::NotBegun;
        } else if self.is_snapshot_suspect(core) {
            self.renewal = Renewal::Wanted;
        }
    }

    /// Returns whether the store is corrupt, and this node has not replaced its snapshot since.
    pub(crate) fn is_snapshot_suspect(&self, core: &Core<impl LogStore>) -> bool {
        self.renewal != Renewal::Done(core.store().corruption_episode())
            && core.store().is_corrupt()
            && core.snapshot_index() > 0
    }

    /// Takes the next step for followers that wait for corrupt data. Runs once in an election
    /// timeout.
    pub(crate) fn lead_despite_corruption(
        &mut self,
        core: &mut Core<impl LogStore>,
        followers: &Followers,
        is_corrupt: bool,
    ) {
        if !is_corrupt || !core.is_leader() {
            return;
        }

        let progress = core.raw.raft.prs().iter();
        let live =
            progress.filter(|(id, _)| **id != core.id() && followers.is_recent_active(core, **id));
        let unreadable = live.filter_map(|(_, follower)| {
            Some((follower.next_idx, read_error(core, follower.next_idx)?))
        });
        let Some((next, error)) = unreadable.min_by_key(|(next, _)| *next) else {
            return;
        };

        let id = core.id();
        let stored = core.snapshot_index();
        if next <= stored {
            log::warn!(
                "node {id} sends a snapshot in place of the entries from {next} on: {error}"
            );
            core.out.compact = Some(stored + 1);
        } else if next <= core.commit() {
            self.is_needed = true;
        } else {
            core.failure.get_or_insert(error.into());
        }
    }
}

/// Reads the entries for one message from `next` on, and returns the store's error, if any.
fn read_error(core: &Core<impl LogStore>, next: u64) -> Option<raft::Error> {
    let end = core.store().last_index().ok()? + 1;
    let bytes_max = core.options.message_bytes_max;
    let context = GetEntriesContext::empty(false);
    let error = core
        .store()
        .entries(next.min(end), end, bytes_max, context)
        .err()?;
    matches!(error, raft::Error::Store(StorageError::Other(_))).then_some(error)
}
