//! A cluster of plain `RawNode`s with blocking writes. The chapter "Your own loop" of the book
//! walks through it.
//!
//! `cargo run --example embed_storage` replicates a text on three nodes, compacts their logs, adds
//! a fourth node, and restarts them all. [`Node`] is the part to follow. [`Cluster`] stands in for
//! your transport and timer.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

#[cfg(test)]
use raft_rocks::raft::eraftpb::MessageType;
use raft_rocks::raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message};
use raft_rocks::raft::{RawNode, StateRole};
use raft_rocks::{
    CatchUps, RaftMachineStorage, StateIndex, StoreOptions, apply_conf_change, raft_config,
};
use tempfile::TempDir;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The applied entries that a compaction keeps for slow followers. A real node keeps thousands.
const KEPT_ENTRIES: u64 = 5;

/// The state machine, in memory. Each command is appended to the text.
#[derive(Default)]
pub(crate) struct State {
    pub text: Vec<u8>,
    /// The last entry that the text contains.
    index: u64,
}

impl State {
    /// Returns the state in the stored snapshot. A joining node has none at first.
    fn restore(storage: &RaftMachineStorage) -> Result<State> {
        let mut state = State::default();
        if let Some(mut snapshot) = storage.open_snapshot()? {
            snapshot.read_to_end(&mut state.text)?;
            state.index = snapshot.index();
        }
        Ok(state)
    }
}

/// One member of a group. After an error, drop it and start it again.
pub(crate) struct Node {
    pub raw: RawNode<RaftMachineStorage>,
    pub state: State,
    catch_ups: CatchUps,
}

impl Node {
    /// Creates the store of an initial member. All of them pass the same voters and initial state.
    fn bootstrap(dir: &Path, voters: &[u64]) -> Result<()> {
        let storage = RaftMachineStorage::create(dir, StoreOptions::default())?;
        storage.bootstrap((voters.to_vec(), []), b"")?;
        Ok(storage.close()?)
    }

    /// Creates the empty store of a node that joins later.
    fn prepare_to_join(dir: &Path) -> Result<()> {
        let storage = RaftMachineStorage::create(dir, StoreOptions::default())?;
        Ok(storage.close()?)
    }

    pub fn start(id: u64, dir: &Path) -> Result<Node> {
        // `open` refuses a lost directory, because its vote is lost too.
        let storage = RaftMachineStorage::open(dir, StoreOptions::default())?;

        // The node continues where the restored state ends.
        let state = State::restore(&storage)?;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let index = StateIndex::Memory(state.index);
        let raw = storage.start_node(&raft_config(id), index, &logger)?;

        let catch_ups = CatchUps::default();
        Ok(Node {
            raw,
            state,
            catch_ups,
        })
    }

    /// Advances the clock. Call it at a fixed interval, say every 50 ms.
    pub fn tick(&mut self) {
        self.raw.tick();
        self.catch_ups.tick(&mut self.raw);
    }

    /// Does the work that ticks, messages and proposals have caused.
    pub fn handle_readies(&mut self, mut send: impl FnMut(Message)) -> Result<()> {
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();

            // One atomic write has the snapshot, the entries and the hard state.
            self.raw.store().write_ready(&ready)?;

            // The leader's state replaces ours before later entries apply.
            if !ready.snapshot().is_empty() {
                self.state = State::restore(self.raw.store())?;
            }

            // The node advances and sends only after the write.
            let mut messages = ready.take_messages();
            messages.extend(ready.take_persisted_messages());
            let mut committed = ready.take_committed_entries();
            let mut light = self.raw.advance_append(ready);
            messages.extend(light.take_messages());
            committed.extend(light.take_committed_entries());

            for message in messages {
                send(message);
            }

            for entry in &committed {
                self.apply(entry)?;
            }
            self.raw.advance_apply();
        }
        self.compact()
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        self.state.index = entry.index;
        match entry.get_entry_type() {
            // A new leader starts its term with an empty entry, which is no command.
            EntryType::EntryNormal if entry.data.is_empty() => {}
            EntryType::EntryNormal => self.state.text.extend_from_slice(&entry.data),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                // The snapshot records the new members with their index. It is also the first one
                // that an added node accepts.
                apply_conf_change(&mut self.raw, entry)?;
                self.create_snapshot()?;
            }
        }
        Ok(())
    }

    /// Proposes a configuration change on the leader. It is made once its entry is applied.
    fn propose_change(&mut self, change_type: ConfChangeType, id: u64) -> Result<()> {
        // raft-rs would return `Ok`, and yet replace the change by an empty entry.
        if self.raw.raft.has_pending_conf() {
            return Err("another change may be pending; retry later".into());
        }

        let mut change = ConfChange::default();
        change.set_change_type(change_type);
        change.node_id = id;
        Ok(self.raw.propose_conf_change(vec![], change)?)
    }

    /// Stores the state together with the members that raft-rs has now.
    fn create_snapshot(&self) -> Result<()> {
        let members = self.raw.raft.prs().conf().to_conf_state();
        let storage = self.raw.store();
        Ok(storage.create_snapshot(self.state.index, &members, &self.state.text)?)
    }

    fn compact(&mut self) -> Result<()> {
        if let Some(first_kept) = self.catch_ups.due_compaction(&self.raw, KEPT_ENTRIES) {
            // Restarts and slow followers need the snapshot in place of the deleted entries.
            self.create_snapshot()?;
            self.raw.store().compact(first_kept)?;
        }
        Ok(())
    }
}

