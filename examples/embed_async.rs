//! A plain `RawNode` that continues while its writes are synced, with configuration changes,
//! snapshots and compaction. Its state machine is a map of counters in memory.
//!
//! `cargo run --example embed_async` starts a group of one twice. The random test in
//! `crates/node/tests/node/random.rs` runs the same node in larger groups with faults.

mod catch_up;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};

use raft_rocks::raft::eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message};
use raft_rocks::raft::{Config, INVALID_ID, RawNode, StateRole};
use raft_rocks::{RaftMachineStorage, RaftMessage, SnapshotRequest, StoreOptions};

use self::catch_up::CatchUps;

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
        mut config: Config,
        storage: RaftMachineStorage,
        completions: Sender<Written>,
    ) -> Result<Node> {
        // Data in memory continues from the snapshot, and raft-rs returns the later entries again.
        config.applied = storage.snapshot_metadata().map_or(0, |stored| stored.index);
        // With these two options, a removed node cannot disturb the group.
        config.pre_vote = true;
        config.check_quorum = true;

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
            catch_ups: CatchUps::default(),
            completions,
        };
        node.restore()?;
        Ok(node)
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
            self.restore()?;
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
        let first_kept = self.catch_ups.first_kept(&self.raw, kept_entries);
        let is_log_long = first_kept > storage.log_range().start + kept_entries;

        if self.needs_snapshot.swap(false, Ordering::Relaxed) || is_log_long {
            storage.create_snapshot(
                applied,
                &self.members,
                &serde_json::to_vec(&self.counters)?,
            )?;
        }

        if is_log_long {
            storage.compact(first_kept)?;
        }
        Ok(())
    }

    /// Loads the stored members, and the counters of the stored snapshot if there is one.
    fn restore(&mut self) -> Result<()> {
        self.members = self.raw.store().conf_state();
        if let Some(snapshot) = self.raw.store().open_snapshot()? {
            self.counters = serde_json::from_str(&std::io::read_to_string(snapshot)?)?;
        } else if self.raw.store().applied_index() > 0 {
            return Err("the snapshot is lost; replace this node".into());
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        let raw = &mut self.raw;
        let data = &entry.data;
        let change_result = match entry.get_entry_type() {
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

        // Skip a change that raft-rs refuses, such as the removal of the last voter. Every node
        // refuses the same changes.
        if let Ok(members) = change_result {
            self.members = members;

            // Sync the commit of the change. Otherwise the node could restart with the former
            // members, whose majority may be gone.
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
        let (sender, completions) = channel();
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
