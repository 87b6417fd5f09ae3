//! Work that waits for more of its kind, because a batch costs little more than a single item.

use std::time::Duration;

use crate::consensus::peer::{Committed, Peer};
use crate::model::LogStore;

/// How long a commit waits for entries that carry it to the followers.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// How long a follower collects committed entries for which no request waits: each batch costs a
/// write.
const APPLY_DELAY: Duration = Duration::from_millis(5);

/// The delayed work of a replica, with the times at which it is due.
#[derive(Default)]
pub(super) struct Delays {
    /// Committed entries that the state machine has not received.
    collected: Option<(Committed, Duration)>,
    /// A commit that a follower lacks.
    unshared: Option<(u64, Duration)>,
}

impl Delays {
    pub(super) fn collect(&mut self, part: Committed, now: Duration) {
        match &mut self.collected {
            Some((earlier, _)) => earlier.append(part),
            None => self.collected = Some((part, now + APPLY_DELAY)),
        }
    }

    /// Takes the collected entries, whether they are due or not.
    pub(super) fn take_collected(&mut self) -> Option<Committed> {
        self.collected.take().map(|(entries, _)| entries)
    }

    /// Returns whether the collected entries have waited long enough.
    pub(super) fn is_apply_due(&self, now: Duration) -> bool {
        self.collected.as_ref().is_some_and(|(_, due)| *due <= now)
    }

    /// Starts the delay of a commit that no entries have carried to the followers.
    pub(super) fn watch_commit(&mut self, peer: &Peer<impl LogStore>, now: Duration) {
        let commit = peer.core.commit();
        let shared = peer.replication.shared_commit(&peer.core);
        let is_waiting = self.unshared.is_some_and(|(earlier, _)| earlier > shared);
        if is_waiting {
            return;
        }

        self.unshared = if commit > shared {
            Some((commit, now + COMMIT_DELAY))
        } else {
            None
        };
    }

    pub(super) fn share_due_commit(&mut self, peer: &mut Peer<impl LogStore>, now: Duration) {
        if self.unshared.take_if(|(_, due)| *due <= now).is_some() {
            peer.replication.share_commit(&mut peer.core);
        }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        let collected = self.collected.as_ref().map(|(_, due)| *due);
        let unshared = self.unshared.map(|(_, due)| due);
        unshared.into_iter().chain(collected).min()
    }
}
