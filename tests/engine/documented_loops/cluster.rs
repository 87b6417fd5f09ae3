//! Three nodes that take turns in one thread, with a check of their states after each step.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use raft::eraftpb::{ConfChange, ConfChangeType, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
use raft_rocks::RaftMachineStorage;
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use super::kill;
use super::loops::{Loop, create};

const IDS: [u64; 3] = [1, 2, 3];
const RANDOM_KILLS: usize = 25;
const ROUNDS_MAX: usize = 5_000;

/// Lets a node join that restores its snapshot while it runs, without a kill.
pub fn run_join<L: Loop>() {
    let mut cluster = Cluster::<L>::bootstrap();
    cluster.write(5);

    cluster.add_third_voter();
    cluster.write(1);
    cluster.assert_nothing_is_lost();
}

/// Takes a loop through a join, a compaction that passes a follower, and kills at random writes.
pub fn run_with_kills<L: Loop>() {
    let mut cluster = Cluster::<L>::bootstrap();
    cluster.write(5);

    // Node 3 joins, which needs a snapshot, and is killed before it has restored that.
    cluster.add_third_voter();
    cluster.kill_at_snapshot(3);
    cluster.write(5);

    // Node 1 restores a snapshot over its older state, and node 2 is killed before it can.
    if L::COMPACTS {
        cluster.fall_behind(1);
        cluster.write(5);
        cluster.fall_behind(2);
        cluster.kill_at_snapshot(2);
        cluster.write(5);
    }

    for _ in 0..RANDOM_KILLS {
        cluster.kill_at_random();
    }

    cluster.write(1);
    cluster.assert_nothing_is_lost();
}

struct Cluster<L> {
    nodes: BTreeMap<u64, L>,
    /// The messages to each node, with their groups.
    inboxes: BTreeMap<u64, Vec<(u64, Message)>>,
    /// The first state that any node has had, by group and applied index.
    states: BTreeMap<(u64, u64), BTreeSet<String>>,
    /// The number of proposed commands. Each command is unique, so a repeated one shows.
    proposed: u64,
    random: Rng,
    dirs: BTreeMap<u64, TempDir>,
}

