use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_rocks::raft::eraftpb::{
    ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType,
};
use raft_rocks::raft::{Config, INVALID_ID, RawNode, SnapshotStatus, StateRole};
use raft_rocks::{RaftMessage, SnapshotRequest};

use super::machine::{Machine, encode};
use super::support::{RaftMachineStorage, Result};

/// One member of a group. Pass ticks, messages and proposals to `raw`, and then call
/// [`handle_readies`](Self::handle_readies). After an error, drop the node and open its store again.
pub struct Node {
    pub raw: RawNode<RaftMachineStorage>,
    pub machine: Box<dyn Machine>,
    /// The number of applied entries that a compaction leaves for slow followers.
    pub kept_entries: u64,
    /// The transport. It must not block, and may lose messages.
    send: Box<dyn FnMut(Message)>,
    /// The configuration after the applied entries. The stored one can be older.
    members: ConfState,
    needs_snapshot: Arc<AtomicBool>,
}

impl Node {
    /// Starts a node from its stored state.
    pub fn start(
        mut config: Config,
        storage: RaftMachineStorage,
        mut machine: Box<dyn Machine>,
        send: Box<dyn FnMut(Message)>,
    ) -> Result<Node> {
        config.applied = storage.applied_index();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, storage.clone(), &logger)?;
        machine.restore(&storage)?;
        // The store asks for a snapshot if a follower needs a newer one, as each new node does.
        let needs_snapshot = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&needs_snapshot);
        let producer = move |_: SnapshotRequest| flag.store(true, Ordering::Relaxed);
        storage.set_snapshot_producer(Some(Arc::new(producer)));
        Ok(Node {
            raw,
            machine,
            kept_entries: 10_000,
            send,
            members: storage.conf_state(),
            needs_snapshot,
        })
    }

    /// Writes, sends and applies the results of all inputs, in this order.
    pub fn handle_readies(&mut self) -> Result<()> {
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            self.raw.store().write_ready(&ready)?;
            if !ready.snapshot().is_empty() {
                self.restore()?;
            }
            let mut messages = ready.take_messages();
            messages.extend(ready.take_persisted_messages());
            let mut committed = ready.take_committed_entries();
            // raft-rs must not get inputs before this call, and a configuration change is one.
            let mut light = self.raw.advance_append(ready);
            messages.extend(light.take_messages());
            committed.extend(light.take_committed_entries());
            self.send(messages);
            self.apply(&committed)?;
        }
        self.snapshot_and_compact()
    }

    /// Passes messages to the transport.
    pub fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let (kind, to) = (message.get_msg_type(), message.to);
            (self.send)(message);
            if kind == MessageType::MsgSnapshot {
                // Without a report, the leader would never repeat a lost snapshot. With large
                // snapshots, report the end of the transfer instead.
                self.raw.report_snapshot(to, SnapshotStatus::Finish);
            }
        }
    }

    /// Adopts the snapshot that the store has just received.
    pub fn restore(&mut self) -> Result<()> {
        self.members = self.raw.store().conf_state();
        self.machine.restore(self.raw.store())
    }

    /// Applies the committed entries of a Ready. Their clients may get a response afterwards.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries {
            let (raw, data) = (&mut self.raw, &entry.data);
            let changed = match entry.get_entry_type() {
                EntryType::EntryNormal => continue,
                EntryType::EntryConfChange => raw.apply_conf_change(&ConfChange::from_bytes(data)?),
                EntryType::EntryConfChangeV2 => {
                    raw.apply_conf_change(&ConfChangeV2::from_bytes(data)?)
                }
            };
            // Every node refuses the same changes, such as the removal of the last voter.
            if let Ok(members) = changed {
                self.members = members;
                // After a restart with the former members, their majority may be gone.
                let batch = self.raw.store().batch().set_commit(entry.index);
                batch.must_sync().write()?;
            }
        }
        // raft-rs 0.7 leaves it to the application to end the term of a removed or demoted leader.
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Follower && !raft.promotable() {
            raft.become_follower(raft.term, INVALID_ID);
        }
        self.machine
            .apply(self.raw.store(), entries, &self.members)?;
        self.raw.advance_apply();
        Ok(())
    }

    /// Creates a snapshot if a follower or the compaction needs one, and compacts a long log.
    pub fn snapshot_and_compact(&mut self) -> Result<()> {
        let (storage, applied) = (self.raw.store(), self.raw.raft.raft_log.applied);
        let is_long = applied >= storage.log_range().start + 2 * self.kept_entries;
        let is_only_in_memory = storage.applied_index() < applied;
        if self.needs_snapshot.swap(false, Ordering::Relaxed) || (is_long && is_only_in_memory) {
            let (index, counters) = self.machine.read(storage)?;
            // The configuration of data that is ahead is not known yet. The store will ask again.
            if index == applied {
                storage.create_snapshot(index, &self.members, encode(&counters).as_bytes())?;
            }
        }
        if is_long {
            storage.compact(applied + 1 - self.kept_entries)?;
        }
        Ok(())
    }
}
