//! The Ready loop of one node. Each call of the store is unwrapped, so a refusal fails the test.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fastrand::Rng;
use raft::eraftpb::{ConfState, Entry, EntryType, Message};
use raft::{Config, INVALID_ID, RawNode, StateRole, Storage, StorageError};
use raft_rocks::{CatchUps, RaftMachineStorage, SnapshotRequest};
use raft_rocks::{apply_conf_change, decode_conf_change, raft_config};
use raft_rocks_testkit::{scratch, small_files};

use super::data::Data;
use super::disk::Disk;
use super::history::History;
use super::style::{FAMILY, Place, Protocol, Style};
use super::values::Command;
use crate::common::{copy_live, with_snapshot_files};

/// The context of a configuration change that each node rejects.
pub const REJECTED: &[u8] = b"rejected";

/// The node has stopped between two steps of its loop.
struct Stopped;

pub struct Node {
    pub id: u64,
    /// The number of steps that the node still takes before it stops.
    pub steps_left: Option<u32>,
    pub outbox: Vec<Message>,
    protocol: Protocol,
    style: Style,
    rng: Rng,
    history: Rc<History>,
    raw: Option<RawNode<RaftMachineStorage>>,
    storage: Option<RaftMachineStorage>,
    data: Data,
    /// The last entry that the node has returned. External data may be further.
    applied: u64,
    catch_ups: CatchUps,
    is_snapshot_requested: Arc<AtomicBool>,
    disk: Disk,
}

/// # Starts and stops
impl Node {
    /// Returns a node that has no store yet.
    pub fn new(id: u64, protocol: Protocol, mut rng: Rng, history: Rc<History>) -> Node {
        Node {
            id,
            steps_left: None,
            outbox: Vec::new(),
            protocol,
            style: Style::choose(protocol.place, &mut rng),
            rng,
            history,
            raw: None,
            storage: None,
            data: Data::new(protocol.place),
            applied: 0,
            catch_ups: CatchUps::default(),
            is_snapshot_requested: Arc::default(),
            disk: Disk::new(),
        }
    }

    /// Starts as an initial member. Exports begin without rows, and other states with `state`.
    pub fn bootstrap(&mut self, voters: &[u64], state: &[u8]) {
        self.open();
        let snapshot = match self.protocol.place {
            Place::Exports { .. } => self.data.snapshot(self.storage()),
            _ => state.to_vec(),
        };
        let members = (voters.to_vec(), []);
        self.storage().bootstrap(members, &snapshot).unwrap();
        self.run(Node::start);
    }

    /// Starts on an empty store, or on a copy of the `donor`'s. No entry may name this node yet.
    pub fn join(&mut self, donor: Option<&Node>) {
        if let Some(donor) = donor {
            self.note("joins on a copy", donor.id);
            copy_live(donor.storage().store(), donor.disk.path(), self.disk.path());
            self.data = donor.data.copy();
            self.data.stop();
            // The donor's style has decided which entries and snapshots the copy has.
            self.style = donor.style;
        }
        self.open();
        self.run(Node::start);
    }

    fn open(&mut self) {
        let mut options = small_files().with_column_families([FAMILY]);
        // The length of a recycled WAL does not show its last write.
        options.recycle_wal = false;
        if self.style.has_snapshot_files {
            options = with_snapshot_files(options);
        }
        let storage = RaftMachineStorage::open_or_create(self.disk.path(), options).unwrap();
        self.disk.observe();

        if self.protocol.rejects_changes {
            storage.trust_conf_states();
        }
        if self.style.requires_imports {
            storage.require_imports(true).unwrap();
        }
        if self.style.has_producer {
            let is_requested = Arc::clone(&self.is_snapshot_requested);
            let producer = move |_: SnapshotRequest| is_requested.store(true, Ordering::Relaxed);
            storage.set_snapshot_producer(Some(Arc::new(producer)));
            storage.set_snapshots_redundant(self.data.is_in_store());
        }
        self.data.attach(&storage);
        self.storage = Some(storage);
    }

    fn start(&mut self) -> Result<(), Stopped> {
        self.step()?;
        let storage = self.storage().clone();
        let recorded = storage.applied_index();
        if let Some(snapshot) = storage.snapshot_metadata() {
            let needs_restore = match self.data.is_in_store() {
                true => snapshot.index == recorded || self.style.always_imports,
                false => snapshot.index > self.data.index(&storage),
            };
            if needs_restore {
                if self.data.is_in_store() && snapshot.index < recorded {
                    self.note("takes its rows back", (recorded, snapshot.index));
                }
                self.restore()?;
            }
        }

        // raft-rs would draw the timeout from a generator that has no seed.
        let timeout = 5 + 2 * self.id as usize;
        let config = Config {
            heartbeat_tick: 1,
            election_tick: 5,
            min_election_tick: timeout,
            max_election_tick: timeout + 1,
            max_committed_size_per_ready: [1, 1 << 20][self.rng.usize(..2)],
            ..raft_config(self.id)
        };
        let state = self.data.state_index();
        let log = storage.log_range();
        self.note("starts", (state, recorded, log, self.protocol, self.style));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        self.raw = Some(storage.clone().start_node(&config, state, &logger).unwrap());
        self.catch_ups = CatchUps::default().with_backlog_entries_max(8);
        self.applied = storage.applied_index();

        let index = self.data.index(&storage);
        if self.protocol.place == Place::External && index > recorded {
            self.note("starts ahead of the store", index);
        } else if self.protocol.place == Place::External && index < recorded {
            self.note("starts behind the store", index);
        }
        self.check_state(index);
        self.step()
    }

