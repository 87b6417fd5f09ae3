//! A phase in which a fast leader gets far more commands than its followers can apply.
//!
//! As many voters as the group can spare take no entries, and the machines of the others are slow.
//! Their backlogs have to stay short. Then the leader is killed, and the survivors have to go on.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode};
use raft_rocks_node::Envelope;

use super::{ELECTION_TICKS, RECOVERY_TICKS, Run};
use crate::harness::TICK;
use crate::harness::obstacle::{OBSTACLES, Obstacle};

const LOAD_TICKS: usize = 6 * ELECTION_TICKS;
/// A slow machine applies about a fifth of these.
const COMMANDS_PER_TICK: usize = 30;
/// The leader notices a follower without progress within an election timeout, and its reports take
/// a further tick or two.
const BACKLOG_MAX: u64 = ((ELECTION_TICKS + 2) * COMMANDS_PER_TICK) as u64;
const COMMAND_AFTER_KILL: &[u8] = b"survivor";

impl Run {
    /// Runs the phase, with the obstacle and the number of voters that `variant` selects. Returns
    /// the ticks of the final recovery.
    pub(super) fn overload(&mut self, variant: u64) -> usize {
        let obstacle = OBSTACLES[variant as usize % OBSTACLES.len()];

        // With one entry for each round trip, the links would be slower than any machine.
        let links = std::mem::take(&mut self.cluster.network().links);
        for member in self.cluster.members.values_mut() {
            member.has_wide_limits = true;
            member.close();
        }
        self.recover();
        self.grow_to(if variant.is_multiple_of(2) { 3 } else { 5 });
        self.recover();

        let leader = self.cluster.leader().unwrap();
        let mut slow = self.configuration().voters;
        slow.retain(|id| *id != leader);
        self.rng.shuffle(&mut slow);
        let blocked = slow.split_off(slow.len().div_ceil(2));

        self.obstacles = blocked.into_iter().map(|id| (id, obstacle)).collect();
        for (id, member) in &mut self.cluster.members {
            member.setup.commands_per_call = Some(if slow.contains(id) { 1 } else { u32::MAX });
        }
        self.check_backlogs_under_load(&slow);

        self.obstacles.clear();
        self.check_recovery_after_kill(leader);
        self.cluster.shared.count(match obstacle {
            Obstacle::Stall => "overloads next to stalled followers",
            Obstacle::FullDisk => "overloads next to full followers",
            Obstacle::FullDiskWithGaps => "overloads next to nearly full followers",
        });
        let ticks = self.recover();

        self.cluster.network().links = links;
        for member in self.cluster.members.values_mut() {
            member.has_wide_limits = false;
        }
        ticks
    }

    /// Adds and promotes nodes until the group has at least `count` voters.
    fn grow_to(&mut self, count: usize) {
        for _ in 0..count * RECOVERY_TICKS {
            let members = self.configuration();
            if members.voters.len() >= count {
                return;
            }

            let id = (1..).find(|id| !members.voters.contains(id)).unwrap();
            if !self.cluster.members.contains_key(&id) {
                self.create(id, None);
            }
            let change = if members.learners.contains(&id) {
                AddNode
            } else {
                AddLearnerNode
            };
            if let Some(leader) = self.any_leader() {
                leader.input(|node| node.change_members(&[(change, id)]));
            }
            self.tick();
        }
        panic!("the group does not grow: {:?}", self.configuration());
    }

    fn check_backlogs_under_load(&mut self, slow: &[u64]) {
        let first_commit = self.cluster.shared.history().committed();
        for _ in 0..LOAD_TICKS {
            if let Some(leader) = self.any_leader() {
                leader.input(|node| (0..COMMANDS_PER_TICK).for_each(|_| node.propose(vec![b'a'])));
            }
            self.tick();

            for id in slow {
                let node = self.cluster.members[id].running.as_ref().unwrap();
                let status = node.status().unwrap();
                let backlog = status.last_index - status.applied_index;
                assert!(backlog <= BACKLOG_MAX, "backlog of {backlog}: {status:?}");
            }
        }

        let commits = self.cluster.shared.history().committed() - first_commit;
        assert!(commits >= LOAD_TICKS as u64, "only {commits} commits");
    }

    /// A successor has three election timeouts. The first commit can take longer, because it may
    /// need a snapshot and its back-off.
    fn check_recovery_after_kill(&mut self, leader: u64) {
        self.killed = Some(leader);
        self.cluster.member(leader).crash();
        for id in self.ids() {
            self.cluster
                .member(id)
                .input(|node| node.report_dead(leader));
        }

        let first_index = self.cluster.shared.history().committed() + 1;
        let mut has_had_successor = false;
        for ticks in 1..=RECOVERY_TICKS {
            self.tick();
            has_had_successor |= self.any_leader().is_some();
            assert!(
                has_had_successor || ticks < 3 * ELECTION_TICKS,
                "no successor"
            );

            let history = self.cluster.shared.history();
            let mut entries = history.entries.range(first_index..);
            if entries.any(|(_, entry)| entry.data == COMMAND_AFTER_KILL) {
                self.killed = None;
                return;
            }
            drop(history);
            self.propose_anywhere(&[COMMAND_AFTER_KILL.to_vec()]);
        }
        panic!("no write after the kill with {:?}", self.configuration());
    }

    /// Returns a message as its receiver gets it, if it does.
    pub(super) fn pass_obstacles(&self, mut envelope: Envelope) -> Option<Envelope> {
        let tick = self.cluster.network().now.div_duration_f64(TICK) as u64;
        if let Some(obstacle) = self.obstacles.get(&envelope.sender()) {
            envelope = obstacle.report_in(envelope, tick);
        }

        match self.obstacles.get(&envelope.to()) {
            Some(obstacle) if obstacle.drops(&envelope, tick) => None,
            _ => Some(envelope),
        }
    }
}
