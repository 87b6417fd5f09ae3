//! The address, the memory and the crashes that the nodes of one host share.

use raft_rocks_driver::core::MemoryLimits;

use super::{Step, World};
use crate::host::Host;
use crate::ids::host_of;
use crate::network::address_of;
use crate::node::{Downtime, Node};
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Returns the host of a node.
    pub(super) fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.entry(host_of(id)).or_insert_with(|| Host {
            memory: MemoryLimits::new(&self.host_options),
            moves: 0,
            disk_limit: None,
            recovery: None,
        })
    }

    /// Runs a step for the node of each group on a host.
    pub(super) fn on_host(
        &mut self,
        host: u64,
        mut step: impl FnMut(&mut Self, u64) -> Step,
    ) -> Step {
        self.in_each_group(|world| match world.group.node_on(host) {
            Some(id) => step(world, id),
            None => Ok(()),
        })
    }

    /// Crashes the host of a node. Its groups restart one by one.
    pub(super) fn crash_host(&mut self, id: u64, downtime: Downtime) -> Step {
        self.on_host(host_of(id), |world, id| world.crash(id, downtime))
    }

    /// Returns the present address of a node's host.
    pub(super) fn address(&self, id: u64) -> String {
        let host = host_of(id);
        address_of(host, self.hosts.get(&host).map_or(0, |host| host.moves))
    }

    /// Restarts the host of a node at a new address.
    pub(super) fn move_host(&mut self, id: u64) -> Step {
        self.host(id).moves += 1;
        let downtime = if self.rng.bool() {
            Downtime::Short
        } else {
            Downtime::Long
        };
        self.crash_host(id, downtime)
    }

    /// Returns the addresses that an operator gives a starting node: none, unless several hosts
    /// have moved.
    pub(super) fn seeds(&self) -> Vec<String> {
        let moved = self.hosts.iter().filter(|(_, host)| host.moves > 0);
        let seeds: Vec<_> = moved.map(|(host, _)| self.address(*host)).collect();
        if seeds.len() > 1 { seeds } else { Vec::new() }
    }

    /// Returns whether an operator has to restart a node: its new address is not stored, and others
    /// have moved since its start.
    pub(super) fn needs_new_seeds(&self, id: u64) -> bool {
        let (Some(node), Some(status)) = (self.group.nodes.get(&id), self.status(id)) else {
            return false;
        };
        let stored = status.membership.node(id);
        stored.is_none_or(|stored| stored.address != node.address) && node.seeds != self.seeds()
    }

    /// Restarts a node with the leader as a seed, once, if it has moved and all members that it
    /// knows are gone. Neither it nor its group has the address of the other.
    pub(super) fn seed_stranded_node(&mut self) -> Step {
        let nodes = &self.group.nodes;
        let is_stranded = |node: &&Node<S>| {
            let is_gone = |id| nodes.get(&id).is_some_and(|other| other.is_lost);
            self.status(node.id).is_some_and(|status| {
                let stored = status.membership.node(node.id);
                let known = &status.membership.nodes;
                stored.is_some_and(|stored| stored.address != node.address)
                    && known
                        .iter()
                        .all(|member| member.id == node.id || is_gone(member.id.0))
            })
        };

        let mut unseeded = nodes.values().filter(|node| node.extra_seed.is_none());
        let stranded = unseeded.find(is_stranded).map(|node| node.id);
        let pair = stranded.zip(self.leader());
        let Some((id, leader)) = pair.filter(|(id, leader)| id != leader) else {
            return Ok(());
        };

        let seed = self.address(leader);
        if let Some(node) = self.group.nodes.get_mut(&id) {
            node.extra_seed = Some(seed);
        }
        self.crash(id, Downtime::Long)?;
        self.start(id)
    }

    /// Schedules the turns of nodes that have waited for the memory of another group.
    pub(super) fn wake_at_free_memory(&mut self) -> Step {
        if self.other_groups.is_empty() {
            return Ok(());
        }

        let is_due = |node: &&Node<S>| {
            node.running.as_ref().is_some_and(|running| {
                let replica = &running.replica;
                running.drain_at.is_none() && replica.is_holding() && replica.has_more()
            })
        };
        let due = self.groups().flat_map(|group| {
            let nodes = group.nodes.values().filter(is_due);
            nodes.map(|node| (group.id, node.id))
        });

        for (group, id) in due.collect::<Vec<_>>() {
            self.count("woken by another group");
            self.in_group(group, |world| {
                world.schedule_work(id);
                Ok(())
            })?;
        }
        Ok(())
    }
}
