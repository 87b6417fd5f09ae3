//! A plain `RawNode` that continues while its writes are synced, with configuration changes,
//! snapshots and compaction. Its state machine is a map of counters in memory.
//!
//! `cargo run --example embed_async` starts a group of one twice. The random test in
//! `tests/node/random.rs` runs the same node in larger groups with faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};

use raft_rocks::raft::eraftpb::{
    ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType,
};
use raft_rocks::raft::{Config, INVALID_ID, RawNode, SnapshotStatus, StateRole};
use raft_rocks::{RaftMachineStorage, RaftMessage, SnapshotRequest, StoreOptions};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The end of a submitted write, and the messages that have waited for it.
pub(crate) struct Written {
    result: raft_rocks::Result<()>,
    number: u64,
    term: u64,
    messages: Vec<Message>,
}

/// One member of a group. After an error, drop it and open its store again.
pub(crate) struct Node {
    pub raw: RawNode<RaftMachineStorage>,
    /// A command is the name of a counter, and adds 1 to it.
    pub counters: BTreeMap<String, u64>,
    pub pending_writes: usize,
    durable_term: u64,
    /// The configuration after the applied entries. The stored one can be older.
    members: ConfState,
    needs_snapshot: Arc<AtomicBool>,
    written: Sender<Written>,
}

