//! The progress that a cluster must make within a bounded time, once the faults have ended.

use super::event::Event;
use super::{SECOND, Step, World};
use crate::checks::Broken;
use crate::network::Time;
use crate::node::{Caller, Downtime, TICK};
use crate::store::SimStore;
use raft_rocks_driver::NodeId;
use raft_rocks_driver::core::Request;

/// Election timeouts within which a quorum commits a write.
pub(super) const WRITE_ELECTIONS: u64 = 50;
/// The longest pause, sync or apply that may have begun before the faults ended.
const AFTERMATH: Time = 2 * SECOND;
/// A node that has just started, or a handover to a preferred one, can defeat a transfer.
const TRANSFER_ATTEMPTS: u32 = 3;

impl<S: SimStore> World<S> {
    /// Runs for at most so many election timeouts. Returns whether the condition came true.
    pub(super) fn run_until(
        &mut self,
        elections: u64,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<bool, Broken> {
        let deadline = self.now + elections * self.election_timeout();
        while !is_done(self) && self.now < deadline {
            self.next_event()?;
        }
        Ok(is_done(self))
    }

    fn election_timeout(&self) -> Time {
        self.group.node_options.peer.election_ticks as u64 * TICK
    }

    /// Stops as many voters as all configurations in force allow. The others must commit a write.
    pub(super) fn write_without_a_minority(&mut self) -> Step {
        let away = self.choose_minority();
        if away.is_empty() {
            return Ok(());
        }
        self.take_down(&away)?;
        self.commit_a_write("a quorum commits a write")?;
        self.count("write without a minority");
        self.bring_back(&away)
    }

    /// Stops nodes, and drops the group's packets in transit, for two reasons. A leader would take
    /// a late response for a sign of life. And a packet may hold a change of the members that is in
    /// no log yet, which the choice of these nodes could not consider.
    pub(super) fn take_down(&mut self, away: &[u64]) -> Step {
        self.note(|| format!("nodes {away:?} stay down"));
        self.set_away(away);
        away.iter()
            .try_for_each(|id| self.crash(*id, Downtime::Short))?;
        self.queue.retain(|_, (group, event)| {
            *group != self.group.id || !matches!(event, Event::Deliver { .. })
        });
        Ok(())
    }

    pub(super) fn commit_a_write(&mut self, rule: &'static str) -> Step {
        self.complete_a_write(rule, |world| world.group.checks.last_committed())
    }

    /// Proposes commands until the index that `reached` returns is that of a new entry. A timeout
    /// breaks `rule`.
    pub(super) fn complete_a_write(
        &mut self,
        rule: &'static str,
        reached: impl Fn(&Self) -> u64,
    ) -> Step {
        let deadline = self.now + AFTERMATH + WRITE_ELECTIONS * self.election_timeout();
        let mut proposed = None;
        while proposed.is_none_or(|index| reached(self) < index) {
            if self.now > deadline {
                return Err((rule, self.describe()));
            }
            if let Some(status) = self.leader().and_then(|leader| self.status(leader)) {
                proposed = Some(proposed.unwrap_or(u64::MAX).min(status.last_index + 1));
                proposed = proposed.max(Some(self.group.checks.last_committed() + 1));
                self.burst(status.id.0, 1..2)?;
            }
            self.run_until(1, |_| false)?;
        }
        Ok(())
    }

    pub(super) fn bring_back(&mut self, away: &[u64]) -> Step {
        self.set_away(&[]);
        away.iter().try_for_each(|id| self.start(*id))
    }

    fn set_away(&mut self, away: &[u64]) {
        for node in self.group.nodes.values_mut() {
            node.is_away = away.contains(&node.id);
        }
    }

    /// Returns voters without which the others are a quorum. A configuration is in force as long as
    /// a voter does not know the commit of a later one.
    pub(super) fn choose_minority(&mut self) -> Vec<u64> {
        let Some((_, latest)) = self.latest_configuration() else {
            return Vec::new();
        };
        let mut voters = [latest.get_voters(), latest.get_voters_outgoing()].concat();
        voters.sort_unstable();
        voters.dedup();
        self.rng.shuffle(&mut voters);

        let known = voters.iter().filter_map(|id| self.status(*id));
        let oldest = known.map(|status| status.commit).min().unwrap_or(0);
        let mut in_force: Vec<_> = self
            .group
            .checks
            .configurations_since(oldest)
            .cloned()
            .collect();
        // The leader may promote a lost learner before it notices the loss.
        let is_lost = |id: &u64| self.group.nodes.get(id).is_none_or(|node| node.is_lost);
        let mut promoted = latest.clone();
        promoted
            .voters
            .extend(latest.learners.iter().filter(|id| is_lost(id)));
        in_force.push(promoted);

        let mut away = Vec::new();
        for candidate in &voters {
            away.push(*candidate);
            let stays = |id| voters.contains(&id) && !away.contains(&id) && !is_lost(&id);
            if !in_force
                .iter()
                .all(|conf_state| self.can_commit(conf_state, stays))
            {
                away.pop();
            }
        }
        away
    }

    /// Transfers the leadership of a healthy cluster to any voter.
    pub(super) fn complete_a_transfer(&mut self) -> Step {
        let status = self.leader().and_then(|leader| self.status(leader));
        let mut voters = status.map_or(Vec::new(), |status| status.conf_state.voters);
        voters.retain(|id| Some(*id) != self.leader());
        let Some(to) = self.rng.choice(voters) else {
            return Ok(());
        };

        self.run_until(WRITE_ELECTIONS, |world| {
            let is_busy = |id: &u64| {
                let running = world.group.running(*id);
                world.is_paused(*id) || running.is_some_and(|running| running.is_syncing)
            };
            !world.group.nodes.keys().any(is_busy)
        })?;

        for _ in 0..TRANSFER_ATTEMPTS {
            self.rest()?;
            let leader = self.leader().unwrap_or(0);
            self.enqueue(leader, Request::TransferLeader(NodeId(to)), Caller::Fault);
            self.run_turns(leader)?;
            if self.run_until(2, |world| world.leader() == Some(to))? {
                self.count("transfer completed");
                return Ok(());
            }
        }

        let found = format!("not to {to}\n{}", self.describe());
        Err(("a healthy cluster transfers its leadership", found))
    }
}
