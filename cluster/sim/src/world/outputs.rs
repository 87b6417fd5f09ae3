//! The turns of a node: its inputs, and its outputs after every event.

use std::ops::Range;

use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use super::event::{Event, FollowUp};
use super::{DAY, Step, World};
use crate::checks::Broken;
use crate::network::{MILLISECOND, Time};
use crate::node::{Caller, Downtime, LONG_APPLY, LONG_SYNC, Node, ToApply};
use crate::store::SimStore;
use raft_rocks_driver::core::{Action, Committed, Input, Request, save_identity};
use raft_rocks_driver::{Error, Identity};

impl<S: SimStore> World<S> {
    /// Passes an input to a node, if it runs.
    pub(super) fn input(&mut self, id: u64, input: Input<u64>) -> Step {
        if let Some(running) = self.running(id) {
            running.mailbox.push(input);
        }
        self.run_turns(id)
    }

    /// Adds a request to the next turn of a node.
    pub(super) fn enqueue(&mut self, id: u64, request: Request, caller: Caller) {
        self.enqueue_with(id, |number| Input::Request(request, number), caller);
    }

    /// Adds the input of a request or a read, which needs its number.
    pub(super) fn enqueue_with(
        &mut self,
        id: u64,
        input: impl FnOnce(u64) -> Input<u64>,
        caller: Caller,
    ) {
        self.requests += 1;
        let number = self.requests;
        if let Some(running) = self.running(id) {
            running.requests.insert(number, (caller, running.ticks));
            running.mailbox.push(input(number));
        }
    }

    /// Runs a turn of a node after an event, and more while its outputs sync the store.
    pub(super) fn run_turns(&mut self, id: u64) -> Step {
        loop {
            self.turn(id)?;
            let running = self.running(id);
            if running.is_none_or(|running| running.persisted.lock().is_empty()) {
                return Ok(());
            }
        }
    }

    /// Passes the waiting inputs to a replica, carries out its output, and checks the rules.
    fn turn(&mut self, id: u64) -> Step {
        self.acknowledge(id)?;
        let full_at = self.limit_log(id);
        let now = self.now();
        let Some(running) = self.running(id) else {
            return Ok(());
        };

        let reports = std::mem::take(&mut *running.persisted.lock()).into_iter();
        let reports = reports.map(|(number, result)| Input::Persisted(number, result.map(drop)));
        let inputs: Vec<_> = reports.chain(running.mailbox.drain(..)).collect();
        let replica = &mut running.replica;
        if replica.deadline().is_none() {
            running.collected_turns = 0;
        }
        running.collected_turns += 1;
        for input in inputs {
            replica.handle(input, now);
        }
        let output = match replica.drain(now) {
            Ok(output) => output,
            Err(e) => return self.handle_stop(id, e),
        };

        let is_holding = replica.is_holding();
        let peer = replica.peer();
        let retired = peer.members.membership().retired.clone();
        let crashes = running.turns_left == Some(0);
        running.turns_left = running.turns_left.map(|turns| turns.saturating_sub(1));
        self.group.checks.retire(retired);
        if crashes {
            // The writes of this turn are submitted, and the crash keeps any number of them.
            self.count("output lost in a crash");
            self.check_log(id)?;
            return self.crash(id, Downtime::Long);
        }
        if is_holding {
            self.count("turn at the memory limit");
        }

        self.check_log(id)?;
        self.check_space(id, full_at)?;
        self.check_output_size(id, &output)?;
        self.carry_out(id, output)?;
        self.check_log_length(id)?;
        self.check_campaign(id)?;
        self.check_role(id)?;
        self.check_ticks(id)?;
        self.schedule_work(id);
        Ok(())
    }

    /// Sends the acknowledgements of durable entries.
    pub(super) fn acknowledge(&mut self, id: u64) -> Step {
        let mut envelopes = Vec::new();
        if let Some(running) = self.running(id) {
            for (_, result) in running.persisted.lock().iter_mut() {
                envelopes.extend(result.as_mut().map(std::mem::take).unwrap_or_default());
            }
        }
        envelopes
            .into_iter()
            .try_for_each(|envelope| self.send(id, envelope))
    }

    /// Schedules the syncs, deferred reads, applies and next turn of a node.
    pub(super) fn schedule_work(&mut self, id: u64) {
        let Some(node) = self.group.nodes.get_mut(&id) else {
            return;
        };
        let start = node.start;
        let slow_disk = node.slow_disk_until > self.now;
        let slow_machine = node.slow_machine_until > self.now;
        let Some(running) = node.running.as_mut() else {
            return;
        };

        let syncs = !node.disk_hangs
            && !running.is_syncing
            && running.replica.peer().core.store().unsynced() > 0;
        let applies = !running.is_applying && !running.to_apply.is_empty();
        let fetches = !running.is_fetching && running.replica.peer().core.store().deferred() > 0;

        let has_inputs = !running.mailbox.is_empty() || !running.persisted.lock().is_empty();
        let due = if running.replica.has_more() || has_inputs {
            Some(self.now + self.rng.u64(10..MILLISECOND / 2))
        } else {
            let deadline = running.replica.deadline();
            deadline.map(|due| (due.as_micros() as Time).saturating_sub(self.days * DAY))
        };
        let drain_at = due.filter(|due| running.drain_at.is_none_or(|at| *due < at));
        running.drain_at = drain_at.or(running.drain_at);

        running.is_fetching |= fetches;
        running.is_syncing |= syncs;
        running.is_applying |= applies;
        let long_sync = syncs && std::mem::take(&mut node.long_sync);
        let long_apply = applies && std::mem::take(&mut node.long_apply);

        if syncs {
            let normal = self.rng.u64(200..5 * MILLISECOND);
            let took = if long_sync {
                LONG_SYNC
            } else if slow_disk {
                normal * 100
            } else {
                normal
            };
            let event = Event::Sync {
                node: id,
                start,
                took,
            };
            self.schedule(self.now + took, event);
        }

        if let Some(at) = drain_at {
            self.schedule(at, Event::Drain { node: id, start });
        }
        if fetches {
            let at = self.now + self.rng.u64(10..5 * MILLISECOND);
            self.schedule(at, Event::Fetch { node: id, start });
        }

        if applies {
            let normal = self.rng.u64(10..MILLISECOND);
            let took = if long_apply {
                LONG_APPLY
            } else if slow_machine {
                normal * 500
            } else {
                normal
            };
            let event = Event::Apply {
                node: id,
                start,
                took,
            };
            self.schedule(self.now + took, event);
        }
    }

