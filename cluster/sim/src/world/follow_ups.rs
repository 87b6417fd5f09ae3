//! Sequences of faults. A breach often needs several faults in order and in time, which independent
//! random faults rarely produce.

use std::ops::Range;

use super::event::{Event, FollowUp};
use super::{Step, World};
use crate::checks::Broken;
use crate::faults::Fault;
use crate::network::{MILLISECOND, Time};
use crate::node::{Downtime, LONG_SYNC};
use crate::store::SimStore;
use raft_rocks_driver::RaftStatus;
use raft_rocks_driver::core::Input;

impl<S: SimStore> World<S> {
    /// Schedules a follow-up after a random delay from this range.
    pub(super) fn schedule_follow_up(&mut self, delay_ms: Range<Time>, follow_up: FollowUp) {
        let delay = delay_ms.start * MILLISECOND..delay_ms.end * MILLISECOND;
        let at = self.now + self.rng.u64(delay);
        self.schedule(at, Event::FollowUp(follow_up));
    }

    pub(super) fn follow_up(&mut self, follow_up: FollowUp) -> Step {
        if self.calm {
            return Ok(());
        }

        self.note(|| format!("then: {follow_up:?}"));
        match follow_up {
            FollowUp::Snapshot => {
                if let Some(leader) = self.leader().filter(|id| !self.is_paused(*id)) {
                    self.request_snapshot(leader)?;
                }
                self.schedule_follow_up(45..200, FollowUp::Heal);
            }
            FollowUp::Heal => self.network.reconnect(),
            FollowUp::Rejoin => self.cause(Fault::Rejoin)?,
            FollowUp::Corruption(id) => {
                if self.faults.contains(&Fault::Corruption) && self.corrupt(id)? {
                    self.count("corruption during a change");
                }
            }
            FollowUp::CrashAll => self.cause(Fault::CrashAll)?,
            FollowUp::Deafen(id) => {
                if self.deafen(id) {
                    self.count("deaf leader");
                }
            }
            FollowUp::LoseLeader => {
                if let Some((leader, follower)) = self.cut_link() {
                    self.schedule_follow_up(120..250, FollowUp::Succeed { leader, follower });
                }
            }
            FollowUp::Succeed { leader, follower } if self.leader() == Some(leader) => {
                self.succeed(leader, follower)?;
            }
            FollowUp::Succeed { .. } => {}
            FollowUp::Campaign(id) => {
                self.campaign(id)?;
            }
            FollowUp::Hang(id) => {
                if let Some(node) = self.group.nodes.get_mut(&id) {
                    node.long_sync = true;
                }
                self.schedule_follow_up(5..50, FollowUp::Silence(id));
            }
            FollowUp::Silence(id) => {
                self.deafen(id);
            }
        }
        Ok(())
    }

    /// Isolates the leader and restarts the nodes that heard it last: their promises must still
    /// hold.
    fn succeed(&mut self, leader: u64, follower: u64) -> Step {
        self.count("leader lost in restarts");
        let others: Vec<u64> = self
            .group
            .nodes
            .keys()
            .copied()
            .filter(|id| *id != leader)
            .collect();
        let other = self.rng.choice(&others).copied().unwrap_or(follower);
        let candidate = if self.rng.u32(0..3) == 0 {
            other
        } else {
            follower
        };

        for id in others {
            self.network.cut(leader, id);
            let restarts_in_four = if id == follower { 1 } else { 3 };
            if self.rng.u32(0..4) < restarts_in_four {
                self.crash_host(id, Downtime::Short)?;
            }
        }
        self.schedule_follow_up(2..12, FollowUp::Campaign(candidate));
        Ok(())
    }

    /// Lets the disk of a sole voter hang from its election to the next crash, in a quarter of its
    /// starts: it leads at once, but may forget the term.
    pub(super) fn hang_sole_voter(&mut self, id: u64) {
        let is_sole_voter = |status: RaftStatus| status.conf_state.get_voters() == [id];
        if self.calm || !self.status(id).is_some_and(is_sole_voter) || self.rng.u32(0..4) != 0 {
            return;
        }

        let start = self.start_of(id);
        if let Some(node) = self.group.nodes.get_mut(&id) {
            node.long_sync = true;
        }
        self.count("hanging disk of a sole voter");
        let at = self.now
            + self
                .rng
                .u64(150 * MILLISECOND..LONG_SYNC + 150 * MILLISECOND);
        self.schedule(at, Event::Crash { node: id, start });
    }

    /// Asks a node to campaign, unless it is paused.
    pub(super) fn campaign(&mut self, id: u64) -> Result<bool, Broken> {
        if self.is_paused(id) {
            return Ok(false);
        }
        self.input(id, Input::Campaign)?;
        Ok(true)
    }
}
