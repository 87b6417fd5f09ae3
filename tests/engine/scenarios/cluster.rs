//! `RawNode`s in one process, with their own stores and a reliable network without threads or
//! clocks. The state machine is a counter, which shows repeated commands.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raft::Storage;
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, Message,
};
use raft::{Config, RawNode, Ready, SnapshotStatus, StateRole};
use raft_rocks::{Batch, RaftMachineStorage, RaftMessage, Result, StoreOptions};
use raft_rocks_testkit::small_files;

use crate::common::deadline::LoopDeadline;

const FAMILY: &str = "counter";
const KEY: &[u8] = b"count";
const INCREMENT: &[u8] = b"INCR";
/// More ticks than any step needs.
const TICKS_MAX: usize = 300;

pub struct Node {
    pub raft: RawNode<RaftMachineStorage>,
    pub storage: RaftMachineStorage,
}

pub fn options() -> StoreOptions {
    let mut options = small_files();
    options.column_families = vec![FAMILY.to_owned()];
    options
}

/// Returns the stored count.
pub fn count(storage: &RaftMachineStorage) -> u64 {
    let bytes = storage.store().database().get(FAMILY, KEY).unwrap();
    bytes.map_or(0, |bytes| u64::from_le_bytes(bytes.try_into().unwrap()))
}

impl Node {
    /// Opens a node, and bootstraps an empty store with `voters`. A node that restarts or joins
    /// passes no voters.
    pub fn open(id: u64, dir: &Path, voters: &[u64], options: StoreOptions) -> Result<Node> {
        let storage = RaftMachineStorage::open_or_create(dir, options)?;
        let fresh =
            storage.conf_state() == ConfState::default() && storage.last_index().unwrap() == 0;
        if fresh && !voters.is_empty() {
            storage.bootstrap((voters.to_vec(), vec![]), &0_u64.to_le_bytes())?;
        }
        Ok(Node::on(id, storage))
    }

    /// Starts a node on an open storage, at its stored applied index.
    pub fn on(id: u64, storage: RaftMachineStorage) -> Node {
        let config = Config {
            applied: storage.applied_index(),
            ..Config::new(id)
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Node {
            raft: RawNode::new(&config, storage.clone(), &logger).unwrap(),
            storage,
        }
    }

    pub fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// Starts an election, which a single voter wins at once.
    pub fn campaign(&mut self) {
        self.raft.campaign().unwrap();
    }

    pub fn increment(&mut self) {
        self.raft.propose(vec![], INCREMENT.to_vec()).unwrap();
    }

    /// Writes each Ready before sending its messages, and applies entries with their index in one
    /// write.
    pub fn handle_readies(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        let deadline = LoopDeadline::start("the node has no Ready left");
        while self.raft.has_ready() {
            deadline.check();
            let mut ready = self.raft.ready();
            messages.extend(ready.take_messages());
            self.persist(&ready);
            messages.extend(ready.take_persisted_messages());
            self.apply(&ready.take_committed_entries());

            let mut light = self.raft.advance(ready);
            if let Some(commit) = light.commit_index() {
                self.storage.set_commit(commit).unwrap();
            }
            messages.extend(light.take_messages());
            self.apply(&light.take_committed_entries());
            self.raft.advance_apply();
        }
        messages
    }

    fn persist(&self, ready: &Ready) {
        let mut batch = self.storage.batch().ready(ready);
        if !ready.snapshot().is_empty() {
            batch = batch.put(FAMILY, KEY, ready.snapshot().data.to_vec());
        }
        batch.write().unwrap();
    }

    fn apply(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        let mut conf_state = None;
        for entry in entries {
            let change: ConfChangeV2 = match entry.get_entry_type() {
                EntryType::EntryNormal => continue,
                EntryType::EntryConfChange => {
                    into_v2(&ConfChange::from_bytes(&entry.data).unwrap())
                }
                EntryType::EntryConfChangeV2 => ConfChangeV2::from_bytes(&entry.data).unwrap(),
            };
            conf_state = Some(self.raft.apply_conf_change(&change).unwrap());
        }

        let batch = match &conf_state {
            Some(conf_state) => self
                .storage
                .batch()
                .set_applied_and_conf_state(last.index, conf_state),
            None => self.storage.batch().set_applied(last.index),
        };
        counted(batch, count(&self.storage), entries)
            .write()
            .unwrap();
    }

    /// Creates a snapshot of the applied state, and compacts the log.
    pub fn snapshot(&self) {
        let applied = self.storage.applied_index();
        let conf_state = self.storage.conf_state();
        let data = count(&self.storage).to_le_bytes();
        self.storage
            .create_snapshot(applied, &conf_state, &data)
            .unwrap();
        self.storage.compact(applied + 1).unwrap();
    }
}

fn into_v2(change: &ConfChange) -> ConfChangeV2 {
    use raft::eraftpb::ConfChangeSingle;
    let mut single = ConfChangeSingle::default();
    single.node_id = change.node_id;
    single.set_change_type(change.get_change_type());
    let mut v2 = ConfChangeV2::default();
    v2.set_changes(vec![single].into());
    v2
}

/// Adds the increments in `entries` to the count, in the write of their applied index.
fn counted<'a>(batch: Batch<'a>, before: u64, entries: &[Entry]) -> Batch<'a> {
    let more = entries
        .iter()
        .filter(|entry| &entry.data[..] == INCREMENT)
        .count() as u64;
    batch.put(FAMILY, KEY, (before + more).to_le_bytes().to_vec())
}