    /// Carries out an output, and stops the node if its store has failed.
    pub(super) fn carry_out(&mut self, id: u64, output: Vec<Action<u64>>) -> Step {
        match self.perform(id, output)? {
            Some(error) => self.handle_stop(id, error),
            None => Ok(()),
        }
    }

    /// Carries out a whole output. Returns the first failure of the store, which a host meets on
    /// another thread.
    pub(super) fn perform(
        &mut self,
        id: u64,
        output: Vec<Action<u64>>,
    ) -> Result<Option<Error>, Broken> {
        let mut failure = None;
        for action in output {
            match action {
                Action::Send(envelope) => self.send(id, envelope)?,
                Action::SendSnapshot(message, envelope) => self.stream(id, *message, envelope)?,
                Action::Apply(committed) => {
                    self.check_committed(id, &committed)?;
                    self.push_to_apply(id, ToApply::Committed(committed));
                }
                Action::Restore => self.push_to_apply(id, ToApply::Restore),
                Action::MakeSnapshot => {
                    self.begin_snapshot(id)?;
                    self.push_to_apply(id, ToApply::Snapshot);
                }
                Action::Compact(to) => failure = failure.or(self.compact(id, to).err()),
                Action::DiscardSnapshot(index) => {
                    self.count("snapshot discarded");
                    let store = self.group.nodes.get(&id).and_then(Node::log);
                    let error = store.and_then(|log| log.discard_snapshot(index).err());
                    failure = failure.or(error.map(Error::from));
                }
                Action::SaveIdentity(identity) => {
                    self.follow_identity(id, &identity)?;
                    let store = self.group.nodes.get(&id).and_then(Node::log);
                    failure = failure.or(store.and_then(|log| save_identity(log, &identity).err()));
                }
                // Streams have no frames here, and the checks ask the replica for the rest.
                Action::SnapshotFrame(..) | Action::Leadership(_) | Action::Membership(_) => {}
                Action::Respond(request, result) => self.handle_response(id, request, result)?,
            }
        }
        Ok(failure)
    }

    fn push_to_apply(&mut self, id: u64, task: ToApply) {
        if let Some(running) = self.running(id) {
            running.to_apply.push_back(task);
        }
    }

    fn check_committed(&mut self, id: u64, committed: &Committed) -> Step {
        let running = self.running(id);
        let term = running.map_or(0, |running| running.replica.peer().core.term());
        let before = self
            .group
            .checks
            .configuration_before(committed.indexes.start);
        for entry in self.read_committed(id, committed)? {
            let index = entry.index;
            if self.group.checks.observe_commit(id, &entry, term)? {
                self.check_quorum(id, &before, index, entry.term)?;
                self.check_promotion(id, index, committed)?;
            }
            if let Some(Ok((conf_state, membership))) = committed.changes.get(&index) {
                self.group.checks.observe_change(id, index, conf_state)?;
                self.check_levels(id, index, membership)?;
            }
        }
        Ok(())
    }

    /// Reads the committed entries that no snapshot has replaced. The others were checked when the
    /// snapshot's sender output them.
    pub(super) fn read_committed(
        &self,
        id: u64,
        committed: &Committed,
    ) -> Result<Vec<Entry>, Broken> {
        let Some(log) = self.group.nodes.get(&id).and_then(Node::log) else {
            return Ok(Vec::new());
        };
        let Range { start, end } = committed.indexes;
        let entries = log.first_index().and_then(|first| match start.max(first) {
            start if start < end => log.entries(start, end, None, GetEntriesContext::empty(false)),
            _ => Ok(Vec::new()),
        });
        entries.map_err(|e| ("committed entries are in the log", format!("{id}: {e}")))
    }

    /// Checks and adopts what a node has learned about itself.
    fn follow_identity(&mut self, id: u64, identity: &Identity) -> Step {
        if let Some(index) = identity.diverged {
            self.check_diverged(id, index)?;
        }

        let node = self.group.nodes.get_mut(&id);
        let Some(node) = node.filter(|node| identity.removed && !node.removed) else {
            return Ok(());
        };
        node.removed = true;
        if !self.group.checks.is_retired(id) {
            let found = format!("no committed change has removed {id}");
            return Err(("only a removed node leaves", found));
        }

        let running = self.running(id);
        if running
            .is_some_and(|running| !running.replica.peer().members.membership().is_retired(id))
        {
            self.count("removal notice");
        }
        self.note(|| format!("node {id} has left"));
        self.schedule_follow_up(50..300, FollowUp::Rejoin);
        Ok(())
    }
}
