//! Clusters whose nodes run different versions, and are upgraded one by one.

use raft_rocks_driver::Membership;

use super::{Step, World};
use crate::node::LEVEL;
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Returns whether the cluster begins with nodes of an earlier version.
    pub(super) fn is_mixed(&self) -> bool {
        self.options.seed.is_multiple_of(4)
    }

    /// Returns the level of an initial member. In a mixed cluster, every other one has the earlier
    /// level.
    pub(super) fn first_level(&self, id: u64) -> u32 {
        let is_early = self.is_mixed() && (self.options.seed / 4 + id).is_multiple_of(2);
        if is_early { 0 } else { LEVEL }
    }

    /// Upgrades a node that restarts, at the latest when the faults end.
    pub(super) fn upgrade(&mut self, id: u64) {
        let calm = self.calm;
        if let Some(node) = self.group.nodes.get_mut(&id)
            && node.level < LEVEL
            && node.start > 0
            && node.running.is_none()
            && (calm || (node.start + id).is_multiple_of(2))
        {
            node.level = LEVEL;
            self.count("node upgraded");
            self.note(|| format!("node {id} is upgraded"));
        }
    }

    /// Checks that all members support the level that the cluster uses.
    pub(super) fn check_levels(&self, id: u64, index: u64, membership: &Membership) -> Step {
        let used = membership.level;
        let supports = |id| {
            self.group
                .nodes
                .get(&id)
                .is_none_or(|node| node.level >= used)
        };
        match membership.nodes.iter().find(|node| !supports(node.id.0)) {
            None => Ok(()),
            Some(early) => Err((
                "all members support the level in force",
                format!("{id} uses level {used} at {index}, unlike {}", early.id),
            )),
        }
    }
}
