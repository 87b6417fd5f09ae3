//! A simulated node, with the state that survives its crashes.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use raft::GetEntriesContext;

use super::machine::{OwnDisk, Registers};
use super::network::Time;
use super::store::SimStore;
use raft_rocks_driver::core::{
    Applier, Committed, Envelope, Input, MemoryLimits, Replica, ReplicaConfig, SnapshotJob,
    load_identity,
};
use raft_rocks_driver::{DataLocation, Error, GroupId, NodeOptions, Writes};

/// The application's level in its latest version.
pub(crate) const LEVEL: u32 = 1;
pub(crate) const TICK: Time = 10_000;
/// The rates of fast and slow clocks, in percent of a true tick.
pub(crate) const CLOCK_PERCENT_MIN: u64 = 80;
pub(crate) const CLOCK_PERCENT_MAX: u64 = 125;
/// The durations of a slow sync and a slow apply, which must not delay the ticks.
pub(crate) const LONG_SYNC: Time = 500_000;
pub(crate) const LONG_APPLY: Time = 1_000_000;

/// The results of the log's writes, which the replica has not received yet. Each has the number of
/// its Ready, and the acknowledgements that can be sent without waiting for the replica.
type Persisted = Arc<Mutex<VecDeque<(u64, raft_rocks::Result<Vec<Envelope>>)>>>;

/// Contexts of deferred reads whose entries can be read now.
type Fetched = Arc<Mutex<Vec<GetEntriesContext>>>;

pub(crate) enum ToApply {
    Restore,
    Committed(Committed),
    Snapshot,
}

/// Makes a node's state diverge, unnoticed by clients and other checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alteration {
    /// Entries change between the log and the machine.
    Entries,
    /// The machine reads other values.
    Reads,
}

/// How long a crashed node stays down.
#[derive(Clone, Copy)]
pub(crate) enum Downtime {
    Short,
    Long,
}

/// The receiver of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Caller {
    Client(usize),
    /// The new store of this lost node.
    Replacement(u64),
    /// A corrupt host, which has requested reports at this time.
    Recovery {
        host: u64,
        asked_at: Time,
    },
    /// An operator, who changes the members.
    Operator,
    /// A fault, which needs no result.
    Fault,
}

/// A running node.
pub(crate) struct Running<S: SimStore> {
    /// The replica identifies a caller by the number of the request.
    pub replica: Replica<S, u64>,
    pub applier: Applier<S, Registers>,
    /// The inputs of its next turn.
    pub mailbox: Vec<Input<u64>>,
    pub persisted: Persisted,
    pub fetched: Fetched,
    pub to_apply: VecDeque<ToApply>,
    pub is_applying: bool,
    pub is_syncing: bool,
    pub is_fetching: bool,
    pub snapshot: Option<SnapshotJob>,
    /// If its last snapshot was not made, the earliest time of the next one.
    pub snapshot_retry_at: Option<Time>,
    /// Whether the replica waits for the end of a snapshot.
    pub is_making_snapshot: bool,
    /// The time of its next turn without an input.
    pub drain_at: Option<Time>,
    /// The turns whose committed entries the replica may have collected.
    pub collected_turns: u64,
    /// The requests without a response, with their callers and the ticks of their arrival.
    pub requests: BTreeMap<u64, (Caller, u64)>,
    pub ticks: u64,
    /// The highest number of a request that it has forwarded.
    pub forwarded: u64,
    /// The members whose digests have differed from its own.
    pub differing: Vec<u64>,
    /// Whether it has found that its state has diverged.
    pub has_diverged: bool,
    pub is_shutting_down: bool,
    /// The terms of the log at the last check.
    pub terms: BTreeMap<u64, u64>,
    /// The first index of the log at the last check.
    pub first_index: u64,
    /// The commit at the last check.
    pub commit: u64,
    /// Whether it was a follower at the last check.
    pub was_follower: bool,
    /// The last term in which it led.
    pub led_term: u64,
    pub applied_max: u64,
    /// The time of its last tick or its start.
    pub ticked: Time,
    /// The number of turns before a planned crash, which loses the output of the following turn.
    pub turns_left: Option<u32>,
}

/// A node.
pub(crate) struct Node<S: SimStore> {
    pub id: u64,
    /// The address of its last start.
    pub address: String,
    /// The seeds of its last start.
    pub seeds: Vec<String>,
    /// An address that its operator adds to the seeds.
    pub extra_seed: Option<String>,
    pub running: Option<Running<S>>,
    /// Its store while it is down.
    pub store: Option<S>,
    pub disk: OwnDisk,
    /// The level of the version that it runs.
    pub level: u32,
    /// The number of starts so far. Events that carry an earlier number are ignored.
    pub start: u64,
    /// The simulated time between two ticks, which depends on the rate of this node's clock.
    pub tick: Time,
    pub paused_until: Time,
    pub slow_disk_until: Time,
    /// Snapshots do not fit its disk until then.
    pub full_disk_until: Time,
    pub slow_machine_until: Time,
    /// Whether the next sync takes [`LONG_SYNC`], and the next apply [`LONG_APPLY`].
    pub long_sync: bool,
    pub long_apply: bool,
    /// Whether the store has failed, and was not opened again.
    pub disk_failed: bool,
    /// Whether the disk hangs, so that no sync of a Ready begins.
    pub disk_hangs: bool,
    /// The fault that currently makes the state diverge.
    pub alteration: Option<Alteration>,
    /// Whether the node has had an alteration, so that its digests may differ.
    pub was_altered: bool,
    /// Whether the store is lost, so that the node never runs again.
    pub is_lost: bool,
    /// The result of [`SimStore::durable_term`] for each index, once its store is destroyed.
    pub destroyed_terms: Vec<Option<u64>>,
    /// Whether the node is kept down, although the faults have ended.
    pub is_away: bool,
    /// Whether a committed configuration has had it as a voter, and a later one as a learner.
    pub is_demoted: bool,
    /// Whether the node knows that it was removed.
    pub removed: bool,
    /// The index and term of every entry ever written.
    pub written: HashSet<(u64, u64)>,
}

