//! The end of a run: without faults the cluster must come to rest.

use super::{Step, World};
use crate::node::{Downtime, LEVEL, TICK};
use crate::store::SimStore;
use raft_rocks_driver::NodeInfo;

impl<S: SimStore> World<S> {
    /// Ends all faults, and starts all nodes.
    pub(super) fn calm_down(&mut self) -> Step {
        self.calm = true;
        self.network.heal();
        self.limit_all_disks(None);
        for client in &mut self.group.clients {
            // Some more operations observe the state after the faults.
            client.final_sequence = client.sequence + 5;
        }
        self.note(|| "no more faults".to_owned());

        let ids: Vec<u64> = self.group.nodes.keys().copied().collect();
        for id in ids {
            let mut must_restart = false;
            if let Some(node) = self.group.nodes.get_mut(&id) {
                node.slow_disk_until = 0;
                node.full_disk_until = 0;
                node.slow_machine_until = 0;
                node.long_sync = false;
                node.long_apply = false;
                node.tick = TICK;
                if let Some(running) = node.running.as_mut() {
                    running.turns_left = None;
                }
                must_restart = node.disk_failed || node.was_altered || node.level < LEVEL;
            }

            if must_restart || self.needs_new_seeds(id) {
                self.crash(id, Downtime::Long)?;
            }
            self.start(id)?;
        }
        Ok(())
    }

    /// Returns whether all operations, upgrades and moves are complete, and every member has
    /// applied the whole log.
    pub(super) fn is_at_rest(&self) -> bool {
        if self
            .group
            .clients
            .iter()
            .any(|client| client.pending.is_some())
        {
            return false;
        }

        let leader = self
            .leader()
            .and_then(|leader| self.group.nodes.get(&leader));
        let Some(running) = leader.and_then(|node| node.running.as_ref()) else {
            return false;
        };
        let status = running.replica.peer().status();
        let membership = running.replica.peer().members.membership();
        if membership.level < LEVEL {
            return false;
        }

        let conf_state = &status.conf_state;
        let mut learners = conf_state.get_learners().iter();
        let is_to_be_promoted = |id: &u64| membership.node(*id).is_none_or(|node| node.promote);
        if !conf_state.get_voters_outgoing().is_empty() || learners.any(is_to_be_promoted) {
            return false;
        }

        let members = [conf_state.get_voters(), conf_state.get_learners()].concat();
        let has_moved = |node: &NodeInfo| node.address != self.address(node.id.0);
        if membership.nodes.iter().any(has_moved) {
            return false;
        }
        members.iter().all(|id| {
            let member = self.status(*id);
            member.is_some_and(|member| member.applied == status.last_index)
        })
    }
}
