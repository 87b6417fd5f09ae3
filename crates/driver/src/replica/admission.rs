//! The limits of the host for the entries that reach raft.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};

use super::messages::MemoryLimits;
use crate::consensus::peer::Peer;
use crate::model::{LogStore, Reservation, Share, SharedReservation};
use crate::protocol::{bytes_of, has_entries};

/// One group's use of the [`MemoryLimits`].
///
/// Entries reach raft only while the host is below its limit of entries that are not durable.
/// Heartbeats, votes, changes of the members and empty entries do not wait.
pub(super) struct Admission {
    memory: MemoryLimits,
    /// This group's share of [`MemoryLimits::requests`].
    request_share: Share,
    /// The entries that raft has accepted and that are not durable.
    unpersisted: Reservation,
    /// Appends that wait for the disk.
    held: VecDeque<(Message, Reservation)>,
    messages_dropped: u64,
}

impl Admission {
    pub(super) fn new(memory: MemoryLimits) -> Self {
        Admission {
            request_share: Share::new(&memory.requests, memory.group_request_bytes),
            unpersisted: memory.unpersisted.reserve(0),
            memory,
            held: VecDeque::new(),
            messages_dropped: 0,
        }
    }

    pub(super) fn reserve_request(&mut self, bytes: usize) -> Option<SharedReservation> {
        self.request_share.try_reserve(bytes)
    }

    /// Returns whether raft may accept more entries.
    pub(super) fn has_capacity(&self) -> bool {
        self.memory.unpersisted.has_room()
    }

    /// Counts entries that raft has accepted in this turn.
    pub(super) fn add(&mut self, bytes: usize) {
        self.unpersisted.resize(self.unpersisted.bytes() + bytes);
    }

    /// Replaces the count by the size of the entries that are not durable at the end of a turn.
    pub(super) fn set_unpersisted(&mut self, bytes: usize) {
        self.unpersisted.resize(bytes);
    }

    /// Passes a message to raft. Messages with entries wait while the disk is busy.
    pub(super) fn step(&mut self, peer: &mut Peer<impl LogStore>, message: Message) {
        // raft would reject an empty append that overtakes entries, and the leader would send those again.
        let follows_held = self.is_holding() && message.get_msg_type() == MessageType::MsgAppend;
        if !has_entries(&message) && !follows_held {
            peer.step(message);
        } else if !self.is_holding() && self.has_capacity() {
            self.append(peer, message);
        } else if let Some(reservation) = self.memory.held.try_reserve(bytes_of(&message)) {
            self.held.push_back((message, reservation));
        } else {
            // The leader repeats it.
            self.messages_dropped += 1;
        }
    }

    fn append(&mut self, peer: &mut Peer<impl LogStore>, message: Message) {
        self.add(bytes_of(&message));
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