impl Node {
    /// Each start needs a new channel, so that it gets no `Written` of an earlier one.
    pub fn start(
        mut config: Config,
        storage: RaftMachineStorage,
        written: Sender<Written>,
    ) -> Result<Node> {
        // Data in memory continues from the snapshot, and raft-rs returns the later entries again.
        config.applied = storage.snapshot_metadata().map_or(0, |stored| stored.index);
        // With these two options, a removed node cannot disturb the group.
        (config.pre_vote, config.check_quorum) = (true, true);
        // The store asks for a snapshot if a follower needs a newer one, as each new node does.
        let needs_snapshot = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&needs_snapshot);
        let producer = move |_: SnapshotRequest| flag.store(true, Ordering::Relaxed);
        storage.set_snapshot_producer(Some(Arc::new(producer)));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = Node {
            raw: RawNode::new(&config, storage, &logger)?,
            counters: BTreeMap::new(),
            pending_writes: 0,
            durable_term: 0,
            members: ConfState::default(),
            needs_snapshot,
            written,
        };
        node.restore()?;
        Ok(node)
    }

    /// Advances the clock. raft-rs requires a durable log from a node that wins an election.
    pub fn tick(&mut self) {
        if self.pending_writes == 0 || self.raw.raft.state == StateRole::Leader {
            self.raw.tick();
        }
    }

    /// Submits the next Ready, applies its committed entries, and returns the messages to send now.
    pub fn submit_ready(&mut self) -> Result<Vec<Message>> {
        let mut ready = self.raw.ready();
        let (number, term) = (ready.number(), self.raw.raft.term);
        let (mut early, mut messages) = (ready.take_messages(), ready.take_persisted_messages());
        let is_durable = self.pending_writes == 0 && !ready.must_sync() && ready.hs().is_none();
        if is_durable {
            early.append(&mut messages);
        } else {
            // A sole voter leads before its term is durable.
            if term > self.durable_term {
                messages.append(&mut early);
            }
            let written = self.written.clone();
            self.raw.store().submit_ready(&ready, move |result| {
                drop(written.send(Written {
                    result,
                    number,
                    term,
                    messages,
                }));
            })?;
            self.pending_writes += 1;
        }
        // raft-rs cannot count a snapshot as applied before it is durable.
        let has_snapshot = !ready.snapshot().is_empty();
        if has_snapshot {
            self.raw.store().wait_until_durable()?;
            self.restore()?;
        }
        let committed = ready.take_committed_entries();
        // raft-rs must not get inputs before this call, and a configuration change is one.
        self.raw.advance_append_async(ready);
        if is_durable || has_snapshot {
            self.raw.on_persist_ready(number);
        }
        committed.iter().try_for_each(|entry| self.apply(entry))?;
        self.raw.advance_apply();
        Ok(self.release(early))
    }

    /// Handles the end of a write, and returns the messages to send now.
    pub fn on_written(&mut self, written: Written) -> Result<Vec<Message>> {
        written.result?;
        self.pending_writes -= 1;
        self.durable_term = written.term;
        self.raw.on_persist_ready(written.number);
        Ok(self.release(written.messages))
    }

    /// Creates a snapshot if a follower or the compaction needs one, and compacts a long log.
    pub fn snapshot_and_compact(&self, kept_entries: u64) -> Result<()> {
        let (storage, applied) = (self.raw.store(), self.raw.raft.raft_log.applied);
        let is_long = applied >= storage.log_range().start + 2 * kept_entries;
        if self.needs_snapshot.swap(false, Ordering::Relaxed) || is_long {
            storage.create_snapshot(
                applied,
                &self.members,
                &serde_json::to_vec(&self.counters)?,
            )?;
        }
        if is_long {
            storage.compact(applied + 1 - kept_entries)?;
        }
        Ok(())
    }

    /// Without a report, the leader would never repeat a lost snapshot. With large snapshots,
    /// report the end of the transfer instead.
    fn release(&mut self, messages: Vec<Message>) -> Vec<Message> {
        for message in &messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.raw.report_snapshot(message.to, SnapshotStatus::Finish);
            }
        }
        messages
    }

    fn restore(&mut self) -> Result<()> {
        self.members = self.raw.store().conf_state();
        if let Some(snapshot) = self.raw.store().open_snapshot()? {
            self.counters = serde_json::from_str(&std::io::read_to_string(snapshot)?)?;
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        let (raw, data) = (&mut self.raw, &entry.data);
        let changed = match entry.get_entry_type() {
            // A new leader starts its term with an empty entry.
            EntryType::EntryNormal if data.is_empty() => return Ok(()),
            EntryType::EntryNormal => {
                let name = String::from_utf8_lossy(data).into_owned();
                *self.counters.entry(name).or_default() += 1;
                return Ok(());
            }
            EntryType::EntryConfChange => raw.apply_conf_change(&ConfChange::from_bytes(data)?),
            EntryType::EntryConfChangeV2 => raw.apply_conf_change(&ConfChangeV2::from_bytes(data)?),
        };
        // Every node refuses the same changes, such as the removal of the last voter.
        if let Ok(members) = changed {
            self.members = members;
            // After a restart with the former members, their majority may be gone.
            raw.store()
                .batch()
                .set_commit(entry.index)
                .must_sync()
                .write()?;
        }
        // raft-rs 0.7 leaves it to the application to end the term of a removed or demoted leader.
        if raw.raft.state != StateRole::Follower && !raw.raft.promotable() {
            raw.raft.become_follower(raw.raft.term, INVALID_ID);
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    RaftMachineStorage::create(&dir, StoreOptions::default())?.bootstrap(([1], []), b"{}")?;
    for start in 1..=2 {
        let storage = RaftMachineStorage::open(&dir, StoreOptions::default())?;
        let (sender, written) = channel();
        let mut node = Node::start(Config::new(1), storage, sender)?;
        while node.raw.raft.state != StateRole::Leader {
            node.tick();
        }
        // No proposal waits for the write of the previous one. A group of one has no messages.
        for _ in 0..100 {
            node.raw.propose(vec![], b"visits".to_vec())?;
            node.submit_ready()?;
        }
        while node.pending_writes > 0 {
            node.on_written(written.recv()?)?;
            while node.raw.has_ready() {
                node.submit_ready()?;
            }
            node.snapshot_and_compact(20)?;
        }
        println!("start {start}: {:?}", node.counters);
        assert_eq!(node.counters.get("visits"), Some(&(100 * start)));
    }
    Ok(())
}

#[test]
fn counters_survive_a_restart() -> Result<()> {
    main()
}
