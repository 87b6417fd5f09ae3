//! A node whose disk is full, and a leader that lacks a majority with space.
//!
//! A disk counts as full when the store refuses a proposal. It then still has a segment for the
//! entries that are under way, and space for a snapshot. The node takes these steps:
//!
//! | election timeouts | step |
//! |---|---|
//! | 0 | Proposals wait. The node deletes the applied entries and the spare snapshot that no live follower needs. |
//! | 1 | It also deletes the entries of slow followers, if a snapshot for them fits. |
//! | 2 | Proposals fail, the status shows the full disk, and a leader hands over if it can. |
//!
//! Votes, heartbeats, reads and changes of the members continue throughout. Only the first step is
//! usual, so a small disk delays commands now and then, but refuses none.

use super::core::Core;
use crate::model::LogStore;

/// Election timeouts for which proposals wait for space.
const WAIT_ELECTIONS: u64 = 2;

/// The duration of a lack of disk space.
#[derive(Default)]
pub(crate) struct Space {
    /// The ticks in a row at which this node's disk was full.
    full_ticks: u64,
    /// The ticks in a row at which this node, or the majority that it leads, had no space.
    blocked_ticks: u64,
}

impl Space {
    /// Records the measurement of one tick.
    pub(super) fn tick(&mut self, core: &Core<impl LogStore>, is_full: bool, lacks_majority: bool) {
        let was_reported = self.stays_full(core);
        let is_blocked = is_full || lacks_majority;
        self.full_ticks = if is_full { self.full_ticks + 1 } else { 0 };
        self.blocked_ticks = if is_blocked {
            self.blocked_ticks + 1
        } else {
            0
        };

        let group = core.store().group_id();
        match (was_reported, self.stays_full(core)) {
            (false, true) => log::error!(
                "the disk is too full for group {group}; enlarge it or delete files outside the store"
            ),
            (true, false) => log::info!("the disk has space for group {group} again"),
            _ => {}
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.full_ticks > 0
    }

    /// Returns whether the log still keeps the entries that live followers need.
    pub(super) fn spares_followers(&self, core: &Core<impl LogStore>) -> bool {
        self.full_ticks <= core.election_ticks()
    }

    /// Returns whether the compactions have not made space on this node's disk in time.
    pub(super) fn stays_full(&self, core: &Core<impl LogStore>) -> bool {
        self.full_ticks > WAIT_ELECTIONS * core.election_ticks()
    }

    /// Returns whether proposals have to wait for disk space.
    pub(crate) fn blocks_proposals(&self) -> bool {
        self.blocked_ticks > 0
    }

    /// Returns whether the lack of space has lasted so long that proposals fail.
    pub(crate) fn refuses_proposals(&self, core: &Core<impl LogStore>) -> bool {
        // The refusal has to reach the caller before the request expires.
        let ticks_max = core.options.request_ticks / 2;
        self.blocked_ticks > ticks_max.min(WAIT_ELECTIONS * core.election_ticks())
    }
}
