//! One node with its directory, and the ways in which it stops and starts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};

use fastrand::Rng;
use raft::Config;
use raft::eraftpb::Message;
use raft_rocks::StoreOptions;
use raft_rocks_testkit::{fail_wal_writes, scratch};
use tempfile::TempDir;

use super::elsewhere::Elsewhere;
use super::history::{History, Observed};
use super::in_memory::InMemory;
use super::in_store::InStore;
use super::machine::Machine;
use super::node::Node;
use super::pipeline::{Pipeline, Written};
use super::start;
use super::support::{RaftMachineStorage, Result, stop_point, stoppable};
use crate::common::{copy_live, wal_files};

pub const ELECTION_TICKS: usize = 6;

/// The parts of a cluster that all members use.
pub struct Shared {
    pub options: StoreOptions,
    pub kept_entries: u64,
    pub history: Rc<RefCell<History>>,
    pub network: RefCell<Vec<Message>>,
    pub events: RefCell<BTreeMap<&'static str, u64>>,
}

impl Shared {
    pub fn count(&self, event: &'static str) {
        *self.events.borrow_mut().entry(event).or_default() += 1;
    }
}

struct Running {
    node: Node,
    pipeline: Option<Pipeline>,
    written: (Sender<Written>, Receiver<Written>),
    checked_index: Option<u64>,
}

pub struct Member {
    id: u64,
    shared: Rc<Shared>,
    rng: Rng,
    open_machine: fn(PathBuf) -> Box<dyn Machine>,
    running: Option<Running>,
    /// The store, which can outlive its node.
    storage: Option<RaftMachineStorage>,
    is_disk_full: bool,
    /// The number of calls after which the node stops.
    pub stops_after: Option<u32>,
    root: TempDir,
}

impl Member {
    pub fn create(
        id: u64,
        initial_members: Option<&[u64]>,
        shared: Rc<Shared>,
        mut rng: Rng,
    ) -> Self {
        let root = scratch().unwrap();
        let dir = root.path().join("store");
        let create = || start::create(&dir, shared.options.clone(), id, initial_members).unwrap();
        if rng.u8(..16) == 0 {
            stoppable(&mut Some(rng.u32(..3)), create);
            shared.count("repeated creations");
        }
        create();
        let open_machine: fn(PathBuf) -> Box<dyn Machine> = match rng.u8(..3) {
            0 => |_| Box::new(InMemory::default()),
            1 => |_| Box::new(InStore),
            _ => |file| Box::new(Elsewhere::open(file).unwrap()),
        };
        Member {
            id,
            shared,
            rng,
            open_machine,
            running: None,
            storage: None,
            is_disk_full: false,
            stops_after: None,
            root,
        }
    }

    pub fn node(&self) -> Option<&Node> {
        self.running.as_ref().map(|running| &running.node)
    }

    /// Starts a stopped node. It uses the open store if there is one, even after a failed write.
    pub fn start(&mut self) {
        if self.running.is_some() {
            return;
        }
        let (id, shared, dir) = (self.id, Rc::clone(&self.shared), self.root.path());
        let open = || start::open(&dir.join("store"), shared.options.clone(), id).unwrap();
        let storage = self.storage.get_or_insert_with(open).clone();
        let machine = (self.open_machine)(dir.join("data"));
        let machine = Box::new(Observed(machine, Rc::clone(&shared.history)));
        let real = storage.real.clone();
        let send = Box::new(move |message| {
            stop_point();
            shared.history.borrow_mut().on_sent(id, &message, &real);
            shared.network.borrow_mut().push(message);
        });
        let config = Config {
            election_tick: ELECTION_TICKS,
            pre_vote: true,
            check_quorum: true,
            max_size_per_msg: self.rng.choice([0, 1 << 20]).unwrap(),
            max_committed_size_per_ready: self.rng.choice([1, u64::MAX]).unwrap(),
            ..Config::new(id)
        };
        match stoppable(&mut self.stops_after, || {
            Node::start(config, storage, machine, send)
        }) {
            Some(Ok(mut node)) => {
                self.shared
                    .history
                    .borrow()
                    .check_start(id, node.raw.store());
                node.kept_entries = self.shared.kept_entries;
                self.running = Some(Running {
                    node,
                    pipeline: self.rng.bool().then(Pipeline::default),
                    written: channel(),
                    checked_index: None,
                });
            }
            Some(Err(error)) => {
                assert!(self.is_disk_full, "node {id} does not start: {error}");
                self.shared.count("refused starts");
                self.close();
            }
            None => self.stop(),
        }
    }

