//! A simulated host. In each group it has the node whose number is its own.

use std::collections::BTreeMap;

use raft_rocks_driver::core::MemoryLimits;
use raft_rocks_driver::recovery::{Corruption, Limits, Report, Tried};

use super::network::Time;

pub(crate) struct Host {
    pub memory: MemoryLimits,
    /// The number of commands for which each log has space, and the end of this limit.
    pub capacity: Option<(usize, Time)>,
    /// The number of its earlier addresses.
    pub moves: u64,
    pub recovery: Option<Recovery>,
}

/// The state of a host that knows of corruption.
pub(crate) struct Recovery {
    pub corruption: Corruption,
    /// When the host found it.
    pub since: Time,
    /// The group whose node it has stopped.
    pub stopped: Option<u64>,
    pub is_closed: bool,
    pub tried: Tried,
    pub limits: Limits,
    /// When the host last requested reports; responses to earlier requests are ignored.
    pub asked_at: Time,
    /// The responses, by group.
    pub reports: BTreeMap<u64, Vec<Report>>,
    /// The number of decisions that have named an obstacle.
    pub obstacles: u32,
}

impl Host {
    /// Returns whether its corruption keeps the node of this group from running.
    pub(crate) fn keeps_down(&self, group: u64) -> bool {
        let recovery = self.recovery.as_ref();
        recovery.is_some_and(|recovery| recovery.is_closed || recovery.stopped == Some(group))
    }
}