impl<L: Loop> Cluster<L> {
    /// Starts the voters 1 and 2, and creates an empty store for node 3.
    fn bootstrap() -> Self {
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            states: BTreeMap::new(),
            proposed: 0,
            random: Rng::with_seed(seed()),
            dirs: IDS.map(|id| (id, scratch().unwrap())).into(),
        };
        for (id, voters) in [(1, &[1, 2][..]), (2, &[1, 2]), (3, &[])] {
            create::<L>(cluster.dirs[&id].path(), voters);
        }
        cluster.start(1);
        cluster.start(2);
        cluster
    }

    fn start(&mut self, id: u64) {
        self.nodes.insert(id, L::start(id, self.dirs[&id].path()));
        self.check_state(id);
    }

    fn raw(&mut self, id: u64, group: u64) -> &mut RawNode<RaftMachineStorage> {
        self.nodes.get_mut(&id).unwrap().raw(group)
    }

    fn leader(&mut self, group: u64) -> Option<&mut RawNode<RaftMachineStorage>> {
        let raws = self.nodes.values_mut().map(|node| node.raw(group));
        let leaders = raws.filter(|raw| raw.raft.state == StateRole::Leader);
        leaders.max_by_key(|raw| raw.raft.term)
    }

    /// Checks that a node has no command twice, and the same ones as any node at this index.
    fn check_state(&mut self, id: u64) {
        for &group in L::GROUPS {
            let index = self.raw(id, group).raft.raft_log.applied;
            let commands = self.nodes[&id].commands(group);
            let state = BTreeSet::from_iter(commands.clone());
            let place = format!("node {id}, group {group}, index {index}");

            assert_eq!(state.len(), commands.len(), "{place} repeats: {commands:?}");
            let expected = self.states.entry((group, index)).or_insert(state.clone());
            assert_eq!(&state, expected, "{place} differs");
        }
    }

    /// Passes its messages to a node, or drops them if it is down.
    fn deliver(&mut self, id: u64) {
        for (group, message) in self.inboxes.remove(&id).unwrap_or_default() {
            // A loop without `CatchUps` leaves this report to its transport.
            let is_reported = !L::COMPACTS && is_snapshot(&message);
            if is_reported && let Some(sender) = self.nodes.get_mut(&message.from) {
                let sender = sender.raw(group);
                sender.report_snapshot(id, SnapshotStatus::Finish);
            }

            if let Some(node) = self.nodes.get_mut(&id) {
                // raft-rs refuses the responses of a node that it does not know yet.
                let _ = node.raw(group).step(message);
            }
        }
    }

    fn step(&mut self, id: u64) {
        self.deliver(id);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };

        let mut send = |group, message: Message| {
            let inbox = self.inboxes.entry(message.to).or_default();
            inbox.push((group, message));
        };
        node.step(&mut send).unwrap();
        self.check_state(id);
    }

    /// Steps a node, and kills it if it makes this many writes. Returns the writes that are left.
    fn step_or_kill(&mut self, id: u64, writes: u32) -> u32 {
        // Writes that earlier steps have submitted must not count.
        for node in self.nodes.values_mut() {
            node.raw(0).store().sync().unwrap();
        }

        self.deliver(id);
        let node = self.nodes.get_mut(&id).unwrap();
        let store = node.raw(0).store().store().clone();
        let mut send = |group, message: Message| {
            if !kill::has_happened() {
                let inbox = self.inboxes.entry(message.to).or_default();
                inbox.push((group, message));
            }
        };
        let (outcome, writes_left) = kill::after_writes(&store, writes, || node.step(&mut send));

        if writes_left == 0 {
            self.nodes.remove(&id);
        } else {
            outcome.unwrap();
            self.check_state(id);
        }
        writes_left
    }

    /// Steps one node after the other, until `condition` holds.
    #[track_caller]
    fn run_until(&mut self, mut condition: impl FnMut(&mut Self) -> bool) {
        for id in IDS.repeat(ROUNDS_MAX) {
            if condition(self) {
                return;
            }
            self.step(id);
        }
        panic!("the cluster makes no progress");
    }

    /// Proposes a new command if the group has a leader, and returns that command.
    fn propose(&mut self, group: u64) -> Option<String> {
        self.proposed += 1;
        let command = format!("{} ", self.proposed);
        let leader = self.leader(group)?;
        leader.propose(vec![], command.clone().into()).ok()?;
        Some(command)
    }

    /// Writes `count` commands to each group, and waits until all running nodes have them.
    fn write(&mut self, count: usize) {
        for group in L::GROUPS.repeat(count) {
            let mut pending: Option<(u64, String)> = None;
            self.run_until(|cluster| {
                let Some((term, command)) = &pending else {
                    let command = cluster.propose(group);
                    let term = cluster.leader(group).map(|leader| leader.raft.term);
                    pending = term.zip(command);
                    return false;
                };

                let mut nodes = cluster.nodes.values();
                let is_applied = nodes.all(|node| node.commands(group).contains(command));
                // A new leader may have dropped the command.
                if cluster.leader(group).map(|leader| leader.raft.term) != Some(*term) {
                    pending = None;
                }
                is_applied
            });
        }
    }

    /// Adds node 3 to each group while it is down, and then starts it.
    fn add_third_voter(&mut self) {
        let mut change = ConfChange::default();
        change.set_change_type(ConfChangeType::AddNode);
        change.node_id = 3;

        for &group in L::GROUPS {
            let leader = self.leader(group).unwrap();
            leader.propose_conf_change(vec![], change.clone()).unwrap();
            self.run_until(|cluster| cluster.knows_third_voter(group));
        }
        self.start(3);
    }

    fn knows_third_voter(&mut self, group: u64) -> bool {
        let mut nodes = self.nodes.values_mut();
        nodes.all(|node| node.raw(group).raft.prs().conf().voters().contains(3))
    }

    /// Stops a node until the others have compacted the entries that it needs next.
    fn fall_behind(&mut self, id: u64) {
        let last_index = |&group| self.raw(id, group).raft.raft_log.last_index();
        let last_index = L::GROUPS.iter().map(last_index).max().unwrap();
        self.nodes.remove(&id);

        // The others may have kept entries for this node, which they do for a limited time.
        for _ in 0..ROUNDS_MAX {
            self.write(1);
            let mut first_indexes = Vec::new();
            for node in self.nodes.values_mut() {
                let first_index = |&group| node.raw(group).raft.raft_log.first_index();
                first_indexes.extend(L::GROUPS.iter().map(first_index));
            }
            if first_indexes.iter().all(|&first| first > last_index + 1) {
                return self.start(id);
            }
        }
        panic!("the logs are not compacted");
    }

    /// Kills a node between the write of its next snapshot and the restore, and starts it again.
    fn kill_at_snapshot(&mut self, id: u64) {
        let mut received = None;
        self.run_until(|cluster| {
            let mut inbox = cluster.inboxes.get(&id).into_iter().flatten();
            received = inbox.find(|(_, message)| is_snapshot(message)).cloned();
            received.is_some()
        });

        assert_eq!(self.step_or_kill(id, 1), 0);
        self.start(id);

        let (group, message) = received.unwrap();
        let stored = self.raw(id, group).store().open_snapshot().unwrap();
        let sent_index = message.get_snapshot().get_metadata().index;
        assert_eq!(stored.unwrap().index(), sent_index);
    }

    /// Kills a random node at a random write under load, and starts it after a random time.
    fn kill_at_random(&mut self) {
        self.write(1);

        let victim = self.random.u64(1..=3);
        let mut writes_left = self.random.u32(1..=20);
        let mut steps = IDS.into_iter().cycle().take(ROUNDS_MAX);
        while writes_left > 0 {
            let id = steps.next().expect("the node makes no writes");
            self.propose_at_random();
            if id == victim {
                writes_left = self.step_or_kill(id, writes_left);
            } else {
                self.step(id);
            }
        }

        for id in steps.take(self.random.usize(0..30)) {
            self.propose_at_random();
            self.step(id);
        }
        self.start(victim);
    }

    fn propose_at_random(&mut self) {
        for &group in L::GROUPS {
            if self.random.bool() {
                self.propose(group);
            }
        }
    }

    /// Checks that each node has the last members, and each command that any node has ever had.
    fn assert_nothing_is_lost(&mut self) {
        for &group in L::GROUPS {
            assert!(self.knows_third_voter(group));

            let states = self.states.range((group, 0)..(group + 1, 0));
            let applied = BTreeSet::from_iter(states.flat_map(|(_, state)| state.clone()));
            for (id, node) in &self.nodes {
                let state = BTreeSet::from_iter(node.commands(group));
                assert_eq!(state, applied, "node {id}, group {group}");
            }
        }
    }
}

fn is_snapshot(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgSnapshot
}