    /// Passes inputs to a running node, and handles its Readies.
    pub fn input(&mut self, inputs: impl FnOnce(&mut Node)) {
        self.run(|running| {
            inputs(&mut running.node);
            Ok(())
        });
    }

    pub fn tick(&mut self) {
        // raft-rs draws the timeout without a seed.
        let timeout = self.rng.usize(ELECTION_TICKS..2 * ELECTION_TICKS);
        self.run(|Running { node, pipeline, .. }| {
            node.raw.raft.set_randomized_election_timeout(timeout);
            match pipeline {
                Some(pipeline) => pipeline.tick(node),
                None => drop(node.raw.tick()),
            }
            Ok(())
        });
    }

    /// Notifies the node of the end of at most `count` submitted writes.
    pub fn end_writes(&mut self, count: usize) {
        let all = self.running.iter().flat_map(|r| r.written.1.try_iter());
        for written in Vec::from_iter(all.take(count)) {
            self.run(|r| {
                r.pipeline
                    .as_mut()
                    .unwrap()
                    .on_written(&mut r.node, written)
            });
        }
    }

    fn run(&mut self, inputs: impl FnOnce(&mut Running) -> Result<()>) {
        let Some(running) = &mut self.running else {
            return;
        };
        let result = stoppable(&mut self.stops_after, || {
            inputs(running)?;
            let sender = running.written.0.clone();
            let notify = move |written| sender.send(written).unwrap();
            match &mut running.pipeline {
                Some(pipeline) => pipeline.submit_readies(&mut running.node, notify),
                None => running.node.handle_readies(),
            }
        });
        match result {
            Some(Ok(())) => {
                let mut history = self.shared.history.borrow_mut();
                history.check_role(&running.node);
                let applied = running.node.raw.raft.raft_log.applied;
                if running.checked_index.replace(applied) != Some(applied) {
                    history.check_state(&running.node);
                }
            }
            Some(Err(error)) => {
                let is_fatal = error
                    .downcast_ref()
                    .is_some_and(raft_rocks::Error::is_fatal);
                assert!(self.is_disk_full && is_fatal, "node {}: {error}", self.id);
                self.shared.count("failed writes");
                self.running = None;
                // A hasty application starts the node again without a new open.
                self.start();
            }
            None => self.stop(),
        }
    }

    /// Makes all writes fail until the store is opened again.
    pub fn fill_disk(&mut self) {
        if let Some(storage) = self.storage.as_ref().filter(|_| !self.is_disk_full) {
            fail_wal_writes(storage.store()).unwrap();
            self.is_disk_full = true;
        }
    }

    pub fn end_faults(&mut self) {
        self.stops_after = None;
        if self.is_disk_full {
            self.close();
        }
        self.start();
    }

    fn close(&mut self) {
        (self.running, self.storage, self.is_disk_full) = (None, None, false);
    }

    /// Ends the node alone, which is cheap, or its process or machine.
    fn stop(&mut self) {
        self.running = None;
        if self.rng.u8(..8) == 0 {
            self.crash();
        } else {
            self.shared.count("stops of the node");
        }
    }

    /// Replaces the directory by its state after a kill, or after a power cut that loses unsynced writes.
    pub fn crash(&mut self) {
        let Some(storage) = self.storage.take() else {
            return;
        };
        let [dir, image] = ["store", "image"].map(|name| self.root.path().join(name));
        copy_live(storage.store(), &dir, &image);
        let ((synced_wal, synced), wal) = (storage.synced(), wal_files(&image).pop().unwrap());
        let len = wal.metadata().unwrap().len();
        if synced_wal.file_name() == wal.file_name() && synced < len && self.rng.u8(..4) != 0 {
            let wal = File::options().write(true).open(wal).unwrap();
            wal.set_len(self.rng.u64(synced..len)).unwrap();
            self.shared.count("power cuts that lost writes");
        } else {
            self.shared.count("kills");
        }
        drop(storage);
        self.close();
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(image, dir).unwrap();
    }
}
