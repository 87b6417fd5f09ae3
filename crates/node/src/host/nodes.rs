//! The nodes of a host, those of them that have work, and the end of one that fails.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::calls::requests::{Outcome, RequestId};
use crate::error::{Error, Reason, Result};
use crate::machine::{StateMachine, panic_text};
use crate::mode::Upkeep;
use crate::node::DurableNode;

/// A result of [`Host::handle_readies`](super::Host::handle_readies).
#[derive(Debug)]
pub enum HostEvent<T> {
    /// A request has ended. Each one does, also if its group stops or is destroyed.
    Ended {
        /// The group whose node has accepted the request.
        group: u64,
        /// The id that the node has returned.
        request: RequestId,
        /// The end of the request.
        outcome: Outcome<T>,
    },
    /// The node of a group has failed or could not start, while the other groups continue. Remove
    /// the cause and [`restart`](super::Host::restart) it, or replace the replica.
    Stopped {
        /// The group, which takes no requests from now on.
        group: u64,
        /// The error of its node.
        error: Error,
    },
}

type Ended<T> = Vec<(RequestId, Outcome<T>)>;

struct Running<M: StateMachine> {
    node: Box<DurableNode<M>>,
    /// What the node's inputs need besides its Readies, or `None` if it is not busy.
    due: Option<Upkeep>,
}

impl<M: StateMachine> Running<M> {
    /// Notes an input, and returns whether it is the first since the node's last round.
    fn note_input(&mut self, upkeep: Upkeep) -> bool {
        let is_first = self.due.is_none();
        self.due = self.due.max(Some(upkeep));
        is_first
    }
}

/// Invariants:
/// 1. No group is both running and stopped.
/// 2. Each running node that has work `due` is listed in `busy`.
/// 3. Each request of a node that is taken out has its outcome in `events`.
/// 4. `events` reports only stops of groups that are still stopped.
pub(super) struct Nodes<M: StateMachine> {
    running: BTreeMap<u64, Running<M>>,
    /// The text of the error with which each stopped group has ended.
    stopped: BTreeMap<u64, String>,
    /// The groups that have had an input since their Readies were last handled.
    busy: Vec<u64>,
    events: Vec<HostEvent<M::Output>>,
}

impl<M: StateMachine> Nodes<M> {
    pub(super) fn new() -> Self {
        Nodes {
            running: BTreeMap::new(),
            stopped: BTreeMap::new(),
            busy: Vec::new(),
            events: Vec::new(),
        }
    }

    pub(super) fn insert(&mut self, group: u64, node: DurableNode<M>) {
        let running = Running {
            node: Box::new(node),
            due: Some(Upkeep::Now),
        };
        self.forget_stop(group);
        self.running.insert(group, running);
        self.busy.push(group);
    }

    /// Adds a group that is not running, and whose `error` the caller reports.
    pub(super) fn insert_stopped(&mut self, group: u64, error: &Error) {
        self.stopped.insert(group, error.to_string());
    }

    /// Also withdraws the event of the stop, if the caller has not seen it yet.
    fn forget_stop(&mut self, group: u64) {
        if self.stopped.remove(&group).is_some() {
            self.events.retain(|event| match event {
                HostEvent::Stopped { group: other, .. } => *other != group,
                HostEvent::Ended { .. } => true,
            });
        }
    }

    /// Returns whether a group is running or stopped.
    pub(super) fn contains(&self, group: u64) -> bool {
        self.running.contains_key(&group) || self.stopped.contains_key(&group)
    }

    pub(super) fn get(&self, group: u64) -> Result<&DurableNode<M>> {
        match self.running.get(&group) {
            Some(running) => Ok(&running.node),
            None => Err(absence(&self.stopped, group)),
        }
    }

    /// Returns a node that is about to get an input, so that the next round visits it.
    pub(super) fn make_busy(&mut self, group: u64, upkeep: Upkeep) -> Result<&mut DurableNode<M>> {
        let Some(running) = self.running.get_mut(&group) else {
            return Err(absence(&self.stopped, group));
        };

        if running.note_input(upkeep) {
            self.busy.push(group);
        }
        Ok(&mut running.node)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = u64> {
        self.running.keys().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &DurableNode<M>> {
        self.running.values().map(|running| &*running.node)
    }

    /// Passes an input to each running node.
    pub(super) fn input_all(&mut self, mut input: impl FnMut(&mut DurableNode<M>)) {
        let mut failures = Vec::new();
        for (&group, running) in &mut self.running {
            if running.note_input(Upkeep::Now) {
                self.busy.push(group);
            }
            if let Err(error) = catch_panic(|| input(&mut running.node)) {
                failures.push((group, error));
            }
        }

        for (group, error) in failures {
            self.stop(group, error);
        }
    }

    /// Passes each busy node to `handle`, and keeps the outcomes that it returns. Stops the nodes
    /// for which it fails.
    pub(super) fn handle_busy(
        &mut self,
        mut handle: impl FnMut(&mut DurableNode<M>, Upkeep) -> Result<Ended<M::Output>>,
    ) {
        for group in std::mem::take(&mut self.busy) {
            // The group may have stopped since its input.
            let Some(running) = self.running.get_mut(&group) else {
                continue;
            };

            // A group that was replaced since its input is listed twice.
            let Some(upkeep) = running.due.take() else {
                continue;
            };
            match catch_panic(|| handle(&mut running.node, upkeep)).flatten() {
                Ok(ended) => self.add_outcomes(group, ended),
                Err(error) => self.stop(group, error),
            }
        }
    }

    /// Drops the node of a group, if it runs, and reports the cause.
    pub(super) fn stop(&mut self, group: u64, error: Error) {
        log::error!("group {group} has stopped: {error}");
        self.remove(group);
        self.insert_stopped(group, &error);
        self.events.push(HostEvent::Stopped { group, error });
    }

    /// Forgets a group, and ends the requests of its node.
    pub(super) fn remove(&mut self, group: u64) {
        self.forget_stop(group);
        if let Some(Running { mut node, .. }) = self.running.remove(&group) {
            self.add_outcomes(group, node.requests.abandon());
            self.add_outcomes(group, node.proposer.abandon());
        }
    }

    fn add_outcomes(&mut self, group: u64, ended: Ended<M::Output>) {
        for (request, outcome) in ended {
            self.events.push(HostEvent::Ended {
                group,
                request,
                outcome,
            });
        }
    }

    pub(super) fn take_events(&mut self) -> Vec<HostEvent<M::Output>> {
        std::mem::take(&mut self.events)
    }
}

/// Returns the error for a group that has no running node.
fn absence(stopped: &BTreeMap<u64, String>, group: u64) -> Error {
    match stopped.get(&group).cloned() {
        Some(cause) => Error(Reason::GroupStopped { group, cause }),
        None => Error(Reason::UnknownGroup { group }),
    }
}

/// Runs the code of one group, and turns its panic into an error. The caller drops that node, so
/// nothing uses what the panic has left broken.
pub(super) fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let text = panic_text(&*panic).to_owned();
        Error(Reason::NodePanicked { text })
    })
}