/// Nodes that take turns in one thread, and exchange their messages over channels.
struct Cluster {
    /// The running nodes by id, each with its inbox.
    nodes: BTreeMap<u64, (Node, Receiver<Message>)>,
    senders: BTreeMap<u64, Sender<Message>>,
    root: TempDir,
}

impl Cluster {
    fn bootstrap(voters: &[u64]) -> Result<Cluster> {
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            senders: BTreeMap::new(),
            root: tempfile::tempdir()?,
        };
        for &id in voters {
            Node::bootstrap(&cluster.dir(id), voters)?;
            cluster.start(id)?;
        }
        Ok(cluster)
    }

    fn dir(&self, id: u64) -> PathBuf {
        self.root.path().join(format!("node-{id}"))
    }

    fn start(&mut self, id: u64) -> Result<()> {
        let node = Node::start(id, &self.dir(id))?;
        let (sender, inbox) = channel();
        self.nodes.insert(id, (node, inbox));
        self.senders.insert(id, sender);
        Ok(())
    }

    /// Gives each node a tick and its messages.
    fn run_round(&mut self) -> Result<()> {
        for (node, inbox) in self.nodes.values_mut() {
            node.tick();
            for message in inbox.try_iter() {
                // raft-rs refuses some messages, such as the responses of a removed node.
                let _ = node.raw.step(message);
            }

            node.handle_readies(|message| {
                // Raft tolerates the loss of messages, such as those to a stopped node.
                if let Some(sender) = self.senders.get(&message.to) {
                    let _ = sender.send(message);
                }
            })?;
        }
        Ok(())
    }

    /// Runs rounds until `condition` holds on every running node.
    fn run_until_all(&mut self, condition: impl Fn(&Node) -> bool) -> Result<()> {
        for _ in 0..10_000 {
            self.run_round()?;
            if self.nodes.values().all(|(node, _)| condition(node)) {
                return Ok(());
            }
        }
        Err("the cluster makes no progress".into())
    }

    /// Waits for a leader whose term has begun on all running nodes.
    fn leader(&mut self) -> Result<&mut Node> {
        let running: Vec<u64> = self.nodes.keys().copied().collect();
        self.run_until_all(|node| {
            let raft = &node.raw.raft;
            running.contains(&raft.leader_id) && raft.commit_to_current_term()
        })?;

        let mut nodes = self.nodes.values_mut().map(|(node, _)| node);
        let leader = nodes.find(|node| node.raw.raft.state == StateRole::Leader);
        Ok(leader.ok_or("no node leads")?)
    }

    /// Proposes each byte as a command, and waits until all running nodes have applied them.
    fn write(&mut self, words: &str) -> Result<()> {
        let leader = self.leader()?;
        for byte in words.bytes() {
            leader.raw.propose(vec![], vec![byte])?;
        }
        self.run_until_all(|node| node.state.text.ends_with(words.as_bytes()))
    }

    /// Proposes a configuration change, and waits until all running nodes have applied it.
    fn change_members(&mut self, change_type: ConfChangeType, id: u64) -> Result<()> {
        let leader = self.leader()?;
        leader.propose_change(change_type, id)?;

        let index = leader.raw.raft.raft_log.last_index();
        self.run_until_all(|node| node.state.index >= index)
    }

    /// Waits until all running nodes have exactly this text and these voters, and prints them.
    fn expect(&mut self, text: &str, voters: &[u64]) -> Result<()> {
        self.run_until_all(|node| {
            let mut stored_voters = node.raw.store().conf_state().voters;
            stored_voters.sort_unstable();
            node.state.text == text.as_bytes() && stored_voters == voters
        })?;

        for (id, (node, _)) in &self.nodes {
            let log = node.raw.store().log_range();
            println!("  node {id}: voters {voters:?}, log {log:?}, text {text:?}");
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    println!("Three nodes elect a leader, replicate commands, and compact their logs.");
    let mut cluster = Cluster::bootstrap(&[1, 2, 3])?;
    cluster.write("one two three")?;
    cluster.expect("one two three", &[1, 2, 3])?;

    println!("Node 4 joins, and gets a snapshot.");
    Node::prepare_to_join(&cluster.dir(4))?;
    cluster.change_members(ConfChangeType::AddLearnerNode, 4)?;
    cluster.start(4)?;
    cluster.write(" four")?;
    cluster.change_members(ConfChangeType::AddNode, 4)?;
    cluster.write(",")?;
    cluster.expect("one two three four,", &[1, 2, 3, 4])?;

    println!("All nodes restart from their snapshots and logs.");
    cluster.nodes.clear();
    for id in 1..=4 {
        cluster.start(id)?;
    }
    cluster.write(" five")?;
    cluster.expect("one two three four, five", &[1, 2, 3, 4])
}

/// A sole voter restarts after each write, and must neither lose nor repeat a command.
#[test]
fn each_start_applies_its_value() -> Result<()> {
    let mut cluster = Cluster::bootstrap(&[1])?;
    for value in ["one", "two"] {
        cluster.write(value)?;
        cluster.nodes.clear();
        cluster.start(1)?;
    }
    cluster.expect("onetwo", &[1])
}

#[test]
fn cluster_grows_and_restarts() -> Result<()> {
    main()
}

/// Node 3 is down while the others compact their logs, so it needs a snapshot when it returns.
#[test]
fn follower_catches_up_after_a_compaction_and_a_lost_snapshot() -> Result<()> {
    let mut cluster = Cluster::bootstrap(&[1, 2, 3])?;
    cluster.write("a ")?;
    cluster.nodes.remove(&3);
    cluster.write("text of many entries")?;
    cluster.start(3)?;

    // The messages to node 3 take a detour, on which its first snapshot is lost.
    let (detour, intercepted) = channel();
    let direct = cluster.senders.insert(3, detour).unwrap();
    let mut has_lost_snapshot = false;
    for _ in 0..1_000 {
        cluster.run_round()?;
        for message in intercepted.try_iter() {
            if message.get_msg_type() == MessageType::MsgSnapshot && !has_lost_snapshot {
                has_lost_snapshot = true;
            } else {
                direct.send(message)?;
            }
        }
    }

    assert!(has_lost_snapshot);
    cluster.expect("a text of many entries", &[1, 2, 3])
}

/// raft-rs would drop the second change without an error, and its proposer would wait forever.
#[test]
fn change_is_refused_while_raft_would_drop_it() -> Result<()> {
    let mut cluster = Cluster::bootstrap(&[1])?;
    let (node, _) = cluster.nodes.get_mut(&1).unwrap();
    node.raw.campaign()?;
    node.handle_readies(drop)?;

    node.propose_change(ConfChangeType::AddLearnerNode, 2)?;
    assert!(
        node.propose_change(ConfChangeType::AddLearnerNode, 3)
            .is_err()
    );

    node.handle_readies(drop)?;
    node.propose_change(ConfChangeType::AddLearnerNode, 3)?;
    node.handle_readies(drop)?;
    assert_eq!(node.raw.store().conf_state().learners.len(), 2);
    Ok(())
}

#[test]
fn removed_leader_is_replaced() -> Result<()> {
    let mut cluster = Cluster::bootstrap(&[1, 2, 3])?;
    let removed = cluster.leader()?.raw.raft.id;

    cluster.change_members(ConfChangeType::RemoveNode, removed)?;

    cluster.run_until_all(|node| node.raw.raft.leader_id != removed)?;
    cluster.nodes.remove(&removed);
    cluster.write("after")
}

#[test]
fn vote_is_stored_before_it_is_sent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    Node::bootstrap(dir.path(), &[1, 2, 3])?;
    let mut node = Node::start(1, dir.path())?;
    let storage = node.raw.store().clone();

    let mut request = Message::default();
    request.set_msg_type(MessageType::MsgRequestVote);
    request.from = 2;
    request.term = 5;
    request.log_term = 4;
    request.index = 9;
    node.raw.step(request)?;

    // Record the vote that the store has at the moment when the response is sent.
    let mut stored_votes = Vec::new();
    node.handle_readies(|_| stored_votes.push(storage.hard_state().vote))?;
    assert_eq!(stored_votes, [2]);
    Ok(())
}
