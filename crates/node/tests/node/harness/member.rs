//! One node with its directory and its disk.

mod faults;

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use raft_rocks_node::{DurableNode, Envelope, NodeConfig, Outcome, RequestId, StateMachine};

use super::counters::Machine;
use super::disk::{self, RunningSync};
use super::embed_async::Result;
use super::history::History;
use super::network::{Network, Payload};
use super::probe::Probe;
use super::running::{Ended, Running};
use super::setup::Setup;
use super::wire::Inspect;

/// The parts of a cluster that all members use.
pub struct Shared<T = (u64, u64)> {
    pub history: Option<Rc<RefCell<History>>>,
    pub network: RefCell<Network>,
    /// The entries and snapshots that the `DurableNode`s of a random run have sent.
    pub payload: RefCell<Payload>,
    /// The outcomes of a cluster without a history.
    pub outcomes: RefCell<BTreeMap<RequestId, Outcome<T>>>,
    /// How often each kind of event has happened in a random run.
    pub events: RefCell<BTreeMap<&'static str, u64>>,
}

impl<T> Shared<T> {
    pub fn new(history: Option<History>) -> Self {
        Shared {
            history: history.map(|history| Rc::new(RefCell::new(history))),
            network: RefCell::default(),
            payload: RefCell::default(),
            outcomes: RefCell::default(),
            events: RefCell::default(),
        }
    }

    pub fn history(&self) -> Ref<'_, History> {
        self.history.as_ref().unwrap().borrow()
    }

    pub fn count(&self, event: &'static str) {
        *self.events.borrow_mut().entry(event).or_default() += 1;
    }
}

/// Judges the result of a node's `handle_readies`, which is `None` after a stop at a stop point.
pub type Judge<M> = fn(&mut Member<M>, Option<Result<Ended<<M as StateMachine>::Output>>>);

pub struct Member<M: StateMachine = Machine> {
    id: u64,
    /// `None` for a node that joins.
    initial_members: Option<Vec<u64>>,
    shared: Rc<Shared<M::Output>>,
    judge: Judge<M>,
    rng: Rng,
    pub setup: Setup,
    pub running: Option<Running<M>>,
    /// The applied index at which the history has last checked the node's data.
    checked_index: Option<u64>,
    /// The store, which can outlive its node.
    probe: Option<Rc<Probe>>,
    is_disk_full: bool,
    /// The simulated time that a sync of commands takes, if the node has a waker.
    pub sync_time: Duration,
    /// The running sync, and the time of its start.
    sync: Option<(RunningSync, Duration)>,
    /// The number of stop points (see [`Probe`]) after which the node stops.
    pub stops_after: Option<u32>,
    /// Whether the test expects that nodes may stop because they contradict their cluster.
    pub may_diverge: bool,
    /// Whether the starts of a random run let many entries share a message, and be in flight.
    pub has_wide_limits: bool,
    /// The error with which the node has stopped in that case, or with a test's own machine.
    pub failure: Option<raft_rocks_node::Error>,
    pub dir: PathBuf,
    /// The file of external data.
    pub data: PathBuf,
}

impl<M: StateMachine> Member<M> {
    pub fn new(
        id: u64,
        root: &Path,
        setup: Setup,
        shared: Rc<Shared<M::Output>>,
        judge: Judge<M>,
    ) -> Self {
        Member {
            id,
            initial_members: None,
            shared,
            judge,
            rng: Rng::with_seed(id),
            setup,
            running: None,
            checked_index: None,
            probe: None,
            is_disk_full: false,
            sync_time: Duration::ZERO,
            sync: None,
            stops_after: None,
            may_diverge: false,
            has_wide_limits: false,
            failure: None,
            dir: root.join(id.to_string()),
            data: root.join(format!("data-{id}")),
        }
    }

    pub fn config(&self) -> NodeConfig {
        let mut config = self.setup.config.clone();
        config.raft.id = self.id;
        config
    }

    /// Returns the configuration of a running node.
    pub fn configuration(&self) -> Option<impl PartialEq + use<M>> {
        Some(self.running.as_ref()?.raw().raft.prs().conf().clone())
    }

