//! The limits of the host for the entries that reach raft.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft_rocks::BulkWrite;

use super::messages::MemoryLimits;
use crate::consensus::peer::Peer;
use crate::model::{LogStore, Reservation, Share, SharedReservation};
use crate::options::NodeOptions;
use crate::protocol::{bytes_of, has_entries};

/// One group's use of the [`MemoryLimits`] and of the disk.
///
/// Invariants:
/// 1. Entries reach raft only while the host is below its limit of entries that are not durable.
/// 2. Commands reach raft only if the disk has space for them and for the earlier ones of the turn.
///    The store therefore need not refuse a Ready, which would block votes and heartbeats too.
/// 3. Heartbeats and votes never wait. Changes of the members and empty entries need no disk space.
pub(super) struct Admission {
    memory: MemoryLimits,
    /// This group's share of [`MemoryLimits::requests`].
    request_share: Share,
    /// The entries that raft has accepted and that are not durable.
    unpersisted: Reservation,
    /// Appends that wait for the disk.
    held: VecDeque<(Message, Reservation)>,
    messages_dropped: u64,
    /// The size of the entries that raft has accepted in this turn.
    unsubmitted: usize,
    /// Whether proposals wait for the next measurement of the disk.
    lacks_space: bool,
}

impl Admission {
    pub(super) fn new(memory: MemoryLimits) -> Self {
        Admission {
            request_share: Share::new(&memory.requests, memory.group_request_bytes),
            unpersisted: memory.unpersisted.reserve(0),
            memory,
            held: VecDeque::new(),
            messages_dropped: 0,
            unsubmitted: 0,
            lacks_space: false,
        }
    }

    pub(super) fn reserve_request(&mut self, bytes: usize) -> Option<SharedReservation> {
        self.request_share.try_reserve(bytes)
    }

    /// Returns whether raft may accept more entries.
    pub(super) fn has_capacity(&self) -> bool {
        self.memory.unpersisted.has_room()
    }

    /// Measures the disk. It counts as full unless the largest command and the largest message fit.
    pub(super) fn tick(
        &mut self,
        peer: &mut Peer<impl LogStore>,
        options: &NodeOptions,
        now: Duration,
    ) {
        let bytes = options
            .peer
            .message_bytes_max
            .max(options.command_bytes_max as u64);
        let has_space = |bytes| peer.core.store().has_space(BulkWrite::Proposal, bytes);
        let is_full = self.memory.disk.is_full(now, bytes, has_space);
        peer.record_space(is_full);
        self.lacks_space = peer.space.blocks_proposals();
    }

    /// Returns whether a leader may propose a command of this size now. If the disk lacks the
    /// space, all proposals wait for the next tick.
    pub(super) fn try_admit_proposal(&mut self, store: &impl LogStore, bytes: usize) -> bool {
        if self.lacks_space || !self.has_capacity() {
            return false;
        }
        self.lacks_space = !self.has_space(store, BulkWrite::Proposal, bytes);
        !self.lacks_space
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.lacks_space
    }

    fn has_space(&self, store: &impl LogStore, write: BulkWrite, bytes: usize) -> bool {
        store.has_space(write, (self.unsubmitted + bytes) as u64)
    }

    /// Counts entries that raft has accepted in this turn.
    pub(super) fn add(&mut self, bytes: usize) {
        self.unsubmitted += bytes;
        self.unpersisted.resize(self.unpersisted.bytes() + bytes);
    }

    /// Replaces the count by the size of the entries that are not durable at the end of a turn.
    pub(super) fn set_unpersisted(&mut self, bytes: usize) {
        self.unsubmitted = 0;
        self.unpersisted.resize(bytes);
    }

    /// Passes a message to raft. Messages with entries wait while the disk is busy.
    pub(super) fn step(&mut self, peer: &mut Peer<impl LogStore>, message: Message) {
        // raft would reject an empty append that overtakes entries, and the leader would send those
        // again.
        let follows_held = self.is_holding() && message.get_msg_type() == MessageType::MsgAppend;
        if !has_entries(&message) && !follows_held {
            peer.step(message);
        } else if !self.is_holding() && self.has_capacity() {
            self.append(peer, message);
        } else if let Some(reservation) = self.memory.held.try_reserve(bytes_of(&message)) {
            self.held.push_back((message, reservation));
        } else {
            // The leader sends the entries again.
            self.messages_dropped += 1;
        }
    }

    /// Passes an append to raft-rs, or drops it if the disk has no space for its commands.
    fn append(&mut self, peer: &mut Peer<impl LogStore>, message: Message) {
        let is_command = |entry: &Entry| {
            entry.get_entry_type() == EntryType::EntryNormal
                && entry.data.len() + entry.context.len() > 0
        };
        let bytes = bytes_of(&message);
        if message.entries.iter().any(is_command)
            && !self.has_space(peer.core.store(), BulkWrite::Entries, bytes)
        {
            // The leader sends the entries again.
            self.messages_dropped += 1;
            return;
        }

        self.add(bytes);
        peer.step(message);
    }

    /// Continues with the appends that have waited for the disk.
    pub(super) fn release(&mut self, peer: &mut Peer<impl LogStore>) {
        while self.has_capacity()
            && let Some((message, _)) = self.held.pop_front()
        {
            self.append(peer, message);
        }
    }

    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn messages_dropped(&self) -> u64 {
        self.messages_dropped
    }

    /// Returns the memory of a stopped node to its host.
    pub(super) fn clear(&mut self) {
        self.held.clear();
        self.unpersisted.resize(0);
    }
}
