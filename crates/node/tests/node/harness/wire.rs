//! Views of an envelope, and envelopes that no node has sent.

use raft::eraftpb::{Entry, Message, MessageType};
use raft_rocks_node::{Envelope, Result};
use raft_rocks_testkit::envelope::{Chunk, Wire};

use super::setup::CLUSTER;

/// Returns an envelope of the test's cluster with a Raft message, and nothing attached.
pub fn envelope_of(message: Message) -> Envelope {
    Envelope::from_bytes(&Wire::raft(CLUSTER, message).encode()).unwrap()
}

pub trait Inspect {
    /// Returns the type of the Raft message.
    fn kind(&self) -> Option<MessageType>;

    /// Returns the commit index in the Raft message, or 0.
    fn commit(&self) -> u64;

    fn entries(&self) -> &[Entry];

    /// Returns the sender's term.
    fn term(&self) -> u64;

    fn is_chunk(&self) -> bool;

    fn chunk(&self) -> Option<Chunk>;

    /// Returns the bytes of data in a whole snapshot or a chunk.
    fn snapshot_bytes(&self) -> u64;

    fn wire(&self) -> Wire;

    /// Returns the result of decoding a changed copy, whose checksum is valid.
    fn altered(&self, change: impl FnOnce(&mut Wire)) -> Result<Envelope>;
}

impl Inspect for Envelope {
    fn kind(&self) -> Option<MessageType> {
        self.message().map(Message::get_msg_type)
    }

    fn commit(&self) -> u64 {
        self.message().map_or(0, |message| message.commit)
    }

    fn entries(&self) -> &[Entry] {
        self.message().map_or(&[], |message| &message.entries)
    }

    fn term(&self) -> u64 {
        match self.message() {
            Some(message) => message.term,
            None => self.wire().route_mut().unwrap().term,
        }
    }

    fn is_chunk(&self) -> bool {
        self.is_snapshot() && self.message().is_none()
    }

    fn chunk(&self) -> Option<Chunk> {
        self.is_chunk().then(|| self.wire().header.chunk.unwrap())
    }

    fn snapshot_bytes(&self) -> u64 {
        let len = match self.message() {
            Some(message) => message.get_snapshot().data.len(),
            None => self.chunk().map_or(0, |chunk| chunk.data.len()),
        };
        len as u64
    }

    fn wire(&self) -> Wire {
        Wire::decode(&self.to_bytes().unwrap()).unwrap()
    }

    fn altered(&self, change: impl FnOnce(&mut Wire)) -> Result<Envelope> {
        let mut wire = self.wire();
        change(&mut wire);
        Envelope::from_bytes(&wire.encode())
    }
}
