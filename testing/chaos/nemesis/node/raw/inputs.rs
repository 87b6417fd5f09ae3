//! The events that other threads pass to the thread of the groups.

use raft_rocks::raft::eraftpb::Message;
use raft_rocks::raft::{GetEntriesContext, Ready};

pub enum Input {
    /// A request of the nemesis.
    Line(String),
    Message(Box<Message>),
    /// The batch with these Readies is durable.
    Durable(Vec<Written>),
    Fetched {
        group: u64,
        context: GetEntriesContext,
    },
    /// A follower needs a newer snapshot than the stored one.
    SnapshotNeeded {
        group: u64,
    },
    /// A compaction is written.
    Compacted,
    /// A write has failed.
    Failed(raft_rocks::Error),
}

/// The part of a Ready that waits for its write.
pub struct Written {
    pub group: u64,
    pub number: u64,
    pub messages: Vec<Message>,
    pub has_entries: bool,
    pub has_snapshot: bool,
}

impl Written {
    pub fn take_from(group: u64, ready: &mut Ready) -> Self {
        Written {
            group,
            number: ready.number(),
            messages: ready.take_persisted_messages(),
            has_entries: !ready.entries().is_empty(),
            has_snapshot: !ready.snapshot().is_empty(),
        }
    }
}
