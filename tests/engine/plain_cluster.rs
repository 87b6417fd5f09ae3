//! Random clusters of `DurableNode`s on real stores. A quarter of the nodes begin as the plain
//! `RawNode` of `examples/embed_async.rs`.
//!
//! Nodes join, leave, are cut off, fill their disks, and stop between any two calls. [`History`]
//! checks each event. After the faults, the group has to commit a command and apply it on all members.
//!
//! `RAFT_ROCKS_CLUSTER_SEEDS` is the number of runs, and `RAFT_ROCKS_SEED` the seed of the first.

mod history;
mod member;
mod probe;
mod running;

#[path = "../../examples/embed_async.rs"]
mod embed_async;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use fastrand::Rng;
use raft::StateRole;
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{ConfState, MessageType};
use raft_rocks::StoreOptions;
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::small_files;

use crate::counters::FAMILY;
use history::{History, is_change};
use member::{ELECTION_TICKS, Member, Shared};

const FAULT_TICKS: usize = 150;
const RECOVERY_TICKS: usize = 50 * ELECTION_TICKS;
/// The seeds that find the planted bugs of docs/internals/testing.md, and one with the default sizes.
const SHORT_ROUND: [u64; 10] = [1, 4, 5, 6, 9, 10, 14, 35, 39, 49];
const NODES_MAX: u64 = 6;
const LAST_COMMAND: &[u8] = b"last";

struct Cluster {
    rng: Rng,
    shared: Rc<Shared>,
    /// All nodes that were ever created. Removed ones keep running.
    members: BTreeMap<u64, Member>,
    /// The nodes on one side of a partition.
    cut_off: BTreeSet<u64>,
    has_faults: bool,
    /// The name of a counter, which in some runs makes snapshots so large that they need a file.
    long_name: Vec<u8>,
}

impl Cluster {
    fn bootstrap(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let initial_members = Vec::from_iter(1..=rng.choice([1, 2, 3, 3, 3]).unwrap());
        // The default sizes make each open several times slower.
        let options = match seed % 50 {
            49 => StoreOptions::default(),
            _ => small_files(),
        };
        let shared = Shared {
            options: options.with_column_families([FAMILY]),
            kept_entries: rng.choice([0, 2, 8, 10_000]).unwrap(),
            history: Rc::new(RefCell::new(History::new(&initial_members))),
            network: RefCell::default(),
            events: RefCell::default(),
        };
        let mut cluster = Cluster {
            long_name: vec![b'x'; if rng.u8(..8) == 0 { 70_000 } else { 1 }],
            rng,
            shared: Rc::new(shared),
            members: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            has_faults: true,
        };
        for id in &initial_members {
            cluster.create(*id, Some(&initial_members));
        }
        cluster
    }

    fn create(&mut self, id: u64, initial_members: Option<&[u64]>) {
        let member = Member::create(
            id,
            initial_members,
            Rc::clone(&self.shared),
            self.rng.fork(),
        );
        self.members.insert(id, member);
    }

    /// Returns true in one of `odds` calls while there are faults.
    fn fault(&mut self, odds: u32) -> bool {
        self.has_faults && self.rng.u32(..odds) == 0
    }

    fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    fn any_member(&mut self) -> &mut Member {
        self.rng.choice(self.members.values_mut()).unwrap()
    }

    /// Returns a node that takes itself for the leader.
    fn any_leader(&mut self) -> Option<&mut Member> {
        let leads = |member: &&mut Member| {
            member
                .running
                .as_ref()
                .is_some_and(|node| node.raw().raft.state == StateRole::Leader)
        };
        self.rng
            .choice(Vec::from_iter(self.members.values_mut().filter(leads)))
    }

    fn configuration(&self) -> ConfState {
        self.shared.history.borrow().members_at(u64::MAX).clone()
    }

    fn propose(&mut self, command: Vec<u8>) {
        if let Some(leader) = self.any_leader() {
            leader.input(|node| node.propose(command));
        }
    }

    /// Adds, promotes, demotes or removes one node, or two in a joint configuration.
    fn change_members(&mut self) {
        let mut changes = Vec::new();
        for _ in 0..self.rng.choice([1, 1, 2]).unwrap() {
            let id = self
                .rng
                .u64(1..=NODES_MAX.min(self.members.len() as u64 + 1));
            let members = self.configuration();
            let is_member = members.voters.contains(&id) || members.learners.contains(&id);
            let add = if is_member { AddNode } else { AddLearnerNode };
            let actions = [add, add, AddNode, AddLearnerNode, RemoveNode];
            changes.push((self.rng.choice(actions).unwrap(), id));
            if !self.members.contains_key(&id) {
                self.create(id, None);
            }
        }
        if let Some(leader) = self.any_leader() {
            leader.input(|node| node.change_members(&changes));
        }
    }

    fn disturb(&mut self) {
        let committed = self.shared.history.borrow().committed();
        self.any_member().input(|node| node.read(committed));
        match self.rng.u32(..200) {
            0..70 => {
                let name = self.rng.u8(b'a'..b'd');
                self.propose(vec![name]);
            }
            70..74 => self.propose(self.long_name.clone()),
            74..104 => self.change_members(),
            104..124 => self.any_member().stops_after = Some(self.rng.u32(..30)),
            124..128 => {
                let ids = self.ids().into_iter();
                self.cut_off = ids.filter(|_| self.rng.u8(..3) == 0).collect();
                self.shared.count("partitions");
            }
            128..144 => self.cut_off.clear(),
            144..146 => self.any_member().fill_disk(),
            146 => self.any_member().crash(),
            147..151 => {
                let to = self.rng.u64(1..=NODES_MAX);
                self.any_member()
                    .input(|node| node.raw_mut().transfer_leader(to));
            }
            _ => {}
        }
    }