    /// Takes a node that the test has started.
    pub fn run(&mut self, node: DurableNode<M>) {
        self.probe = Some(Probe::new(
            node.storage().clone(),
            self.shared.history.clone(),
        ));
        self.running = Some(self.with_waker_of_setup(node));
    }

    fn with_waker_of_setup(&self, mut node: DurableNode<M>) -> Running<M> {
        if self.setup.has_waker {
            disk::hold_syncs(&mut node);
        }
        Running::Durable(node.into(), BTreeMap::new())
    }

    /// Passes a message to the node, if it runs.
    pub fn step(&mut self, envelope: Envelope) {
        match &mut self.running {
            Some(Running::Durable(node, _)) if self.may_diverge => {
                if let Err(error) = node.step(envelope) {
                    assert!(error.is_divergence(), "{error}");
                    self.failure = Some(error);
                    self.close();
                }
            }
            Some(node) => node.step(envelope),
            None => {}
        }
    }

    /// Lets a running node handle its Readies, and passes the results to its judge.
    ///
    /// A plain node writes asynchronously, and is first notified of at most `writes` completed
    /// writes. A `DurableNode` with a waker completes at most as many syncs.
    pub fn handle_readies(&mut self, writes: usize) {
        self.handle_readies_once(writes);
        for _ in 0..writes {
            if !self.finish_due_sync() {
                break;
            }
            self.handle_readies_once(0);
        }
    }

    /// Begins a sync at this time if a node with a waker needs one. Returns whether it has.
    pub fn begin_sync(&mut self, start: Duration) -> bool {
        let (Some(Running::Durable(node, _)), None) = (&self.running, &self.sync) else {
            return false;
        };
        self.sync = RunningSync::begin(node).map(|sync| (sync, start));
        self.sync.is_some()
    }

    /// Ends the running sync if it has taken its time. Returns whether it has.
    pub fn end_sync(&mut self) -> bool {
        let now = self.shared.network.borrow().now;
        let is_due = |(_, start): &mut (_, Duration)| now >= *start + self.sync_time;
        let Some((sync, _)) = self.sync.take_if(is_due) else {
            return false;
        };

        let probe = self.probe.as_ref().unwrap();
        sync.finish(&probe.storage);
        probe.stop_point(0);
        self.shared.count("late syncs");
        true
    }

    /// Ends the sync of a running node once it has taken its time. Returns whether it has.
    pub fn finish_due_sync(&mut self) -> bool {
        let now = self.shared.network.borrow().now;
        self.begin_sync(now);
        self.running.is_some() && self.end_sync()
    }

    fn handle_readies_once(&mut self, writes: usize) {
        let (Some(running), Some(probe), shared) = (&mut self.running, &self.probe, &self.shared)
        else {
            return;
        };
        let send = |envelope: Envelope| {
            probe.stop_point(0);
            if let Some(history) = &shared.history {
                let mut history = history.borrow_mut();
                history.on_sent(self.id, &envelope, &probe.storage);
            }
            assert_eq!(envelope.sender(), self.id, "{envelope:?}");
            if shared.history.is_some() && !self.setup.is_plain {
                shared.payload.borrow_mut().record(&envelope);
                if envelope.is_turn() {
                    shared.count("turns");
                }
                if envelope.payload_bytes() < 100 && envelope.wire().header.is_overloaded {
                    shared.count("reports of overloads");
                }
            }
            shared.network.borrow_mut().send(self.id, envelope);
        };

        let handle = || running.handle_readies(probe, writes, &self.setup, send);
        let result = probe.stoppable(&mut self.stops_after, handle);
        (self.judge)(self, result);
    }

    /// The judge of a test's own machine. It keeps the outcomes and the first error.
    pub fn keep_result(&mut self, result: Option<Result<Ended<M::Output>>>) {
        match result.unwrap() {
            Ok(ended) => self.shared.outcomes.borrow_mut().extend(ended),
            Err(error) => _ = self.failure.get_or_insert(*error.downcast().unwrap()),
        }
    }

    pub fn close(&mut self) {
        self.running = None;
        self.sync = None;
        self.probe = None;
        self.is_disk_full = false;
    }
}
