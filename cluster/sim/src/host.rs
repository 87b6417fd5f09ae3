//! A simulated host. It runs at most one node of each group, which has the number of the host.

use std::collections::BTreeMap;

use raft_rocks_driver::core::MemoryLimits;
use raft_rocks_driver::recovery::{Corruption, Limits, Report, Tried};

use super::network::Time;

pub(crate) struct Host {
    pub memory: MemoryLimits,
    pub disk_limit: Option<DiskLimit>,
    /// How often the host has changed its address.
    pub moves: u64,
    pub recovery: Option<Recovery>,
}

/// A lack of disk space on a host.
#[derive(Clone, Copy)]
pub(crate) struct DiskLimit {
    /// The number of commands for which each log has space.
    pub commands: usize,
    pub until: Time,
}

/// The state of a host that knows of corruption.
pub(crate) struct Recovery {
    pub corruption: Corruption,
    /// When the host found the corruption.
    pub since: Time,
    /// The group whose node the corruption has stopped.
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