    /// Passes its messages to a node. Faults lose, delay, repeat and reorder them.
    fn deliver(&mut self, id: u64) {
        let network = self.shared.network.take().into_iter();
        let (due, mut later): (Vec<_>, Vec<_>) =
            network.partition(|m| m.to == id && !self.fault(8));
        let mut received = Vec::new();
        for message in due {
            if self.fault(30) {
                later.push(message.clone());
            }
            if self.cut_off.contains(&id) == self.cut_off.contains(&message.from) && !self.fault(30)
            {
                received.push(message);
            }
        }
        self.shared.network.replace(later);
        let has_snapshot = received
            .iter()
            .any(|m| m.get_msg_type() == MessageType::MsgSnapshot);
        // Most stops would otherwise hit a heartbeat.
        let stops = (has_snapshot && self.fault(5))
            || (received
                .iter()
                .any(|m| m.get_msg_type() == MessageType::MsgAppend)
                && self.fault(30));
        let writes = if self.fault(3) {
            self.rng.usize(..2)
        } else {
            usize::MAX
        };
        let member = self.members.get_mut(&id).unwrap();
        if has_snapshot {
            self.shared.count("snapshots");
        }
        if stops {
            member.stops_after = Some(self.rng.u32(..10));
        }
        if !received.is_empty() {
            member.input(|node| received.into_iter().for_each(|m| node.step(m)));
        }
        member.handle_readies(writes);
    }

    fn tick(&mut self) {
        for member in self.members.values_mut() {
            if self.rng.bool() {
                member.start();
            }
            member.tick();
        }
        let mut turns = self.ids().repeat(2);
        self.rng.shuffle(&mut turns);
        turns.into_iter().for_each(|id| self.deliver(id));
    }

    /// Ends the faults, and waits until every member has applied a new command and ended its requests.
    fn recover(&mut self) {
        (self.has_faults, self.cut_off) = (false, BTreeSet::new());
        self.members.values_mut().for_each(Member::end_faults);
        for _ in 0..RECOVERY_TICKS {
            self.tick();
            let history = self.shared.history.borrow();
            let last = history.entries.values().find(|e| e.data == LAST_COMMAND);
            let last = last.map(|entry| entry.index);
            drop(history);
            let Some(last) = last else {
                self.propose(LAST_COMMAND.to_vec());
                continue;
            };
            let members = self.configuration();
            let has_applied = |id| {
                let node = self.members[id].running.as_ref().unwrap();
                node.raw().raft.raft_log.applied >= last && !node.has_requests()
            };
            if members.voters_outgoing.is_empty()
                && members
                    .voters
                    .iter()
                    .chain(&members.learners)
                    .all(has_applied)
            {
                return;
            }
        }
        for node in self.members.values().flat_map(|member| &member.running) {
            let raft = &node.raw().raft;
            let (members, log) = (raft.prs().conf().to_conf_state(), raft.raft_log.to_string());
            eprintln!(
                "{}: {:?} in term {}, {log}, {members:?}",
                raft.id, raft.state, raft.term
            );
        }
        panic!("no recovery with {:?}", self.configuration());
    }
}

/// Runs one cluster, and returns the numbers of its events.
fn run(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut cluster = Cluster::bootstrap(seed);
    for _ in 0..FAULT_TICKS {
        cluster.disturb();
        cluster.tick();
    }
    cluster.recover();
    for entry in cluster.shared.history.borrow().entries.values() {
        cluster.shared.count(if is_change(entry) {
            "configuration changes"
        } else {
            "other entries"
        });
    }
    cluster.shared.events.take()
}

#[test]
fn nodes_survive_random_faults() {
    let first: u64 = var("RAFT_ROCKS_SEED").unwrap_or(0);
    let seeds: Vec<u64> = match var::<u64>("RAFT_ROCKS_CLUSTER_SEEDS") {
        Some(count) => (0..count)
            .map(|offset| first.wrapping_add(offset))
            .collect(),
        None => SHORT_ROUND.map(|offset| first.wrapping_add(offset)).into(),
    };
    let count = seeds.len();
    let (mut totals, mut failed) = (BTreeMap::<_, u64>::new(), Vec::new());
    for seed in seeds {
        let Ok(events) = std::panic::catch_unwind(|| run(seed)) else {
            eprintln!("to repeat: RAFT_ROCKS_SEED={seed} RAFT_ROCKS_CLUSTER_SEEDS=1");
            failed.push(seed);
            continue;
        };
        for (event, number) in events {
            *totals.entry(event).or_default() += number;
        }
    }
    println!(
        "{count} seeds from {first}, {} violations: {totals:?}",
        failed.len()
    );
    assert!(failed.is_empty(), "seeds {failed:?}");
    assert!(
        count < 30 || totals.len() == 16,
        "a kind of event is missing"
    );
}
