//! Crashes and restarts.

use super::event::Event;
use super::{SECOND, Step, World, io, unexplained};
use crate::network::MILLISECOND;
use crate::node::{Downtime, Node};
use crate::store::SimStore;
use raft_rocks_driver::Error;
use raft_rocks_driver::core::Input;

impl<S: SimStore> World<S> {
    /// Handles a node that has stopped. After an injected fault it is restarted later.
    pub(super) fn handle_stop(&mut self, id: u64, error: Error) -> Step {
        let Some(node) = self.group.nodes.get_mut(&id) else {
            return Ok(());
        };
        let Some(running) = node.running.as_mut() else {
            return Ok(());
        };

        let has_diverged = running.has_diverged && matches!(error, Error::StateDiverged { .. });
        let is_shut_down = running.is_shutting_down && matches!(error, Error::ShutDown);
        let has_left = node.removed && matches!(error, Error::Removed);
        if !(node.disk_failed || has_diverged || is_shut_down || has_left) {
            return Err(unexplained(id)(error));
        }

        // A real host answers the requests that have not reached the replica.
        for input in running.mailbox.drain(..) {
            if let Input::Request(_, request) | Input::Read(_, request) = input {
                running.requests.remove(&request);
            }
        }

        let retired = running.replica.peer().members.membership().retired.clone();
        let output = running.replica.stop();
        self.group.checks.retire(retired);
        self.note(|| format!("node {id} stops: {error}"));
        self.perform(id, output)?;

        let running = self.running(id);
        if let Some(running) = running.filter(|running| !running.requests.is_empty()) {
            let found = format!("{id} has stopped without one for {:?}", running.requests);
            return Err(("every request has one response", found));
        }

        if is_shut_down || (!has_diverged && self.rng.bool()) {
            return self.restart_on_open_store(id);
        }
        let downtime = if has_diverged {
            Downtime::Short
        } else {
            Downtime::Long
        };
        self.crash(id, downtime)
    }

    /// Restarts one node at once, while its store stays open and the other groups of its host run.
    pub(super) fn restart_on_open_store(&mut self, id: u64) -> Step {
        self.note(|| format!("node {id} ends, and its store stays open"));
        if let Some(node) = self.group.nodes.get_mut(&id) {
            node.halt();
        }
        self.start(id)
    }

    /// Crashes a node, and schedules its restart.
    pub(super) fn crash(&mut self, id: u64, downtime: Downtime) -> Step {
        let Some(node) = self.group.nodes.get_mut(&id) else {
            return Ok(());
        };
        let Some(running) = node.running.as_mut() else {
            return Ok(());
        };

        let unsynced = running.replica.peer().core.store().unsynced();
        let kept = self.rng.usize(0..=unsynced);
        node.crash(kept).map_err(io(id))?;
        if kept < unsynced {
            self.count("unsynced writes lost");
        }
        self.note(|| format!("node {id} crashes, {kept} of {unsynced} unsynced writes stay"));
        self.forget_lost_entries(id);

        let down = match downtime {
            Downtime::Short => MILLISECOND..10 * MILLISECOND,
            Downtime::Long => 10 * MILLISECOND..SECOND,
        };
        let at = self.now + self.rng.u64(down);
        self.schedule(at, Event::Restart { node: id });
        Ok(())
    }

    /// Lets the checks forget the entries that this node has written and that no log has any more.
    /// After a crash, other entries may get their indexes and terms.
    pub(super) fn forget_lost_entries(&mut self, id: u64) {
        let Some(node) = self.group.nodes.get(&id) else {
            return;
        };
        let nodes = &self.group.nodes;
        self.group.checks.forget(|index, term| {
            let has = |log: &S| log.term(index).ok() == Some(term);
            node.written.contains(&(index, term)) && !nodes.values().filter_map(Node::log).any(has)
        });
    }
}
