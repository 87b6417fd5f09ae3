//! The outputs of a node after every event.

use std::collections::HashMap;
use std::io::Read;

use raft::eraftpb::{ConfState, Message, MessageType};

use super::event::{Event, Then};
use super::{Step, World, io, unexplained};
use crate::network::MILLISECOND;
use crate::node::{LONG_APPLY, LONG_SYNC, Node, ToApply};
use crate::store::SimStore;
use raft_rocks_driver::core::Output;

/// Returns whether there is anything to carry out, or a result for one of these requests.
fn has_effect(output: &Output, requests: &HashMap<u64, usize>) -> bool {
    let Output {
        messages,
        snapshots,
        restore,
        committed,
        finished,
        compact,
        snapshot_wanted,
        removed,
    } = output;
    !(messages.is_empty() && snapshots.is_empty() && committed.is_empty())
        || finished
            .iter()
            .any(|(request, _)| requests.contains_key(request))
        || *restore
        || compact.is_some()
        || *snapshot_wanted
        || *removed
}

impl<S: SimStore> World<S> {
    /// Carries out a node's outputs after an event, and checks the rules.
    pub(super) fn after(&mut self, id: u64) -> Step {
        loop {
            self.acknowledge(id)?;
            let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) else {
                return Ok(());
            };
            let before = running.peer.conf_state().clone();
            let reports: Vec<_> = running.persisted.lock().drain(..).collect();
            let none = reports.is_empty();
            let mut outcome = Ok(());
            let mut could_wait =
                std::mem::take(&mut running.could_wait) && !running.peer.has_more();
            for (number, result) in reports {
                could_wait &= running.peer.can_wait().persisted && result.is_ok();
                let result = result.map(drop);
                outcome = outcome.and_then(|()| running.peer.on_persisted(number, result));
            }
            let output = match outcome.and_then(|()| running.peer.drain()) {
                Ok(output) => output,
                Err(e) => return self.stopped(id, e),
            };
            if could_wait && has_effect(&output, &running.requests) {
                let found = format!("{id}: {output:?}");
                return Err(("inputs that can wait have no effect", found));
            }
            self.check_log(id)?;
            self.check_output_size(id, &output)?;
            self.carry_out(id, output, &before)?;
            self.check_log_length(id)?;
            self.check_campaign(id)?;
            self.check_role(id)?;
            self.check_ticks(id)?;
            self.go_on(id);
            if none {
                return Ok(());
            }
        }
    }

    /// Sends the acknowledgements of durable entries.
    pub(super) fn acknowledge(&mut self, id: u64) -> Step {
        let mut messages = Vec::new();
        if let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) {
            for (_, result) in running.persisted.lock().iter_mut() {
                messages.extend(result.as_mut().map(std::mem::take).unwrap_or_default());
            }
        }
        messages
            .into_iter()
            .try_for_each(|message| self.send(message))
    }

    /// Schedules the syncs, deferred reads and applies of a node.
    pub(super) fn go_on(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let start = node.start;
        let (slow_disk, slow_machine) = (
            node.slow_disk_until > self.now,
            node.slow_machine_until > self.now,
        );
        let Some(running) = node.running.as_mut() else {
            return;
        };
        let syncs = !running.is_syncing && running.peer.store().unsynced() > 0;
        let applies = !running.is_applying && !running.to_apply.is_empty();
        let fetches = !running.is_fetching && running.peer.store().deferred() > 0;
        let drains = !running.is_draining && running.peer.has_more();
        running.is_draining |= drains;
        running.is_fetching |= fetches;
        running.is_syncing |= syncs;
        running.is_applying |= applies;
        let long_sync = syncs && std::mem::take(&mut node.long_sync);
        let long_apply = applies && std::mem::take(&mut node.long_apply);
        if syncs {
            let takes = self.rng.u64(200..5 * MILLISECOND);
            let took = match long_sync {
                true => LONG_SYNC,
                false => takes * if slow_disk { 100 } else { 1 },
            };
            let event = Event::Sync {
                node: id,
                start,
                took,
            };
            self.schedule(self.now + took, event);
        }
        if drains {
            let at = self.now + self.rng.u64(10..MILLISECOND / 2);
            self.schedule(at, Event::Drain { node: id, start });
        }
        if fetches {
            let at = self.now + self.rng.u64(10..5 * MILLISECOND);
            self.schedule(at, Event::Fetch { node: id, start });
        }
        if applies {
            let takes = self.rng.u64(10..MILLISECOND);
            let took = match long_apply {
                true => LONG_APPLY,
                false => takes * if slow_machine { 500 } else { 1 },
            };
            let event = Event::Apply {
                node: id,
                start,
                took,
            };
            self.schedule(self.now + took, event);
        }
    }

    fn carry_out(&mut self, id: u64, output: Output, before: &ConfState) -> Step {
        for message in output.messages {
            self.send(message)?;
        }
        for message in output.snapshots {
            self.stream(message)?;
        }
        if output.restore
            && let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut())
        {
            running.to_apply.push_back(ToApply::Restore);
        }
        let term = self.status(id).map_or(0, |status| status.term);
        for committed in output.committed {
            for entry in &committed.entries {
                if self.checks.commits(id, entry, term)? {
                    self.check_quorum(id, before, entry.index, entry.term)?;
                    self.check_promotion(id, entry.index, &committed, before)?;
                }
            }
            for (index, change) in &committed.changes {
                if let Ok((conf_state, membership)) = change {
                    self.checks.changes(id, *index, conf_state)?;
                    self.check_levels(id, *index, membership)?;
                }
            }
            if let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) {
                running.to_apply.push_back(ToApply::Committed(committed));
            }
        }
        for (request, result) in output.finished {
            self.finish(id, request, result)?;
        }
        if output.snapshot_wanted {
            self.make_snapshot(id)?;
        }
        if output.removed
            && let Some(node) = self.nodes.get_mut(&id)
        {
            node.removed = true;
            self.note(|| format!("node {id} has left"));
            self.then(50..300, Then::Rejoin);
        }
        output.compact.map_or(Ok(()), |to| self.compact(id, to))
    }

    fn send(&mut self, message: Message) -> Step {
        self.check_vote(&message)?;
        let voted =
            message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject;
        if voted && !self.calm && self.rng.u32(0..8) == 0 {
            // It must remember its vote.
            self.count("crash after a vote");
            let at = self.now + self.rng.u64(0..3 * MILLISECOND);
            let (node, start) = (message.from, self.start_of(message.from));
            self.schedule(at, Event::Crash { node, start });
        }
        let fate = self.network.send(&mut self.rng, self.now, &message);
        for what in fate.counted {
            self.count(what);
        }
        for at in fate.arrivals {
            self.schedule(at, Event::Deliver(Box::new(message.clone())));
        }
        Ok(())
    }

    /// Reads the data of a snapshot and sends it; the stream may break.
    fn stream(&mut self, message: Message) -> Step {
        let (from, to) = (message.from, message.to);
        let index = message.get_snapshot().get_metadata().index;
        let mut data = Vec::new();
        let mut found = 0;
        if let Some(store) = self.nodes.get(&from).and_then(Node::log) {
            let opened = store
                .open_snapshot()
                .map_err(|e| unexplained(from)(e.into()))?;
            if let Some((at, mut reader)) = opened {
                found = at;
                reader.read_to_end(&mut data).map_err(io(from))?;
            }
        }
        let lost = self.network.is_cut(from, to) || self.rng.u32(0..10) == 0;
        let broken = lost || found != index;
        let at = self.now + self.rng.u64(MILLISECOND..100 * MILLISECOND);
        self.note(|| format!("snapshot {index} from {from} to {to}, broken off: {broken}"));
        self.schedule(
            at,
            Event::DeliverSnapshot {
                message: Box::new(message),
                data,
                broken,
            },
        );
        Ok(())
    }
}