    /// Runs a part of the loop. If the node stops in it, starts the node again.
    fn run(&mut self, part: fn(&mut Node) -> Result<(), Stopped>) {
        let mut result = part(self);
        while result.is_err() {
            self.stop();
            // Some stops hit the next start, or its first Readies.
            self.steps_left = (self.rng.u8(..3) == 0).then(|| self.rng.u32(..8));
            result = self.start();
        }
    }

    fn stop(&mut self) {
        self.data.stop();
        match self.rng.u8(..8) {
            0 | 1 => self.note("restarts over a live node", ()),
            2 | 3 => {
                self.note("restarts", ());
                self.raw = None;
            }
            kind => {
                self.raw = None;
                self.data.detach();
                let store = self.storage.take().unwrap().store().clone();
                if kind == 4 {
                    self.note("reopens", ());
                    store.close().unwrap();
                } else {
                    self.data.cut_power(&mut self.rng);
                    match self.disk.cut_power(store, &mut self.rng) {
                        0 => self.note("loses its power", ()),
                        bytes => self.note("loses unsynced writes", bytes),
                    }
                }
                self.open();
            }
        }
    }

    /// Ends a step of the loop. The application may read now, and the node may stop.
    fn step(&mut self) -> Result<(), Stopped> {
        self.disk.observe();
        self.read();
        self.disk.observe();

        match self.steps_left.take() {
            Some(0) => return Err(Stopped),
            left => self.steps_left = left.map(|left| left - 1),
        }
        Ok(())
    }

    fn read(&mut self) {
        let (choice, to) = (self.rng.u16(..600), self.rng.u64(..6));
        let storage = self.storage();
        match choice {
            0 => {
                self.note("backs up", ());
                let dir = scratch().unwrap();
                let _report = storage.store().backup(dir.path().join("backup")).unwrap();
            }
            1..100 => {
                self.note("reads its initial state", ());
                storage.initial_state().unwrap();
            }
            100..120 => match storage.snapshot(0, to) {
                Ok(_) | Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)) => {}
                Err(error) => panic!("{error}"),
            },
            120..140 => {
                if let Some(mut snapshot) = storage.open_snapshot().unwrap() {
                    std::io::copy(&mut snapshot, &mut std::io::sink()).unwrap();
                }
            }
            140..160 => {
                let _provenance = storage.provenance();
            }
            _ => {}
        }
    }
}

/// # The loop
impl Node {
    pub fn tick(&mut self) {
        let raw = self.raw.as_mut().unwrap();
        raw.tick();
        self.catch_ups.tick(raw);
    }

    /// Does the work that ticks, messages and proposals have caused.
    pub fn work(&mut self) {
        self.run(|node| {
            while node.raw().has_ready() {
                node.handle_ready()?;
            }
            node.maintain()
        });
    }

    fn handle_ready(&mut self) -> Result<(), Stopped> {
        let mut ready = self.raw().ready();
        // The Ready keeps its entries, so that the store can check them.
        let mut committed = ready.committed_entries().clone();
        if self.style.applies_before_write {
            for entry in committed.drain(..) {
                self.apply(&entry)?;
            }
        }

        self.storage().write_ready(&ready).unwrap();
        self.step()?;
        if !ready.snapshot().is_empty() {
            self.note("receives a snapshot", ready.snapshot().get_metadata());
            self.applied = ready.snapshot().get_metadata().index;
            self.restore()?;
        }

        self.outbox.extend(ready.take_messages());
        self.outbox.extend(ready.take_persisted_messages());
        let mut light = self.raw().advance_append(ready);
        self.outbox.extend(light.take_messages());

        for entry in committed.iter().chain(light.committed_entries()) {
            self.apply(entry)?;
        }
        self.raw().advance_apply();
        Ok(())
    }