/// Nodes by id.
pub struct Cluster {
    root: tempfile::TempDir,
    pub nodes: BTreeMap<u64, Node>,
}

impl Cluster {
    pub fn new(voters: &[u64]) -> Cluster {
        let mut cluster = Cluster {
            root: tempfile::tempdir().unwrap(),
            nodes: BTreeMap::new(),
        };
        voters
            .iter()
            .for_each(|id| cluster.start(*id, voters).unwrap());
        cluster
    }

    pub fn dir(&self, id: u64) -> PathBuf {
        self.root.path().join(id.to_string())
    }

    /// Starts a node. `voters` is empty unless this is the first start of an initial member.
    pub fn start(&mut self, id: u64, voters: &[u64]) -> Result<()> {
        let node = Node::open(id, &self.dir(id), voters, options())?;
        self.nodes.insert(id, node);
        Ok(())
    }

    pub fn stop(&mut self, id: u64) {
        let Node { raft, storage } = self.nodes.remove(&id).unwrap();
        drop(raft);
        crate::common::stop_without_flush(storage);
    }

    /// Delivers messages until none are left, and reports unreachable nodes.
    pub fn settle(&mut self) {
        let deadline = LoopDeadline::start("no message is left");
        loop {
            deadline.check();
            let all: Vec<_> = self
                .nodes
                .values_mut()
                .flat_map(Node::handle_readies)
                .collect();
            if all.is_empty() {
                return;
            }
            all.into_iter().for_each(|message| self.deliver(message));
        }
    }

    fn deliver(&mut self, message: Message) {
        let from = message.from;
        let to = message.to;
        let snapshot = message.get_msg_type() == raft::eraftpb::MessageType::MsgSnapshot;
        let delivered = self
            .nodes
            .get_mut(&to)
            .is_some_and(|node| node.raft.step(message).is_ok());

        let Some(sender) = self.nodes.get_mut(&from) else {
            return;
        };
        if !delivered {
            sender.raft.report_unreachable(to);
        }
        if snapshot {
            let status = if delivered {
                SnapshotStatus::Finish
            } else {
                SnapshotStatus::Failure
            };
            sender.raft.report_snapshot(to, status);
        }
    }

    /// Ticks all nodes until the condition holds.
    pub fn until(&mut self, what: &str, condition: impl Fn(&Cluster) -> bool) {
        for _ in 0..TICKS_MAX {
            self.settle();
            if condition(self) {
                return;
            }
            for node in self.nodes.values_mut() {
                node.raft.tick();
            }
        }
        panic!("timed out after {TICKS_MAX} ticks: {what}");
    }

    /// Ticks until a node is the leader, and returns that node.
    pub fn leader(&mut self) -> &mut Node {
        self.until("a leader", |c| c.nodes.values().any(Node::is_leader));
        self.nodes
            .values_mut()
            .find(|node| node.is_leader())
            .unwrap()
    }

    pub fn increment(&mut self, times: u64) {
        for _ in 0..times {
            self.leader().increment();
            self.settle();
        }
    }

    /// Proposes a configuration change, and waits until the leader has applied it.
    pub fn change(&mut self, kind: ConfChangeType, id: u64) {
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = id;

        let leader = self.leader();
        let before = leader.storage.conf_state();
        leader.raft.propose_conf_change(vec![], change).unwrap();
        self.until("the change is applied", |c| {
            let leader = c.nodes.values().find(|node| node.is_leader());
            leader.is_some_and(|leader| leader.storage.conf_state() != before)
        });
    }
}
