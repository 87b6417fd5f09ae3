//! The order of a Ready, and the work before and after it.

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Raft, Ready, StateRole};

use super::DurableNode;
use super::applier::is_change;
use super::changes::{self, Departure};
use super::envelope::{Envelope, SpaceFor};
use super::guards;
use super::machine::StateMachine;
use super::requests::Outcome;
use crate::error::Result;
use crate::storage::RaftMachineStorage;

impl<M: StateMachine> DurableNode<M> {
    pub(super) fn handle_all(&mut self, transport: &mut impl FnMut(Envelope)) -> Result<()> {
        self.space.measure(&self.raw.raft, &mut self.state)?;

        let cluster = self.identity.cluster_id();
        let space = self.space.free();
        self.drain_readies(&mut |mut message| {
            if message.get_msg_type() == MessageType::MsgReadIndexResp {
                guards::untag_read_response(&mut message);
            }
            transport(Envelope {
                cluster,
                space,
                message,
            });
        })?;

        self.end_handovers();
        self.state
            .maintain(|| self.followers.first_needed(&self.raw.raft))
    }

    /// Handles Readies until there is none.
    pub(super) fn drain_readies(&mut self, send: &mut impl FnMut(Message)) -> Result<()> {
        // A departure can end without a Ready, at an acknowledgement or a tick.
        while self.prepare_ready() || self.apply_committed()? {
            let ready = self.raw.ready();
            self.handle_ready(ready, send)?;
        }
        Ok(())
    }

    /// Passes the work that has waited to raft-rs, and returns whether it has a Ready.
    fn prepare_ready(&mut self) -> bool {
        let raft = &mut self.raw.raft;
        if let Some(order) = self.campaign_order.take_if(|_| guards::may_campaign(raft))
            && raft.promotable()
        {
            // raft-rs ignores an order of an earlier term, and refuses none.
            let _ = raft.step(order);
            self.followers.update_role(raft);
        }

        let voters = &self.state.members.voters;
        if self.space.stays_short(raft)
            && raft.lead_transferee.is_none()
            && let Some(to) = self.followers.successor(raft, voters, SpaceFor::Proposals)
        {
            log::warn!(
                "node {} lacks disk space, and hands over to node {to}",
                raft.id
            );
            self.raw.transfer_leader(to);
        }

        // raft-rs drops the request until the leader has committed an entry of its term.
        if self.requests.is_read_index_due() && self.raw.raft.commit_to_current_term() {
            self.raw.read_index(self.requests.next_read_index());
        }

        self.followers.replicate(&mut self.raw.raft);
        self.raw.has_ready()
    }

    /// Handles one Ready. Raft's safety depends on the order of these steps.
    fn handle_ready(&mut self, mut ready: Ready, send: &mut impl FnMut(Message)) -> Result<()> {
        // 1. A leader sends its entries before it writes them, so that all nodes sync at the same
        //    time. A sole voter leads before its term is durable, and has to wait.
        let raft = &self.raw.raft;
        if raft.store().hard_state().term == raft.term {
            ready.take_messages().into_iter().for_each(&mut *send);
        }

        // 2. One atomic write makes snapshot, entries and vote durable.
        write(raft, &ready)?;
        log::trace!("node {} wrote Ready {}", raft.id, ready.number());

        // 3. raft-rs learns of the write, which may commit more entries.
        let has_snapshot = !ready.snapshot().is_empty();
        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        self.committed.extend(ready.take_committed_entries());
        self.requests.confirm_reads(ready.read_states());
        let mut light = self.raw.advance_append(ready);
        messages.extend(light.take_messages());

        // 4. A snapshot replaces the state. Its message is freed by now, and its file is read.
        if has_snapshot {
            self.restore_snapshot()?;
        }

        // 5. Only now may the node acknowledge the write.
        messages.into_iter().for_each(send);

        // 6. Apply last: a configuration change must not alter raft-rs while a Ready is pending.
        self.committed.extend(light.take_committed_entries());
        self.apply_committed()?;
        self.raw.advance_apply_to(self.state.index());
        Ok(())
    }

    fn restore_snapshot(&mut self) -> Result<()> {
        self.state.restore()?;
        self.requests.skip_through(self.state.index());

        // The snapshot includes the entries that a departure has delayed.
        self.committed.clear();
        self.departure = Departure::default();
        Ok(())
    }

    /// Applies the committed entries that need not wait. Returns whether there were any.
    fn apply_committed(&mut self) -> Result<bool> {
        let mut committed = std::mem::take(&mut self.committed);
        let mut count = 0;

        // Consecutive commands share one write, and each configuration change has its own.
        for run in committed.chunk_by(|a, b| !is_change(a) && !is_change(b)) {
            let Some(last) = run.last() else { break };
            if is_change(last) {
                if self
                    .departure
                    .delays(&mut self.raw.raft, &self.followers, last)
                {
                    break;
                }
                self.apply_change(last)?;
            }

            self.state.apply(run, |entry, output| {
                self.requests.end_command(entry, output)
            })?;
            self.requests.drop_through(last);
            count += run.len();
        }

        committed.drain(..count);
        self.committed = committed;
        Ok(count > 0)
    }

    fn apply_change(&mut self, entry: &Entry) -> Result<()> {
        // This is the last chance to send the commit to a node that the change removes.
        self.followers.replicate(&mut self.raw.raft);

        // All nodes refuse the same changes.
        let applied = changes::decode(entry).map(|change| self.raw.apply_conf_change(&change));
        let Some(Ok(mut members)) = applied else {
            return Ok(());
        };
        members.voters.sort_unstable();
        members.learners.sort_unstable();

        // Sync the commit. Otherwise the node could restart with the former members, whose majority
        // may be gone.
        let raft = &mut self.raw.raft;
        raft.store()
            .batch()
            .set_commit(entry.index)
            .must_sync()
            .write()?;
        log::debug!("node {} has the members {members:?}", raft.id);

        self.requests.begin_change(entry);
        if members.voters_outgoing.is_empty() {
            let is_safe =
                raft.promotable() || changes::know_commit(raft, &members.voters, entry.index);
            let outcome = if is_safe {
                Outcome::MembersChanged
            } else {
                Outcome::Unknown
            };
            self.requests.end_change(outcome);
        }

        if !raft.promotable() {
            guards::step_down(raft);
        }
        self.followers.update_members(raft);
        self.state.members = members;
        Ok(())
    }

    fn end_handovers(&mut self) {
        let raft = &self.raw.raft;
        if !self.requests.has_handovers() || raft.lead_transferee.is_some() {
            return;
        }

        if raft.state == StateRole::Leader {
            // raft-rs has given up, but its order to campaign may still arrive.
            self.requests.end_handovers(|| Outcome::Unknown);
        } else if self.known_leader().is_some() && raft.apply_to_current_term() {
            self.requests.end_handovers(|| Outcome::HandedOver);
        }
    }
}

/// Writes a Ready. The commit of a configuration change needs a sync, because a removed leader
/// relies on the followers' reports of it.
fn write(raft: &Raft<RaftMachineStorage>, ready: &Ready) -> Result<()> {
    let storage = raft.store();
    let new = raft.raft_log.applied + 1..=raft.raft_log.committed;
    let commits_change = ready.hs().is_some()
        && storage.log().state(|state| {
            state
                .unapplied_changes
                .iter()
                .any(|index| new.contains(index))
        });

    let mut batch = storage.batch().ready(ready);
    if commits_change {
        batch = batch.must_sync();
    }
    batch.write_checked()
}