impl<S: SimStore> Node<S> {
    pub(crate) fn new(id: u64, store: S) -> Self {
        Node {
            id,
            address: String::new(),
            seeds: Vec::new(),
            extra_seed: None,
            running: None,
            store: Some(store),
            disk: OwnDisk::default(),
            level: LEVEL,
            start: 0,
            tick: TICK,
            paused_until: 0,
            slow_disk_until: 0,
            full_disk_until: 0,
            slow_machine_until: 0,
            long_sync: false,
            long_apply: false,
            disk_failed: false,
            disk_hangs: false,
            alteration: None,
            was_altered: false,
            is_lost: false,
            destroyed_terms: Vec::new(),
            is_away: false,
            is_demoted: false,
            removed: false,
            written: HashSet::new(),
        }
    }

    pub(crate) fn machine(&self, location: DataLocation, store: &S) -> Result<Registers, Error> {
        let (family, key) = Registers::place();
        let shared = match location {
            DataLocation::Store => store.get(family, key)?,
            _ => None,
        };
        let store = store.clone();
        let write_shared = Box::new(move |writes: &Writes| store.write(writes));
        Ok(Registers::open(location, &self.disk, shared, write_shared))
    }

    /// Starts the node from its store.
    pub(crate) fn start(
        &mut self,
        location: DataLocation,
        group: u64,
        incarnation: u64,
        options: NodeOptions,
        memory: MemoryLimits,
        now: Time,
    ) -> Result<(), Error> {
        let Some(store) = self.store.take() else {
            return Ok(());
        };
        self.start += 1;
        self.seeds.clone_from(&options.seeds);

        let machine = self.machine(location, &store)?;
        let mut applier = Applier::open(store.clone(), machine)?;

        let persisted = Persisted::default();
        let reports = Arc::clone(&persisted);
        let fetched = Fetched::default();
        let contexts = Arc::clone(&fetched);
        store.set_async_fetch(Arc::new(move |context| contexts.lock().push(context)))?;

        let mut identity = load_identity(&store)?.unwrap_or_default();
        // An alteration does not affect the stored state, so a diverged node may start again.
        identity.diverged = None;
        let config = ReplicaConfig {
            group: GroupId(group),
            identity,
            incarnation,
            address: self.address.clone(),
            options,
            memory,
            on_persisted: Arc::new(move |number, result| {
                reports.lock().push_back((number, result));
            }),
        };

        self.running = Some(Running {
            replica: Replica::new(config, &mut applier)?,
            applier,
            mailbox: Vec::new(),
            persisted,
            fetched,
            to_apply: VecDeque::new(),
            is_applying: false,
            is_syncing: false,
            is_fetching: false,
            snapshot: None,
            snapshot_retry_at: None,
            is_making_snapshot: false,
            drain_at: None,
            collected_turns: 0,
            requests: BTreeMap::new(),
            ticks: 0,
            forwarded: 0,
            differing: Vec::new(),
            has_diverged: false,
            is_shutting_down: false,
            terms: BTreeMap::new(),
            first_index: 0,
            commit: 0,
            was_follower: true,
            led_term: 0,
            applied_max: 0,
            ticked: now,
            turns_left: None,
        });
        Ok(())
    }

    /// Ends the node, and leaves its store open with all unsynced writes.
    pub(crate) fn halt(&mut self) {
        if let Some(running) = self.running.take() {
            self.store = Some(running.replica.peer().core.store().clone());
            self.paused_until = 0;
            self.alteration = None;
        }
    }

    /// Crashes the node; `kept` of its unsynced writes survive.
    pub(crate) fn crash(&mut self, kept: usize) -> std::io::Result<()> {
        self.halt();
        self.disk_failed = false;
        self.store = self
            .store
            .take()
            .map(|store| store.after_crash(kept))
            .transpose()?;
        Ok(())
    }

    /// Returns the term of an entry that is durable, or was when the store was destroyed.
    pub(crate) fn durable_term(&self, index: u64) -> Option<Option<u64>> {
        match self.log() {
            Some(log) => log.durable_term(index),
            None => self.destroyed_terms.get(index as usize).copied(),
        }
    }

    pub(crate) fn log(&self) -> Option<&S> {
        let running = self.running.as_ref();
        running
            .map(|running| running.replica.peer().core.store())
            .or(self.store.as_ref())
    }
}
