//! Inputs that need no turn of their own.

use raft::ProgressState;

use super::Peer;
use super::output::CanWait;
use crate::model::log_store::LogStore;

impl<S: LogStore> Peer<S> {
    /// Returns the inputs that can wait.
    pub(crate) fn can_wait(&self) -> CanWait {
        if self.has_more {
            return CanWait::default();
        }
        CanWait {
            persisted: self.persisted_can_wait(),
            acknowledged: self.acknowledged_can_wait(),
        }
    }

    /// A follower's acknowledgement has left already. On a leader nothing happens before another
    /// node has the entries too.
    fn persisted_can_wait(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let mut progress = self.raw.raft.prs().iter();
        let mut unpersisted = self.unpersisted.iter();
        !self.is_sole_voter()
            // Committed entries are output once they are durable here.
            && log.committed <= log.persisted
            && unpersisted.all(|ready| ready.messages.is_empty() && ready.snapshot.index == 0)
            && (!self.is_leader()
                || progress.all(|(id, follower)| *id == self.id() || follower.matched <= log.committed))
    }

    /// Nothing happens if the entries are committed, and no others are to be sent.
    fn acknowledged_can_wait(&self) -> u64 {
        let log = &self.raw.raft.raft_log;
        let last = log.last_index();
        let mut progress = self.raw.raft.prs().iter();
        let has_sent_all = progress.all(|(id, follower)| {
            let is_sent = follower.state == ProgressState::Replicate
                && follower.next_idx > last
                && !follower.is_paused();
            *id == self.id() || is_sent
        });
        let is_idle = self.is_leader() && has_sent_all && self.raw.raft.lead_transferee.is_none();
        if is_idle { log.committed } else { 0 }
    }
}
