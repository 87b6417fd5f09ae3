//! The ways in which a node with counters stops and starts, and the checks of its results.

use std::fs;
use std::ops::Range;
use std::rc::Rc;
use std::sync::mpsc::channel;
use std::time::Duration;

use fastrand::Rng;
use raft_rocks::RaftMachineStorage;
use raft_rocks_node::{DurableNode, NodeConfig, has_node};
use raft_rocks_testkit::fail_wal_writes;

use super::Member;
use crate::harness::counters::{Machine, PLACES, Place};
use crate::harness::embed_async::{self, Result};
use crate::harness::history::History;
use crate::harness::probe::Probe;
use crate::harness::running::{Ended, Running};

/// Returns whether an error of a `DurableNode`, or of the store under a plain node, is fatal.
fn is_fatal(error: &(dyn std::error::Error + 'static)) -> bool {
    match error.downcast_ref::<raft_rocks_node::Error>() {
        Some(error) => error.is_fatal(),
        None => error
            .downcast_ref()
            .is_some_and(raft_rocks::Error::is_fatal),
    }
}

/// A full disk must not excuse a check that has panicked within `apply`.
fn assert_no_machine_error(error: &(dyn std::error::Error + 'static)) {
    let cause = error
        .downcast_ref()
        .and_then(raft_rocks_node::Error::machine_error);
    assert!(cause.is_none(), "{error}");
}

impl Member {
    pub fn machine(&self) -> Machine {
        let mut machine = Machine::open(self.setup.place, self.data.clone(), self.setup.ballast);
        machine.can_freeze = self.setup.can_freeze;
        machine
    }

    /// Deletes the external data of a stopped node.
    pub fn lose_data(&self) {
        let _ = fs::remove_file(&self.data);
    }

    /// Creates the store of a node with a random machine, which [`start`](Self::start) runs.
    pub fn create(&mut self, initial_members: Option<&[u64]>, mut rng: Rng) {
        let create = || RaftMachineStorage::create(&self.dir, self.setup.options.clone()).unwrap();

        // Sometimes create the store twice, as after a first start that was interrupted.
        if rng.u8(..16) == 0 {
            create();
            self.shared.count("repeated creations");
        }
        let storage = create();

        if self.setup.is_plain
            && let Some(voters) = initial_members
        {
            storage.bootstrap((voters.to_vec(), vec![]), b"{}").unwrap();
        }
        self.initial_members = initial_members.map(Vec::from);
        self.setup.can_freeze = rng.bool();
        if self.setup.place != Place::Rows {
            self.setup.place = rng.choice(PLACES).unwrap();
        }
        self.probe = Some(Probe::new(storage, self.shared.history.clone()));
        self.rng = rng;
    }

    /// Starts a stopped node. It uses the open store if there is one, even after a failed write.
    pub fn start(&mut self) {
        if self.running.is_some() {
            return;
        }
        let id = self.id;
        let probe = Rc::clone(self.probe.get_or_insert_with(|| {
            let storage = RaftMachineStorage::open(&self.dir, self.setup.options.clone());
            Probe::new(storage.unwrap(), self.shared.history.clone())
        }));

        // Each start draws new limits, so that messages and Readies have one entry or many.
        let mut config = self.config();
        let chunk_bytes = config.raft.max_size_per_msg;
        config.raft.max_size_per_msg = self
            .rng
            .choice([0, chunk_bytes, chunk_bytes, 100_000])
            .unwrap();
        config.raft.max_committed_size_per_ready = self.rng.choice([1, u64::MAX]).unwrap();
        config.in_flight_bytes = self.rng.choice([0, 500, config.in_flight_bytes]).unwrap();
        if self.has_wide_limits {
            config = self.config();
            config.raft.max_size_per_msg = 100_000;
        }

        self.setup.has_waker = self.rng.u8(..3) != 0;
        if self.setup.commands_per_call.is_some() {
            self.setup.commands_per_call = self.rng.choice([1, 1, 2, 8, u32::MAX]);
        }

        let mut points = self.stops_after;
        let started = probe.stoppable(&mut points, || self.start_on(&probe, config));
        self.stops_after = points;
        drop(probe);

        match started {
            Some(Ok(running)) => {
                self.shared.history().check_start(id, running.raw().store());
                self.shared.payload.borrow_mut().record_start(id);
                self.running = Some(running);
                self.checked_index = None;
            }
            Some(Err(error)) => {
                assert!(self.is_disk_full, "node {id} does not start: {error}");
                assert_no_machine_error(&*error);
                self.shared.count("refused starts");
                self.close();
            }
            None => self.stop(),
        }
    }

    /// Starts the node with the constructor that fits the contents of its store.
    fn start_on(&self, probe: &Rc<Probe>, config: NodeConfig) -> Result<Running> {
        let storage = probe.storage.clone();
        if self.setup.is_plain {
            let (sender, written) = channel();
            let raft_config = raft_rocks::raft::Config {
                pre_vote: true,
                check_quorum: true,
                ..config.raft
            };
            let node = embed_async::Node::start(&raft_config, storage, sender)?;
            return Ok(Running::Plain(node.into(), written, [].into()));
        }

        let mut machine = self.machine();
        let probe = Rc::clone(probe);
        machine.on_change = Box::new(move |index| probe.stop_point(index));
        let node = if has_node(&storage)? {
            DurableNode::restart(storage, config, machine)
        } else if storage.hard_state().term > 0 {
            self.shared.count("adoptions");
            DurableNode::adopt(storage, config, machine)
        } else if let Some(voters) = &self.initial_members {
            DurableNode::bootstrap(storage, config, machine, voters)
        } else {
            DurableNode::join(storage, config, machine)
        };
        Ok(self.with_waker_of_setup(node?))
    }

    /// Stops the node, and forces the cluster of `setup` on its store. Replaces the history.
    pub fn force_new_cluster(&mut self, cluster: &str, min_index: u64) {
        self.close();
        self.setup.config.cluster = cluster.to_owned();
        let storage = RaftMachineStorage::open(&self.dir, self.setup.options.clone()).unwrap();

        let mut history = self.shared.history.as_ref().unwrap().borrow_mut();
        let log = storage.log_range();
        let compacted = history.entries.range(..log.start).map(|(_, entry)| entry);
        let mut entries = Vec::from_iter(compacted.cloned());
        entries.extend(storage.read_entries(log, None).unwrap());

        let node = DurableNode::force_new_cluster(
            storage.clone(),
            self.config(),
            self.machine(),
            min_index,
        );
        drop(node.unwrap());
        assert!(storage.log_range().start > min_index);
        *history = History::forced(self.id, entries, &storage);
    }

    /// Passes inputs to a running node, and handles its Readies.
    pub fn input(&mut self, inputs: impl FnOnce(&mut Running)) {
        self.running.as_mut().map(inputs);
        self.handle_readies(0);
    }

    pub fn tick(&mut self) {
        // raft-rs draws its election timeout without a seed. Draw it here, so that runs repeat.
        let ticks = self.setup.config.raft.election_tick;
        let timeout = self.rng.usize(ticks..2 * ticks);

        // A job lasts three ticks on average.
        if self.rng.u8(..3) == 0 && self.running.as_mut().is_some_and(Running::finish_job) {
            self.shared.count("jobs");
            // Note the sync of the snapshot before any later write.
            self.probe.as_ref().unwrap().synced();
            self.handle_readies(0);
        }

        let shared = Rc::clone(&self.shared);
        self.input(|node| {
            let leader = node.status().and_then(|status| status.leader);
            let was_following = leader.is_some_and(|id| id != node.raw().raft.id);
            node.set_election_timeout(timeout);
            node.tick();

            if was_following && node.raw().raft.leader_id == raft::INVALID_ID {
                shared.count("silent leaders");
            }
        });
    }

    /// The judge of counters. It expects an error only on a full disk, and checks the history, if any.
    pub fn check_result(&mut self, result: Option<Result<Ended<(u64, u64)>>>) {
        let shared = &self.shared;
        match result {
            Some(Ok(ended)) => {
                let Some(history) = &shared.history else {
                    return shared.outcomes.borrow_mut().extend(ended);
                };

                let running = self.running.as_mut().unwrap();
                let applied = running.raw().raft.raft_log.applied;
                self.probe.as_ref().unwrap().stop_point(applied);
                let mut history = history.borrow_mut();
                history.check_role(running.raw());
                History::check_own_copy(running.raw());
                if let Running::Durable(node, _) = running {
                    assert!(
                        !node.machine().has_open_batch,
                        "node {} has returned its outcomes before the end of their batch",
                        self.id
                    );
                    history.check_membership_data(self.id, applied, node.membership_data());
                }
                if self.checked_index.replace(applied) != Some(applied) {
                    history.check_state(running.raw(), running.data());
                }
                for (id, outcome) in ended {
                    let request = running.take_request(id);
                    shared.count(history.check_outcome(&request, &outcome, applied));
                }
            }
            Some(Err(error)) => {
                let is_fatal = is_fatal(&*error);
                assert!(self.is_disk_full && is_fatal, "node {}: {error}", self.id);
                assert_no_machine_error(&*error);
                self.shared.count("failed writes");
                self.running = None;

                // An application might start the node again without reopening the store. That start
                // must fail, because the failed write has poisoned the store.
                self.start();
                assert!(
                    self.running.is_none(),
                    "node {} starts on a poisoned store",
                    self.id
                );
            }
            None => self.stop(),
        }
    }

    /// Makes all writes fail until the store is opened again.
    pub fn fill_disk(&mut self) {
        if let Some(probe) = self.probe.as_ref().filter(|_| !self.is_disk_full) {
            fail_wal_writes(probe.storage.store()).unwrap();
            self.is_disk_full = true;
        }
    }

    pub fn end_faults(&mut self) {
        self.stops_after = None;
        self.sync_time = Duration::ZERO;
        if self.is_disk_full {
            self.close();
        }
        self.start();
    }

    /// Drops a node that has stopped at a stop point. Its store usually stays open, which is fast.
    /// One in eight stops also simulates a kill or a power cut.
    fn stop(&mut self) {
        self.running = None;
        if self.rng.u8(..8) == 0 {
            self.crash();
        } else {
            self.shared.count("stops of the node");
        }
    }

    /// Replaces the directory by its state after a kill, or after a power cut that loses unsynced
    /// writes.
    pub fn crash(&mut self) {
        self.crash_with(|rng, unsynced| (rng.u8(..4) != 0).then(|| rng.u64(unsynced)));
    }

    /// Replaces the directory by its state after a power cut that loses all unsynced writes.
    pub fn cut_power(&mut self) {
        self.crash_with(|_, unsynced| Some(unsynced.start));
    }

    /// Crashes the node. `cut` gets the unsynced range of the WAL, and may return its new length.
    fn crash_with(&mut self, cut: impl FnOnce(&mut Rng, Range<u64>) -> Option<u64>) {
        let Some(probe) = self.probe.take() else {
            return;
        };
        let dir = self.dir.clone();
        let image = dir.with_extension("image");
        if probe.write_crash_image(&dir, &image, |unsynced| cut(&mut self.rng, unsynced)) {
            self.shared.count("power cuts that lost writes");
            if probe.storage.persisted_index() + 1 < probe.storage.log_range().end {
                self.shared.count("power cuts during a sync");
            }
        } else {
            self.shared.count("kills");
        }

        drop(probe);
        self.close();
        raft_rocks_testkit::roll_back(&dir, &image).unwrap();
        fs::remove_dir_all(image).unwrap();
    }
}