    fn restore(&mut self) -> Result<(), Stopped> {
        let index = self.data.restore(self.storage.as_ref().unwrap());
        self.check_state(index);
        self.step()
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), Stopped> {
        assert_eq!(entry.index, self.applied + 1, "node {}", self.id);
        self.applied = entry.index;

        let storage = self.storage().clone();
        let is_change = entry.get_entry_type() != EntryType::EntryNormal;
        let (batch, command) = if is_change {
            let members = self.apply_change(entry);
            self.step()?;
            let batch = storage.batch();
            (
                batch.set_applied_and_conf_state(entry.index, &members),
                None,
            )
        } else {
            let batch = storage.batch().set_applied(entry.index);
            (batch, Command::decode(&entry.data))
        };

        if self.data.is_in_store() {
            if is_change && self.rng.bool() {
                // A snapshot records the index and the members too.
                self.create_snapshot()?;
            } else {
                self.data.write_rows(&storage, batch, command);
            }
        } else {
            self.data.apply_outside(entry.index, command);
            self.step()?;
            let records =
                self.protocol.place != Place::Memory || self.style.records_index_of_memory;
            if records && (is_change || self.rng.u8(..3) == 0) {
                batch.write().unwrap();
            }
        }

        self.check_state(self.data.index(&storage));
        self.step()
    }

    /// Returns the members after the change.
    fn apply_change(&mut self, entry: &Entry) -> ConfState {
        if entry.context == REJECTED {
            self.note("rejects a change", entry.index);
            return self.members();
        }

        let members = if self.style.applies_changes_itself {
            let raw = self.raw();
            let result = raw.apply_conf_change(&decode_conf_change(entry).unwrap());
            if raw.raft.state != StateRole::Follower && !raw.raft.promotable() {
                raw.raft.become_follower(raw.raft.term, INVALID_ID);
            }
            // Each node refuses the same changes, such as the removal of the last voter.
            result.unwrap_or_else(|_| self.members())
        } else {
            apply_conf_change(self.raw(), entry).unwrap()
        };

        match members.voters_outgoing.is_empty() {
            true => self.note("applies a change", (entry.index, &members)),
            false => self.note("enters a joint configuration", (entry.index, &members)),
        }
        members
    }

    /// Creates and discards snapshots, and compacts the log.
    fn maintain(&mut self) -> Result<(), Stopped> {
        let storage = self.storage().clone();
        // External data that is ahead of the node would be newer than the index of its snapshot.
        if self.applied == 0 || self.data.index(&storage) > self.applied {
            return Ok(());
        }

        let stored = storage.snapshot_metadata();
        let needs_snapshot = match self.style.has_producer {
            true => self.is_snapshot_requested.swap(false, Ordering::Relaxed),
            // An added node accepts only a snapshot that names it.
            false => ids_of(stored.as_ref().unwrap().get_conf_state()) != ids_of(&self.members()),
        };
        if needs_snapshot {
            return self.create_snapshot();
        }

        let raw = self.raw.as_ref().unwrap();
        if let Some(first_kept) = self.catch_ups.due_compaction(raw, self.rng.u64(1..12)) {
            if self.style.has_producer {
                self.note("compacts past its snapshot", first_kept);
                self.data.sync();
                let members = self.members();
                storage
                    .set_applied_and_conf_state(self.applied, &members)
                    .unwrap();
                self.step()?;
            } else {
                self.create_snapshot()?;
                self.note("compacts", first_kept);
            }
            storage.compact(first_kept).unwrap();
            return self.step();
        }

        if let Some(stored) = stored
            && self.style.has_producer
            && (self.data.is_in_store() || stored.index < storage.applied_index())
            && self.rng.u8(..16) == 0
        {
            self.note("discards a snapshot", stored.index);
            self.data.sync();
            storage.discard_snapshot(stored.index).unwrap();
        }
        self.step()
    }

    fn create_snapshot(&mut self) -> Result<(), Stopped> {
        self.note("creates a snapshot", self.applied);
        let storage = self.storage();
        let data = self.data.snapshot(storage);
        storage
            .create_snapshot(self.applied, &self.members(), &data)
            .unwrap();
        self.step()
    }
}

/// # Observations
impl Node {
    pub fn raw(&mut self) -> &mut RawNode<RaftMachineStorage> {
        self.raw.as_mut().unwrap()
    }

    pub fn raft(&self) -> &raft::Raft<RaftMachineStorage> {
        &self.raw.as_ref().unwrap().raft
    }

    pub fn members(&self) -> ConfState {
        self.raft().prs().conf().to_conf_state()
    }

    /// Returns the applied index and the state.
    pub fn outcome(&self) -> (u64, Vec<u8>) {
        (self.applied, self.data.state(self.storage()))
    }

    fn storage(&self) -> &RaftMachineStorage {
        self.storage.as_ref().unwrap()
    }

    #[track_caller]
    fn check_state(&self, index: u64) {
        let state = self.data.state(self.storage());
        self.history.check_state(self.id, index, &state);
    }

    pub fn note(&self, event: &'static str, details: impl Debug) {
        self.history.note(self.id, event, details);
    }
}

/// Returns the ids that accept a snapshot with these members.
pub fn ids_of(members: &ConfState) -> BTreeSet<u64> {
    let lists = [&members.voters, &members.learners, &members.voters_outgoing];
    lists.into_iter().flatten().copied().collect()
}
