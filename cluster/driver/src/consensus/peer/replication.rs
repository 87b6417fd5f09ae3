//! The appends of a leader: how they carry commits, and how they pass a slow link.
//!
//! raft-rs would send each commit in a message of its own. The next entries carry it as well, and
//! then every node handles both in one turn. The caller soon sends the remaining commits.
//!
//! On a slow link, heartbeats overtake entries, and raft-rs repeats its probe with all entries
//! after each heartbeat response. Its only reaction to a refused message is to send all
//! unacknowledged entries again. Both would fill the link with copies.
//!
//! Invariants:
//! 1. A repeated probe has no entries. It follows the first one on the link, so its response tells
//!    whether that was lost.
//! 2. After a full queue, replication continues with the first refused entry, once the follower has
//!    acknowledged the earlier ones or responds to a heartbeat. The window then grows from one
//!    message by one per acknowledgement.

use std::collections::HashMap;

use raft::ProgressState;
use raft::eraftpb::{ConfState, Message, MessageType};
use raft_rocks::internal::accepts_empty_probe;

use super::core::Core;
use crate::model::{LogStore, RaftId, contains};

/// The replication to a member. It outlasts a term, like the size of the window in raft-rs.
#[derive(Default)]
struct Flow {
    /// The term of the last probe with entries, and the index before them.
    probe: Option<(u64, u64)>,
    /// The limit of unacknowledged messages, once a full queue has lowered it.
    window: Option<usize>,
    /// The number of the last election timeout in which the heartbeat of a full follower caused an
    /// append.
    resent_in: Option<u64>,
    /// The term and the index of the last entry that was sent for the first time.
    sent_through: (u64, u64),
    /// The election timeout of the last repeated entries, and the index acknowledged until then.
    repetition: Option<(u64, u64)>,
}

/// The appends that a leader has sent, as far as raft-rs does not track them.
#[derive(Default)]
pub(crate) struct Replication {
    flows: HashMap<RaftId, Flow>,
    /// The highest commit that a message has carried, by receiver.
    shared_commits: HashMap<RaftId, u64>,
}

impl Replication {
    /// Forgets the nodes that are not in this configuration.
    pub(super) fn retain(&mut self, conf_state: &ConfState) {
        self.flows.retain(|id, _| contains(conf_state, *id));
    }

    /// Records an append that leaves, and removes its entries if it repeats a probe.
    pub(super) fn send(&mut self, core: &Core<impl LogStore>, append: &mut Message) {
        self.shared_commits.insert(append.to, append.commit);
        let progress = core.raw.raft.prs().get(append.to);
        if progress.is_some_and(|progress| progress.state == ProgressState::Probe)
            && !append.get_entries().is_empty()
        {
            let probe = Some((append.term, append.index));
            let flow = self.flows.entry(append.to).or_default();
            let is_repeated = flow.probe == probe;
            flow.probe = probe;
            if is_repeated {
                append.mut_entries().clear();
            }
        }
    }

    /// Records an append, and returns whether it may leave. A follower with a full disk probably
    /// drops entries, so it gets them again only after an acknowledgement, or once per election
    /// timeout.
    pub(super) fn try_admit(
        &mut self,
        core: &Core<impl LogStore>,
        append: &Message,
        is_disk_full: bool,
    ) -> bool {
        let Some(last) = append.get_entries().last() else {
            return true;
        };
        let flow = self.flows.entry(append.to).or_default();
        let is_repeated = (append.term, append.index) < flow.sent_through;
        flow.sent_through = flow.sent_through.max((append.term, last.index));
        if !is_repeated || !is_disk_full {
            return true;
        }

        let progress = core.raw.raft.prs().get(append.to);
        let repetition =
            progress.map(|progress| (core.ticks() / core.election_ticks(), progress.matched));
        let is_due = flow.repetition != repetition;
        flow.repetition = repetition;
        is_due
    }

