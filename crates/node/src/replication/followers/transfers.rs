//! The leader's side of the snapshot [transfers](crate::snapshot), for all followers.

use raft::eraftpb::Message;
use raft::{Raft, RawNode, Storage};
use raft_rocks::RaftMachineStorage;

use super::Followers;
use crate::envelope::content::{ChunkRequest, Content, Report};
use crate::error::Result;

impl Followers {
    /// Records a follower's request for a chunk, which must be of the current term.
    pub(crate) fn record_request<S: Storage>(
        &mut self,
        raft: &mut Raft<S>,
        request: &ChunkRequest,
        sender_report: Report,
    ) {
        let from = request.route.from;
        if let Some(follower) = self.by_id.get_mut(&from)
            && let Some(progress) = raft.mut_prs().get_mut(from)
        {
            // Heartbeats can wait behind the chunks, so count the request for `check_quorum`.
            progress.recent_active = true;
            follower.record_response(sender_report);
            follower.snapshots.record_request(request);
            self.overload.record(raft, from, sender_report);
        }
    }

    /// Begins a transfer for each `MsgSnapshot` of raft-rs, and continues all transfers.
    ///
    /// # Errors
    /// A snapshot is unreadable. The transfers that this has prevented begin again after a
    /// back-off.
    pub(crate) fn send_snapshots(
        &mut self,
        raw: &mut RawNode<RaftMachineStorage>,
        snapshots: Vec<Message>,
        send: &mut impl FnMut(Content),
    ) -> Result<()> {
        for snapshot in snapshots {
            if self.term == Some(snapshot.term)
                && let Some(follower) = self.by_id.get_mut(&snapshot.to)
                && !follower.catch_up.is_backing_off()
            {
                follower.catch_up.record_snapshot();
                follower.snapshots.begin(raw, snapshot, send)?;
            }
        }

        for follower in self.by_id.values_mut() {
            follower.snapshots.send(&raw.raft, send)?;
        }
        Ok(())
    }

    /// Returns whether a transfer keeps the disk space of a snapshot in use.
    pub(crate) fn has_open_snapshot(&self) -> bool {
        let mut followers = self.by_id.values();
        followers.any(|follower| follower.snapshots.has_open_file())
    }

    /// Returns whether a follower has yet to acknowledge a snapshot.
    pub(crate) fn has_transfer<S: Storage>(&self, raft: &Raft<S>) -> bool {
        let mut followers = self.by_id.values();
        followers.any(|follower| follower.snapshots.awaits_acknowledgement(raft))
    }

    /// Returns whether the transfer of a snapshot is running. One to a silent follower is not.
    pub(crate) fn has_progressing_transfer<S: Storage>(&self, raft: &Raft<S>) -> bool {
        let mut followers = self.by_id.values();
        followers.any(|follower| follower.snapshots.is_progressing(raft))
    }

    /// Frees the disk space that transfers without progress keep in use.
    pub(crate) fn close_stalled_snapshots<S: Storage>(&mut self, raft: &Raft<S>) {
        for follower in self.by_id.values_mut() {
            follower.snapshots.close_if_stalled(raft);
        }
    }
}
