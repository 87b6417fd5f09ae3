//! Clusters whose nodes run different versions, and are upgraded one by one.

use raft_rocks_driver::Membership;

use super::{Step, World};
use crate::node::latest_level;
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Returns whether the cluster begins with nodes of an earlier version.
    pub(super) fn is_mixed(&self) -> bool {
        self.options.seed.is_multiple_of(4)
    }

    /// Returns the protocol level of a first member.
    pub(super) fn first_level(&self, id: u64) -> u32 {
        let is_early = self.is_mixed() && (self.options.seed / 4 + id).is_multiple_of(2);
        if is_early { 0 } else { latest_level() }
    }

    /// Upgrades a node that restarts, at the latest when the faults end.
    pub(super) fn upgrade(&mut self, id: u64) {
        let calm = self.calm;
        if let Some(node) = self.nodes.get_mut(&id)
            && node.level < latest_level()
            && node.start > 0
            && (calm || (node.start + id).is_multiple_of(2))
        {
            node.level = latest_level();
            self.count("node upgraded");
            self.note(|| format!("node {id} is upgraded"));
        }
    }

    /// Lets a leader put the level in force that all members support.
    pub(super) fn raise_level(&mut self, id: u64) {
        let of = |id| self.nodes.get(&id).map_or(0, |node| node.level);
        let Some(running) = self.nodes.get(&id).and_then(|node| node.running.as_ref()) else {
            return;
        };
        let nodes = &running.peer.membership().nodes;
        let levels: Vec<(u64, u32)> = nodes.iter().map(|node| (node.id, of(node.id))).collect();
        if let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) {
            running.peer.raise_level(|id| {
                let mut levels = levels.iter();
                levels.find(|of| of.0 == id).map_or(0, |of| of.1)
            });
        }
    }

    /// Checks that all members support what the cluster uses.
    pub(super) fn check_levels(&self, id: u64, index: u64, membership: &Membership) -> Step {
        let replaces = membership.nodes.iter().any(|node| node.replaces != 0);
        let used = membership.level.max(u32::from(replaces));
        let supports = |id| self.nodes.get(&id).is_none_or(|node| node.level >= used);
        match membership.nodes.iter().find(|node| !supports(node.id)) {
            None => Ok(()),
            Some(early) => Err((
                "all members support the protocol level in use",
                format!("{id} uses level {used} at {index}, unlike {}", early.id),
            )),
        }
    }
}
