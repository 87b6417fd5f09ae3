//! An operator's routines on a cluster at rest. No other fault interferes, so each has to end with
//! progress.

use raft_rocks_driver::core::Input;
use raft_rocks_driver::{MemberChange, NodeId};

use super::liveness::WRITE_ELECTIONS;
use super::{Step, World};
use crate::faults::Fault;
use crate::ids::host_of;
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Runs one of the routines, beginning with any group.
    pub(super) fn follow_a_routine(&mut self) -> Step {
        let routine = match self.rng.u32(0..5) {
            0 => Self::restart_hosts_in_turn,
            1 => Self::hang_a_disk_under_load,
            2 if self.group_count() > 1 => Self::hang_a_disk_under_load,
            4 => Self::fill_the_disks,
            _ => Self::move_during_an_outage,
        };
        let group = self.rng.u64(0..self.group_count());
        self.in_group(group, |world| {
            world.rest()?;
            routine(world)
        })?;
        self.in_each_group(Self::rest)
    }

    /// Shuts the hosts of this group down and starts them, one after the other, with commands in
    /// progress.
    fn restart_hosts_in_turn(&mut self) -> Step {
        for host in self.voters().into_iter().map(host_of) {
            self.note(|| format!("host {host} restarts"));
            self.on_host(host, |world, id| {
                world.burst(world.leader().unwrap_or(0), 0..3)?;
                world.shut_down(id)
            })?;

            self.on_host(host, |world, id| {
                let has_stopped = |world: &Self| {
                    let running = world.group.running(id);
                    running.is_none_or(|running| !running.is_shutting_down)
                };
                if !world.run_until(3, has_stopped)? {
                    return Err(("a shutdown ends", world.describe()));
                }
                world.rest()
            })?;
        }

        self.count("rolling restart");
        self.commit_a_write("a group takes writes after a rolling restart")
    }

    /// Asks a node to stop in good order, unless it is paused. It starts again on its open store.
    pub(super) fn shut_down(&mut self, id: u64) -> Step {
        let is_paused = self.is_paused(id);
        let Some(running) = self.running(id).filter(|_| !is_paused) else {
            return Ok(());
        };
        running.is_shutting_down = true;
        self.input(id, Input::Shutdown)
    }

    /// Returns the voters as the leader knows them, ascending.
    fn voters(&self) -> Vec<u64> {
        let status = self.leader().and_then(|leader| self.status(leader));
        let mut voters = status.map_or(Vec::new(), |status| status.conf_state.voters);
        voters.sort_unstable();
        voters
    }

    /// Removes any voter while a minority is down, with or without a new member before. The leader
    /// may refuse, but the group has to take writes afterwards.
    fn move_during_an_outage(&mut self) -> Step {
        let voters = self.voters();
        let away = self.choose_minority();
        let Some(leaving) = self.rng.choice(voters).filter(|_| !away.is_empty()) else {
            return Ok(());
        };

        self.take_down(&away)?;
        self.commit_a_write("a quorum commits a write")?;

        if self.rng.bool() && self.change_members(Fault::AddNode)? {
            // The operator may not wait for the promotion.
            let elections = self.rng.u64(1..6);
            self.run_until(elections, |_| false)?;
        }

        if let Some(leader) = self.leader().filter(|id| !self.is_paused(*id)) {
            self.note(|| format!("node {leaving} is to leave"));
            self.request_change(leader, vec![MemberChange::Remove(NodeId(leaving))])?;
            self.run_until(WRITE_ELECTIONS, |world| !world.has_requested_change())?;
        }

        self.commit_a_write("a change leaves a live majority")?;
        if self.group.checks.is_retired(leaving) {
            self.count("voter left during an outage");
        }
        self.bring_back(&away)
    }

    /// Lets the disk of the next group's leader hang while this group is busy and the others are
    /// quiet. Each group that has a quorum on other hosts has to hand over, and to apply a write.
    fn hang_a_disk_under_load(&mut self) -> Step {
        let group = (self.group.id + 1) % self.group_count();
        let mut host = 0;
        self.in_group(group, |world| {
            host = world.leader().map_or(0, host_of);
            Ok(())
        })?;

        self.note(|| format!("the disk of host {host} hangs"));
        self.set_disk_hangs(host, true)?;
        self.burst(self.leader().unwrap_or(0), 30..40)?;
        self.run_until(1, |_| false)?;

        self.on_host(host, |world, id| {
            let has_quorum = world
                .latest_configuration()
                .is_some_and(|(_, conf_state)| world.can_commit(&conf_state, |voter| voter != id));
            if has_quorum && world.group.node_options.peer.stall_ticks > 0 {
                let has_left =
                    |world: &Self| world.leader() != Some(id) || !world.has_waiting_entries(host);
                if !world.run_until(WRITE_ELECTIONS, has_left)? {
                    return Err(("a group leaves a hanging disk", world.describe()));
                }

                // A leader on this disk can commit entries, but applies none.
                let applied = |world: &Self| {
                    world
                        .leader()
                        .and_then(|id| world.status(id))
                        .map_or(0, |status| status.applied)
                };
                world.complete_a_write("a group leaves a hanging disk", applied)?;
                world.count("write next to a hanging disk");
            }
            Ok(())
        })?;

        self.set_disk_hangs(host, false)
    }

    /// Returns whether a host can notice that its disk hangs. A simulated snapshot syncs the
    /// earlier writes even then.
    fn has_waiting_entries(&self, host: u64) -> bool {
        self.hosts
            .get(&host)
            .is_some_and(|host| host.memory.unpersisted.used() > 0)
    }

    fn set_disk_hangs(&mut self, host: u64, hangs: bool) -> Step {
        self.on_host(host, |world, id| {
            if let Some(node) = world.group.nodes.get_mut(&id) {
                node.disk_hangs = hangs;
            }
            world.schedule_work(id);
            Ok(())
        })
    }
}
