//! Keeps the simulated clock from outrunning the threads that free disk space.
//!
//! A node counts its lack of space in ticks, but its store frees space in real time. Without a
//! wait, an election timeout can pass before the reclaimer has run once, and a leader then hands
//! over.

use raft_rocks::BulkWrite;
use raft_rocks_node::{DurableNode, StateMachine};

use super::setup::MIB;

/// The size of the write by which a node judges whether it has the space to lead.
const WRITE_BYTES: u64 = MIB;

/// Gives the reclaimer of one node its turn before each tick in the first election timeout of a
/// shortage. A disk that is still full after that costs the test no further time.
#[derive(Default)]
pub struct ReclaimerWait {
    /// The ticks in a row before which the reclaimer has not freed enough.
    short_ticks: usize,
}

impl ReclaimerWait {
    pub fn before_tick(&mut self, node: &DurableNode<impl StateMachine>, election_ticks: usize) {
        let store = node.storage().store();
        let write = match node.leading_term() {
            Some(_) => BulkWrite::Proposal,
            None => BulkWrite::Entries,
        };

        let space_check = if self.short_ticks < election_ticks {
            store.wait_for_space(write, WRITE_BYTES)
        } else {
            store.check_space(write, WRITE_BYTES)
        };

        match space_check {
            Ok(()) => self.short_ticks = 0,
            Err(_) => self.short_ticks += 1,
        }
    }
}