    /// Continues the replication if a message for this leader is an acknowledgement. Runs before
    /// raft handles it.
    pub(super) fn resume_flow(&mut self, core: &mut Core<impl LogStore>, message: &Message) {
        let raft = &mut core.raw.raft;
        let from = message.from;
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

        // Each acknowledgement widens a window that a full queue has narrowed.
        if let Some(window) = &mut flow.window
            && *window < core.options.inflight_max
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
            discard_appends(core, from);
        } else if accepts_empty_probe(progress, message) {
            progress.become_replicate();
            discard_appends(core, from);
            core.raw.raft.send_append(from);
        }
    }

    /// Handles the heartbeat response of a follower whose disk is full. raft-rs would answer each
    /// one with a whole message of entries, which the follower drops. It gets one entry per
    /// election timeout instead.
    pub(super) fn step_without_resending(
        &mut self,
        core: &mut Core<impl LogStore>,
        response: Message,
    ) {
        let round = Some(core.ticks() / core.election_ticks());
        let flow = self.flows.entry(response.from).or_default();
        let is_due = flow.resent_in != round;
        flow.resent_in = round;

        if !is_due {
            step_while_paused(core, response);
            return;
        }

        // With this limit, raft-rs puts a single entry into an append.
        core.raw.raft.max_msg_size = 0;
        // raft-rs refuses stale messages and those of unknown nodes.
        let _ = core.raw.step(response);
        core.raw.raft.max_msg_size = core.options.message_bytes_max;
    }

    /// Reports that a full queue has refused the entries after `index`, which this node sent in
    /// `term`.
    pub(crate) fn report_full(
        &mut self,
        core: &mut Core<impl LogStore>,
        to: RaftId,
        term: u64,
        index: u64,
    ) {
        let is_current = core.is_leader() && term == core.term();
        let raft = &mut core.raw.raft;
        if is_current
            && let Some(progress) = raft.mut_prs().get_mut(to)
            && progress.state == ProgressState::Replicate
            && (progress.matched..progress.next_idx).contains(&index)
        {
            // Rewind to the first refused entry, with a window of one message that is already full.
            progress.next_idx = index + 1;
            progress.ins = raft::Inflights::new(1);
            progress.ins.add(index);
            self.flows.entry(to).or_default().window = Some(1);
            // The follower would reject the appends of this turn, which follow the gap.
            discard_appends(core, to);
        }
    }

    /// Returns the commit that messages have carried to all followers, as far as they can receive
    /// one now; `u64::MAX` without such a follower.
    pub(crate) fn shared_commit(&self, core: &Core<impl LogStore>) -> u64 {
        if !core.is_leader() {
            return u64::MAX;
        }

        let last = core.raw.raft.raft_log.last_index();
        let progress = core.raw.raft.prs().iter();
        let receivers = progress.filter(|(id, follower)| {
            let can_receive = follower.state == ProgressState::Replicate && !follower.is_paused();
            // A follower that lacks entries gets the commit with them.
            **id != core.id() && can_receive && follower.next_idx > last
        });
        let shared = receivers.map(|(id, _)| self.shared_commits.get(id).copied());
        shared
            .map(Option::unwrap_or_default)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Sends the commit to the followers, if one of them lacks it.
    pub(crate) fn share_commit(&self, core: &mut Core<impl LogStore>) {
        if core.commit() > self.shared_commit(core) {
            core.raw.raft.bcast_append();
        }
    }
}

/// Passes a heartbeat response to raft-rs, and keeps it from answering with an append.
///
/// Discarding the append afterwards would not suffice. If the entries have to be fetched from the
/// disk, raft-rs makes the append in a later turn.
fn step_while_paused(core: &mut Core<impl LogStore>, response: Message) {
    let from = response.from;
    let Some(progress) = core.raw.raft.mut_prs().get_mut(from) else {
        return;
    };

    // Only a follower in the state `Snapshot` stays paused when it responds to a heartbeat
    // (`handle_heartbeat_response` of raft-rs 0.7).
    let state = std::mem::replace(&mut progress.state, ProgressState::Snapshot);
    let _ = core.raw.step(response);

    // Restore the state, unless the response had a later term, which resets all progress.
    if let Some(progress) = core.raw.raft.mut_prs().get_mut(from)
        && progress.state == ProgressState::Snapshot
    {
        progress.state = state;
    }
}

/// Discards the appends for a follower that no Ready has taken yet.
fn discard_appends(core: &mut Core<impl LogStore>, to: RaftId) {
    let messages = &mut core.raw.raft.msgs;
    messages.retain(|message| message.to != to || message.get_msg_type() != MessageType::MsgAppend);
}
