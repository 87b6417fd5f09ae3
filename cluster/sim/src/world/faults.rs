//! The effects of the faults.

use std::collections::BTreeSet;
use std::ops::Range;

use raft::StateRole;
use raft_rocks_driver::core::{Proposal, Request};
use raft_rocks_driver::{MemberChange, Membership, NodeId, RaftStatus};

use super::event::{Event, FollowUp};
use super::{CLUSTER_ID, KEYS, NODES_MAX, SECOND, Step, World};
use crate::checks::Broken;
use crate::faults::Fault;
use crate::ids::host_of;
use crate::machine;
use crate::network::{MILLISECOND, Time};
use crate::node::{CLOCK_PERCENT_MAX, CLOCK_PERCENT_MIN, Caller, Downtime, TICK};
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Inflicts a random fault, and schedules the next one.
    pub(super) fn fault(&mut self) -> Step {
        if self.calm {
            return Ok(());
        }

        // The pause grows with the number of groups, because their faults hit the same hosts.
        let pause = self.rng.u64(20 * MILLISECOND..300 * MILLISECOND);
        let at = self.now + pause * (self.group_count() + 1) / 2;
        self.schedule(at, Event::Fault);

        let fault = *self.rng.choice(&self.faults).unwrap_or(&Fault::Heal);
        self.cause(fault)
    }

    /// Inflicts a fault if this run has its kind, and counts it if it was possible.
    pub(super) fn cause(&mut self, fault: Fault) -> Step {
        if self.faults.contains(&fault) && self.inflict(fault)? {
            self.count(fault.name());
            self.note(|| format!("fault: {}", fault.name()));
        }
        Ok(())
    }

    /// Returns a random running node.
    pub(super) fn any_running(&mut self) -> Option<u64> {
        let running = self
            .group
            .nodes
            .values()
            .filter(|node| node.running.is_some());
        let ids: Vec<u64> = running.map(|node| node.id).collect();
        self.rng.choice(&ids).copied()
    }

    /// Inflicts a fault, on a random node if it needs one. Returns whether that was possible.
    fn inflict(&mut self, fault: Fault) -> Result<bool, Broken> {
        let Some(id) = self.any_running() else {
            return Ok(false);
        };
        let until = self.now + self.rng.u64(50 * MILLISECOND..2 * SECOND);

        match fault {
            Fault::FailedSync | Fault::Snapshot | Fault::Reopen | Fault::Shutdown
                if self.is_paused(id) =>
            {
                return Ok(false);
            }
            Fault::Crash => self.crash_host(id, Downtime::Long)?,
            Fault::Reopen => self.restart_on_open_store(id)?,
            Fault::Shutdown => self.shut_down(id)?,
            Fault::Bounce => self.crash_host(id, Downtime::Short)?,
            Fault::CrashAtPoint => self.plan_crash_in_turn(id),
            Fault::CrashAll => {
                let all: Vec<u64> = self.group.nodes.keys().copied().collect();
                for id in all {
                    self.crash_host(id, Downtime::Long)?;
                }
            }
            Fault::Partition | Fault::OneWayCut => return Ok(self.cut(fault)),
            Fault::Isolate => {
                let leader = self.leader();
                let cut = self.cut(fault);
                // The isolated leader will have to discard these entries.
                if let Some(leader) = leader
                    && cut
                    && self.rng.u32(0..4) != 0
                {
                    self.burst(leader, 10..80)?;
                    self.schedule_follow_up(200..700, FollowUp::Snapshot);
                }
                return Ok(cut);
            }
            Fault::PausedLeader => {
                let Some(leader) = self.leader() else {
                    return Ok(false);
                };
                if !self.cut(Fault::Isolate) {
                    return Ok(false);
                }
                self.hamper_host(leader, Fault::Pause, until)?;
            }
            Fault::Heal => self.network.reconnect(),
            Fault::LossyNetwork => {
                self.network.lost_per_mille = self.rng.u32(0..300);
                self.network.delay_max = self.rng.u64(1..60) * MILLISECOND;
            }
            Fault::FailedSync => self.on_host(host_of(id), Self::fail_disk)?,
            Fault::SlowMachine | Fault::LongApply => self.hamper(id, fault, until, TICK),
            Fault::SlowDisk
            | Fault::FullDisk
            | Fault::LongSync
            | Fault::Pause
            | Fault::ClockRate => self.hamper_host(id, fault, until)?,
            Fault::LackOfSpace => self.take_space(id, until),
            Fault::Move => self.move_host(id)?,
            Fault::Corruption => return self.corrupt(id),
            Fault::TransferLeader => return self.transfer(),
            Fault::Campaign => return self.campaign(id),
            Fault::AddNode
            | Fault::RemoveNode
            | Fault::ReplaceNode
            | Fault::Demote
            | Fault::Rejoin => {
                return self.change_members(fault);
            }
            Fault::LostStore => return self.lose_store(),
            Fault::Divergence => return Ok(self.diverge(id)),
            Fault::Snapshot => self.request_snapshot(id)?,
            Fault::Burst => return self.burst(id, 5..40),
            Fault::CutLink => return Ok(self.cut_link().is_some()),
            Fault::DeafLeader => {
                return Ok(self.leader().is_some_and(|leader| self.deafen(leader)));
            }
            Fault::Succession => {
                if self.leader().is_none() {
                    return Ok(false);
                }
                // Without writes, the follower that misses the leader does not fall behind.
                self.group.reads_only_until = self.now + 500 * MILLISECOND;
                self.schedule_follow_up(50..100, FollowUp::LoseLeader);
            }
        }
        Ok(true)
    }

    /// Crashes the node within one of its next turns.
    fn plan_crash_in_turn(&mut self, id: u64) {
        let turns = self.rng.u32(0..20);
        if let Some(running) = self.running(id) {
            running.turns_left = Some(turns);
        }
    }

    /// Proposes many commands at once to a node that believes to be the leader. Without followers
    /// it must discard them later.
    pub(super) fn burst(&mut self, id: u64, commands: Range<u32>) -> Result<bool, Broken> {
        let leads = |status: RaftStatus| status.role == StateRole::Leader;
        if self.is_paused(id) || !self.status(id).is_some_and(leads) {
            return Ok(false);
        }
        for _ in 0..self.rng.u32(commands) {
            // No client uses this key, so the commands do not affect the history.
            let proposal = Proposal::new(None, machine::swap(KEYS + 1, self.requests));
            self.enqueue(id, Request::Propose(proposal), Caller::Fault);
        }
        self.run_turns(id)?;
        Ok(true)
    }

    /// Fails the pending writes of a node, and all later ones.
    fn fail_disk(&mut self, id: u64) -> Step {
        if let Some(node) = self.group.nodes.get_mut(&id)
            && let Some(running) = &node.running
        {
            node.disk_failed = true;
            running.replica.peer().core.store().fail();
        }
        if self.is_paused(id) {
            Ok(())
        } else {
            self.run_turns(id)
        }
    }

    /// Hampers all nodes on the host of node `id`.
    fn hamper_host(&mut self, id: u64, fault: Fault, until: Time) -> Step {
        let tick = TICK * self.rng.u64(CLOCK_PERCENT_MIN..=CLOCK_PERCENT_MAX) / 100;
        self.on_host(host_of(id), |world, id| {
            world.hamper(id, fault, until, tick);
            Ok(())
        })
    }

    /// Slows a node down, pauses it, or fills its disk. Only [`Fault::ClockRate`] uses `tick`.
    fn hamper(&mut self, id: u64, fault: Fault, until: Time, tick: Time) {
        let Some(node) = self.group.nodes.get_mut(&id) else {
            return;
        };
        match fault {
            Fault::SlowDisk => node.slow_disk_until = until,
            Fault::FullDisk => node.full_disk_until = until,
            Fault::SlowMachine => node.slow_machine_until = until,
            Fault::LongSync => node.long_sync = true,
            Fault::LongApply => node.long_apply = true,
            Fault::Pause => node.paused_until = until.max(node.paused_until),
            _ => node.tick = tick,
        }
    }

    /// Splits the hosts into two sides, and returns whether any link was cut.
    fn cut(&mut self, fault: Fault) -> bool {
        let ids: BTreeSet<u64> = self.group.nodes.keys().copied().map(host_of).collect();
        let side: BTreeSet<u64> = match fault {
            Fault::Isolate => self.leader().map(host_of).into_iter().collect(),
            _ => ids.iter().copied().filter(|_| self.rng.bool()).collect(),
        };
        let one_way = fault == Fault::OneWayCut || (fault == Fault::Isolate && self.rng.bool());

        let mut has_cut = false;
        for &from in &ids {
            for &to in &ids {
                let from_inside = side.contains(&from);
                let to_inside = side.contains(&to);
                if (from_inside && !to_inside) || (!one_way && !from_inside && to_inside) {
                    self.network.cut(from, to);
                    has_cut = true;
                }
            }
        }
        has_cut
    }

    /// Cuts the link between the leader and a follower, and returns the two in this order.
    pub(super) fn cut_link(&mut self) -> Option<(u64, u64)> {
        let leader = self.leader()?;
        let others = self
            .group
            .nodes
            .values()
            .filter(|node| node.running.is_some());
        let others: Vec<u64> = others
            .map(|node| node.id)
            .filter(|id| *id != leader)
            .collect();
        let follower = self.rng.choice(&others).copied()?;
        self.network.cut(leader, follower);
        self.network.cut(follower, leader);
        Some((leader, follower))
    }

    /// Cuts all links towards a node, and returns whether there were any.
    pub(super) fn deafen(&mut self, id: u64) -> bool {
        let others: Vec<u64> = self
            .group
            .nodes
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        for other in &others {
            self.network.cut(*other, id);
        }
        !others.is_empty()
    }

    fn transfer(&mut self) -> Result<bool, Broken> {
        let to = self.any_running().unwrap_or(0);
        let leader = self.leader().filter(|id| *id != to);
        let Some(id) = leader.filter(|id| !self.is_paused(*id)) else {
            return Ok(false);
        };
        self.enqueue(id, Request::TransferLeader(NodeId(to)), Caller::Fault);
        if self.rng.u32(0..4) != 0 {
            // The old leader does not hear of its successor.
            self.schedule_follow_up(0..3, FollowUp::Deafen(id));
        }
        self.run_turns(id)?;
        Ok(true)
    }

    pub(super) fn request_change(&mut self, leader: u64, changes: Vec<MemberChange>) -> Step {
        self.enqueue(
            leader,
            Request::ChangeMembership(changes, None),
            Caller::Operator,
        );
        self.run_turns(leader)
    }

    /// Returns whether a change has no result yet. It may wait for the voters, and be in no log.
    pub(super) fn has_requested_change(&self) -> bool {
        let running = self
            .group
            .nodes
            .values()
            .filter_map(|node| node.running.as_ref());
        let mut requests = running.flat_map(|running| running.requests.values());
        requests.any(|(caller, _)| matches!(caller, Caller::Operator))
    }

    /// Asks the leader for the change that `fault` names, and returns whether that was possible.
    pub(super) fn change_members(&mut self, fault: Fault) -> Result<bool, Broken> {
        let Some(leader) = self.leader().filter(|id| !self.is_paused(*id)) else {
            return Ok(false);
        };
        let Some(running) = self.group.running(leader) else {
            return Ok(false);
        };
        let conf_state = running.replica.peer().members.conf_state().clone();
        let membership = running.replica.peer().members.membership().clone();

        let numbers = self.group.nodes.keys().copied().map(host_of);
        let new = numbers.max().unwrap_or(0) + 1;
        let members = conf_state.get_voters().len() + conf_state.get_learners().len();
        let leaving = self.rng.choice(conf_state.get_voters()).copied();
        let adds = !matches!(fault, Fault::RemoveNode | Fault::Demote);
        let removes = !matches!(fault, Fault::AddNode | Fault::Rejoin);
        let stored = leaving.and_then(|id| membership.node(id).cloned());

        if removes && self.misses_a_member(&conf_state) {
            // The rest might not be a quorum.
            return Ok(false);
        }
        if (adds && members >= NODES_MAX) || (removes && conf_state.get_voters().len() < 2) {
            return Ok(false);
        }

        let mut changes = Vec::new();
        if adds {
            let store = if fault != Fault::Rejoin {
                self.new_store()?
            } else if let Some(old) = self.unneeded_node() {
                self.destroy(old)?
            } else {
                return Ok(false);
            };
            let node = self.info(new, &store)?;
            // The new node knows the members that the response to a join would list.
            let known = membership.nodes.iter().chain([&node]).cloned();
            self.create(new, store, &Membership::new(CLUSTER_ID, known))?;
            changes.push(MemberChange::Learner(node));
            self.start(new)?;
        }
        if fault == Fault::Demote {
            changes.extend(stored.map(MemberChange::Learner));
        } else if removes && let Some(leaving) = leaving {
            changes.push(MemberChange::Remove(NodeId(leaving)));
        }
        self.request_change(leader, changes)?;

        if let Some(any) = self.any_running()
            && self.rng.bool()
        {
            let id = if adds && self.rng.bool() { new } else { any };
            self.schedule_follow_up(0..150, FollowUp::Corruption(id));
        }
        if let [one, other] = *conf_state.get_voters()
            && !adds
            && leaving == Some(leader)
        {
            // The remaining voter has to elect itself while its disk hangs.
            let successor = if one == leader { other } else { one };
            self.schedule_follow_up(5..60, FollowUp::Hang(successor));
        }
        Ok(true)
    }
}
