//! A plain `RawNode` that continues while its writes are synced, with configuration changes,
//! snapshots and compaction. Its state machine is a map of counters in memory.
//!
//! `cargo run --example embed_async` starts a group of one twice. The random test in
//! `crates/node/tests/node/random.rs` runs the same node in larger groups with faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};

use raft_rocks::raft::eraftpb::{ConfState, Entry, EntryType, Message};
use raft_rocks::raft::{Config, RawNode, StateRole};
use raft_rocks::{
    CatchUps, RaftMachineStorage, SnapshotRequest, StateIndex, StoreOptions, apply_conf_change,
    raft_config,
};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The result of a submitted write, and the messages that may be sent only after its success.
pub(crate) struct Written {
    result: raft_rocks::Result<()>,
    /// The number of the written Ready.
    number: u64,
    /// The node's term when it submitted the write.
    term: u64,
    messages: Vec<Message>,
}

/// One member of a group. After an error, drop it and open its store again.
pub(crate) struct Node {
    pub raw: RawNode<RaftMachineStorage>,
    /// The state machine. A command is the name of a counter, and adds 1 to that counter.
    pub counters: BTreeMap<String, u64>,
    /// The number of submitted writes whose results have not reached `on_written` yet.
    pub pending_writes: usize,
    /// The term of the last completed write.
    durable_term: u64,
    /// The configuration after the applied entries. The stored one can be older.
    members: ConfState,
    needs_snapshot: Arc<AtomicBool>,
    catch_ups: CatchUps,
    completions: Sender<Written>,
}

impl Node {
    /// Starts a node. Pass each `Written` that it sends to `completions` on to `on_written`.
    ///
    /// Use a new channel for each start, so that the node gets no results of an earlier start.
    pub fn start(
        config: &Config,
        storage: RaftMachineStorage,
        completions: Sender<Written>,
    ) -> Result<Node> {
        // The store asks for a snapshot if a follower needs a newer one, as each new node does.
        let needs_snapshot = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&needs_snapshot);
        let producer = move |_: SnapshotRequest| flag.store(true, Ordering::Relaxed);
        storage.set_snapshot_producer(Some(Arc::new(producer)));

        // Data in memory continues from the snapshot, and raft-rs returns the later entries again.
        let (counters, index) = restore(&storage)?;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = storage.start_node(config, StateIndex::Memory(index), &logger)?;

        Ok(Node {
            members: raw.store().conf_state(),
            raw,
            counters,
            pending_writes: 0,
            durable_term: 0,
            needs_snapshot,
            catch_ups: CatchUps::default(),
            completions,
        })
    }

    /// Advances the clock. Only a leader ticks while writes are pending: on another node the tick
    /// could start an election, and raft-rs requires a durable log from the winner.
    pub fn tick(&mut self) {
        if self.pending_writes == 0 || self.raw.raft.state == StateRole::Leader {
            self.raw.tick();
            self.catch_ups.tick(&mut self.raw);
        }
    }

    /// Submits the next Ready, applies its committed entries, and returns the messages to send now.
    pub fn submit_ready(&mut self) -> Result<Vec<Message>> {
        let mut ready = self.raw.ready();
        let number = ready.number();
        let term = self.raw.raft.term;
        let mut send_now = ready.take_messages();
        let mut send_after_write = ready.take_persisted_messages();

        // If this Ready has nothing to write and no earlier write is pending, no message must wait.
        let is_durable = self.pending_writes == 0 && !ready.must_sync() && ready.hs().is_none();
        if is_durable {
            send_now.append(&mut send_after_write);
        } else {
            // A sole voter becomes the leader before its term is durable. Hold its messages back,
            // because a crash could still make it forget that term.
            if term > self.durable_term {
                send_after_write.append(&mut send_now);
            }

            let completions = self.completions.clone();
            self.raw.store().submit_ready(&ready, move |result| {
                drop(completions.send(Written {
                    result,
                    number,
                    term,
                    messages: send_after_write,
                }));
            })?;
            self.pending_writes += 1;
        }

        // Wait for the write of a snapshot, because raft-rs cannot count a snapshot as applied
        // before it is durable.
        let has_snapshot = !ready.snapshot().is_empty();
        if has_snapshot {
            self.raw.store().wait_until_durable()?;
            (self.counters, _) = restore(self.raw.store())?;
            self.members = self.raw.store().conf_state();
        }

        // Advance before applying. raft-rs must get no input while a Ready is outstanding, and
        // applying a configuration change is such an input.
        let committed_entries = ready.take_committed_entries();
        self.raw.advance_append_async(ready);
        if is_durable || has_snapshot {
            self.raw.on_persist_ready(number);
        }

        for entry in &committed_entries {
            self.apply(entry)?;
        }
        self.raw.advance_apply();
        Ok(send_now)
    }

    /// Handles the end of a write, and returns the messages to send now.
    pub fn on_written(&mut self, written: Written) -> Result<Vec<Message>> {
        written.result?;

        self.pending_writes -= 1;
        self.durable_term = written.term;
        self.raw.on_persist_ready(written.number);
        Ok(written.messages)
    }

    /// Creates a snapshot if a follower or the compaction needs one, and compacts a long log.
    pub fn snapshot_and_compact(&mut self, kept_entries: u64) -> Result<()> {
        let storage = self.raw.store();
        let applied = self.raw.raft.raft_log.applied;
        let due_compaction = self.catch_ups.due_compaction(&self.raw, kept_entries);

        if self.needs_snapshot.swap(false, Ordering::Relaxed) || due_compaction.is_some() {
            let data = serde_json::to_vec(&self.counters)?;
            storage.create_snapshot(applied, &self.members, &data)?;
        }

        if let Some(first_kept) = due_compaction {
            storage.compact(first_kept)?;
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        match entry.get_entry_type() {
            // A new leader starts its term with an empty entry.
            EntryType::EntryNormal if entry.data.is_empty() => {}
            EntryType::EntryNormal => {
                let name = String::from_utf8_lossy(&entry.data).into_owned();
                *self.counters.entry(name).or_default() += 1;
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                self.members = apply_conf_change(&mut self.raw, entry)?;
            }
        }
        Ok(())
    }
}

/// Returns the counters in the stored snapshot, and its index. A joining node has none at first.
fn restore(storage: &RaftMachineStorage) -> Result<(BTreeMap<String, u64>, u64)> {
    let Some(snapshot) = storage.open_snapshot()? else {
        return Ok((BTreeMap::new(), 0));
    };

    let index = snapshot.index();
    let counters = serde_json::from_str(&std::io::read_to_string(snapshot)?)?;
    Ok((counters, index))
}

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    RaftMachineStorage::create(&dir, StoreOptions::default())?.bootstrap(([1], []), b"{}")?;

    for start in 1..=2 {
        let storage = RaftMachineStorage::open(&dir, StoreOptions::default())?;
        let (sender, completions) = channel();
        let mut node = Node::start(&raft_config(1), storage, sender)?;
        while node.raw.raft.state != StateRole::Leader {
            node.tick();
        }

        // No proposal waits for the write of the previous one. A group of one has no messages.
        for _ in 0..100 {
            node.raw.propose(vec![], b"visits".to_vec())?;
            node.submit_ready()?;
        }

        while node.pending_writes > 0 {
            node.on_written(completions.recv()?)?;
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
