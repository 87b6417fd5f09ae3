//! Replication over a slow link, on which entries wait for longer than a heartbeat.
//!
//! Heartbeats overtake entries, and raft-rs repeats its probe with all entries after each heartbeat response. Its only
//! reaction to a refused message is to send all unacknowledged entries again. Both fill a slow link with copies.
//!
//! Invariants:
//! 1. A repeated probe has no entries. It follows the first one on the link, so its response tells whether that was lost.
//! 2. After a full queue, replication continues with the first refused entry, once the follower has acknowledged the
//!    earlier ones or responds to a heartbeat. The window then grows from one message by one per acknowledgement.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Peer;
use crate::model::{LogStore, RaftId};

impl<S: LogStore> Peer<S> {
    /// Removes the entries from an append that repeats a probe.
    pub(super) fn shorten_repeated_probe(&mut self, append: &mut Message) {
        let progress = self.raw.raft.prs().get(append.to);
        if progress.is_some_and(|progress| progress.state == ProgressState::Probe)
            && !append.get_entries().is_empty()
        {
            let probe = Some((append.term, append.index));
            let flow = self.flows.entry(append.to).or_default();
            if std::mem::replace(&mut flow.probe, probe) == probe {
                append.mut_entries().clear();
            }
        }
    }

    /// Continues the replication if a message for this leader is an acknowledgement. Runs before raft handles it.
    pub(super) fn resume_flow(&mut self, message: &Message) {
        let (raft, from) = (&mut self.raw.raft, message.from);
        if message.get_msg_type() != MessageType::MsgAppendResponse
            || message.reject
            || message.term != raft.term
        {
            return;
        }
        let (Some(flow), Some(progress)) =
            (self.flows.get_mut(&from), raft.mut_prs().get_mut(from))
        else {
            return;
        };
        if let Some(window) = &mut flow.window
            && *window < self.options.inflight_max
            && message.index > progress.matched
        {
            *window += 1;
            progress.ins.set_cap(*window);
        }
        if progress.state != ProgressState::Probe
            || flow.probe != Some((message.term, progress.next_idx - 1))
        {
            return;
        }
        // A probe of this turn would keep its entries once the probing has ended.
        if message.index > progress.matched {
            self.discard_appends(from);
        } else if message.index + 1 >= progress.next_idx {
            // raft-rs ignores an acknowledgement without new entries, and would probe forever.
            progress.become_replicate();
            self.discard_appends(from);
            self.raw.raft.send_append(from);
        }
    }

    /// Discards the appends for a follower that no Ready has taken yet.
    fn discard_appends(&mut self, to: RaftId) {
        let messages = &mut self.raw.raft.msgs;
        messages
            .retain(|message| message.to != to || message.get_msg_type() != MessageType::MsgAppend);
    }

    /// Reports that a full queue has refused the entries after `index`, which this node sent in `term`.
    pub(crate) fn report_full(&mut self, to: RaftId, term: u64, index: u64) {
        let is_current = self.is_leader() && term == self.term();
        let raft = &mut self.raw.raft;
        if is_current
            && let Some(progress) = raft.mut_prs().get_mut(to)
            && progress.state == ProgressState::Replicate
            && (progress.matched..progress.next_idx).contains(&index)
        {
            progress.next_idx = index + 1;
            progress.ins = raft::Inflights::new(1);
            progress.ins.add(index);
            self.flows.entry(to).or_default().window = Some(1);
            // The follower would reject the appends of this turn, which follow the gap.
            self.discard_appends(to);
        }
    }
}
