//! The Readies that the store has received, until they are durable. `ready.rs` has their order.

use std::collections::VecDeque;

use raft::Ready;
use raft::eraftpb::{HardState, Message, MessageType, SnapshotMetadata};

use super::core::Core;
use crate::model::{LogStore, bytes_of_entries};

/// The queue of submitted Readies. A Ready leaves it only when it and all earlier ones are durable.
pub(crate) struct Persistence {
    unpersisted: VecDeque<Unpersisted>,
    durable_term: u64,
    submitted_commit: u64,
}

/// A submitted Ready.
pub(super) struct Unpersisted {
    pub number: u64,
    /// The messages that wait for it.
    pub messages: Vec<Message>,
    /// The metadata of its snapshot; index 0 without one.
    pub snapshot: SnapshotMetadata,
    /// The tick of its submission.
    tick: u64,
    /// The size of its entries.
    bytes: usize,
    /// The index of its last entry, or 0.
    last: u64,
    /// Whether it is durable or needs no sync. Earlier ones may not be durable.
    is_durable: bool,
    /// The term of its hard state, or 0.
    term: u64,
}

impl Unpersisted {
    /// Adds a message. It replaces an earlier heartbeat response to the same node, because the
    /// leader repeats the reads that the earlier one would have confirmed.
    fn add(&mut self, message: Message) {
        let is_response =
            |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
        if is_response(&message) {
            let to = message.to;
            self.messages
                .retain(|old| !is_response(old) || old.to != to);
        }
        self.messages.push(message);
    }
}

impl Persistence {
    pub(super) fn new(stored: &HardState) -> Self {
        Persistence {
            unpersisted: VecDeque::new(),
            durable_term: stored.term,
            submitted_commit: stored.commit,
        }
    }

    /// Adds a Ready with the messages that wait for it. If the Ready needed no write, they wait
    /// only for the earlier Readies.
    pub(super) fn push(
        &mut self,
        core: &Core<impl LogStore>,
        ready: &Ready,
        is_written: bool,
        messages: Vec<Message>,
    ) {
        if is_written {
            self.submitted_commit = core.commit();
        } else if let Some(waiting) = self.unpersisted.back_mut().filter(|last| last.is_durable) {
            // Behind a slow disk a queue of heartbeat responses would grow without bound.
            waiting.number = ready.number();
            for message in messages {
                waiting.add(message);
            }
            return;
        }

        self.unpersisted.push_back(Unpersisted {
            number: ready.number(),
            messages,
            snapshot: ready.snapshot().get_metadata().clone(),
            tick: core.ticks(),
            bytes: bytes_of_entries(ready.entries()),
            last: ready.entries().last().map_or(0, |entry| entry.index),
            is_durable: !is_written,
            term: ready.hs().map_or(0, |hard_state| hard_state.term),
        });
    }

    pub(super) fn set_durable(&mut self, number: u64) {
        let mut unpersisted = self.unpersisted.iter_mut();
        if let Some(ready) = unpersisted.find(|ready| ready.number == number) {
            ready.is_durable = true;
        }
    }

    /// Removes the oldest Ready if it is durable.
    pub(super) fn pop_durable(&mut self) -> Option<Unpersisted> {
        let oldest = self.unpersisted.front().filter(|ready| ready.is_durable)?;
        self.durable_term = self.durable_term.max(oldest.term);
        self.unpersisted.pop_front()
    }

    pub(super) fn durable_term(&self) -> u64 {
        self.durable_term
    }

    /// Returns the commit index of the last write.
    pub(super) fn submitted_commit(&self) -> u64 {
        self.submitted_commit
    }

    /// Returns the size of the entries in the queue.
    pub(crate) fn bytes(&self) -> usize {
        self.unpersisted.iter().map(|ready| ready.bytes).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unpersisted.is_empty()
    }

    /// Returns whether any Ready waits for the disk.
    pub(super) fn is_writing(&self) -> bool {
        self.unpersisted.iter().any(|ready| !ready.is_durable)
    }

    pub(super) fn has_snapshot(&self) -> bool {
        self.unpersisted
            .iter()
            .any(|ready| ready.snapshot.index != 0)
    }

    /// Returns the last index of the oldest write of entries that waits for the disk.
    pub(super) fn oldest_entries(&self) -> Option<u64> {
        let waiting = self.unpersisted.iter().filter(|ready| !ready.is_durable);
        waiting.map(|ready| ready.last).find(|last| *last > 0)
    }

    /// Returns for how many whole ticks the oldest write that is not durable has been waiting.
    pub(crate) fn stalled_ticks(&self, core: &Core<impl LogStore>) -> u64 {
        let waited = |ready: &Unpersisted| core.ticks() - ready.tick;
        let oldest = self.unpersisted.iter().find(|ready| !ready.is_durable);
        // The write began between two ticks, so its first tick was not a whole one.
        oldest.map_or(0, waited).saturating_sub(1)
    }

    /// Returns whether a write of any group of this host has waited too long.
    pub(super) fn is_host_stalled(&self, core: &Core<impl LogStore>) -> bool {
        let limit = core.options.stall_ticks;
        limit > 0 && self.stalled_ticks(core).max(core.host.stalled_ticks) >= limit
    }
}
