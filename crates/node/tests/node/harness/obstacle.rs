//! Followers that answer heartbeats, but take no entries.

use raft_rocks_node::Envelope;

use super::wire::Inspect;

/// The reason for which a follower takes no entries. It is simulated in its messages.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Obstacle {
    /// The follower reports nothing, as while it receives a snapshot.
    Stall,
    FullDisk,
    /// Its disk has space for [`GAP_TICKS`] of each [`GAP_PERIOD_TICKS`].
    FullDiskWithGaps,
}

pub const OBSTACLES: [Obstacle; 3] = [
    Obstacle::Stall,
    Obstacle::FullDisk,
    Obstacle::FullDiskWithGaps,
];
const GAP_PERIOD_TICKS: u64 = 15;
const GAP_TICKS: u64 = 5;

impl Obstacle {
    fn is_present(self, tick: u64) -> bool {
        self != Obstacle::FullDiskWithGaps || tick % GAP_PERIOD_TICKS >= GAP_TICKS
    }

    /// Returns whether the follower drops a message that arrives at `tick`.
    pub fn drops(self, envelope: &Envelope, tick: u64) -> bool {
        self.is_present(tick) && (!envelope.entries().is_empty() || envelope.is_snapshot())
    }

    /// Returns a message of the follower with its report at `tick`.
    pub fn report_in(self, envelope: Envelope, tick: u64) -> Envelope {
        if self == Obstacle::Stall || !self.is_present(tick) {
            return envelope;
        }
        envelope.altered(|wire| wire.header.space_for = 0).unwrap()
    }
}
