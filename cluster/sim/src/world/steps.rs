//! The events of one node: ticks, syncs, and applies.

use super::divergence::alter;
use super::event::Event;
use super::{Step, World};
use crate::network::Time;
use crate::node::{LONG_APPLY, LONG_SYNC, TICK, ToApply};
use crate::store::SimStore;
use raft_rocks_driver::core::Input;

impl<S: SimStore> World<S> {
    pub(super) fn tick(&mut self, id: u64, start: u64) -> Step {
        let at = self.now;
        if self.running_since(id, start).is_none() {
            return Ok(());
        }
        self.check_ticks(id)?;

        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        running.ticked = at;
        running.ticks += 1;
        let tick = self.group.nodes.get(&id).map_or(TICK, |node| node.tick);
        self.schedule(self.now + tick, Event::Tick { node: id, start });
        self.input(id, Input::Tick)?;
        self.check_responses(id)
    }

    pub(super) fn sync(&mut self, id: u64, start: u64, took: Time) -> Step {
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        running.is_syncing = false;
        if took >= LONG_SYNC {
            self.count("sync of 500 ms");
        }

        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        // A sync covers the writes before its start: between one and all.
        let unsynced = running.replica.peer().core.store().unsynced();
        let covered = self.rng.usize(1..=unsynced.max(1));
        let is_late = self.rng.bool();
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        for _ in 0..covered {
            running.replica.peer().core.store().sync_one();
        }

        let succeeded = running
            .persisted
            .lock()
            .iter()
            .all(|(_, result)| result.is_ok());
        let waits = is_late && succeeded;
        self.note(|| format!("node {id} syncs {covered} of {unsynced} writes"));
        if waits {
            // The report reaches the replica with its next turn.
            self.count("late report of a sync");
            self.acknowledge(id)?;
            self.schedule_work(id);
            return Ok(());
        }
        self.run_turns(id)
    }

    pub(super) fn fetch(&mut self, id: u64, start: u64) -> Step {
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        running.is_fetching = false;
        running.replica.peer().core.store().fetch_one();
        for context in std::mem::take(&mut *running.fetched.lock()) {
            running.mailbox.push(Input::Fetched(context));
        }
        self.count("deferred read");
        self.run_turns(id)
    }

    /// Runs the next task of a node's machine, and checks the resulting state.
    pub(super) fn apply(&mut self, id: u64, start: u64, took: Time) -> Step {
        let persists = self.rng.u32(0..10) < 2;
        let alteration = self.group.nodes.get(&id).and_then(|node| node.alteration);
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        running.is_applying = false;
        if took >= LONG_APPLY {
            self.count("apply of 1 s");
        }

        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        let Some(next) = running.to_apply.pop_front() else {
            return Ok(());
        };
        let restores = matches!(next, ToApply::Restore);
        let progress = match next {
            ToApply::Snapshot => return self.make_snapshot(id),
            ToApply::Restore => running.applier.restore(),
            ToApply::Committed(committed) => {
                running.applier.read(&committed).and_then(|mut entries| {
                    alter(&mut running.applier, &mut entries, alteration);
                    let progress = running.applier.apply(&entries, &committed);
                    if running.applier.is_behind(&committed) {
                        running.to_apply.push_front(ToApply::Committed(committed));
                    }
                    progress
                })
            }
        };
        let output = match progress {
            Ok(progress) => running.replica.on_applied(progress),
            Err(e) => return self.handle_stop(id, e),
        };
        if persists {
            running.applier.machine().persist();
        }

        let applied = running.applier.applied();
        let trail = running.applier.machine_mut().take_trail();
        let conf_state = running.applier.conf_state().clone();
        let regressed = applied < running.applied_max;
        running.applied_max = applied;
        if restores {
            self.note(|| format!("node {id} is restored, at {applied}"));
        } else {
            self.note(|| format!("node {id} has applied {applied}"));
        }

        if regressed {
            return Err((
                "the applied index never decreases",
                format!("{id} is at {applied}"),
            ));
        }
        for (index, history) in trail {
            self.group.checks.observe_history(id, index, history)?;
        }
        self.group
            .checks
            .check_applied_configuration(id, applied, &conf_state)?;

        self.carry_out(id, output)?;
        self.run_turns(id)
    }

    pub(super) fn drain(&mut self, id: u64, start: u64) -> Step {
        let now = self.now;
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        if running.drain_at.take_if(|at| *at <= now).is_none() {
            return Ok(());
        }
        if running.replica.has_more() {
            self.count("output continued");
        }
        self.run_turns(id)
    }
}
