//! Random clusters of `DurableNode`s on real stores.
//!
//! Nodes join, leave, are cut off, fill their disks, and stop between any two calls. [`History`]
//! checks each event. Half of the runs have slow links of any kind, and a third limit the size of
//! messages. Half of the machines freeze their states. After the faults, the group has a bounded
//! time to commit a command and apply it on all members.
//!
//! All members propose commands. Nodes get reports of dead leaders, which are right or wrong.
//! Without a report, they lose their leader after an election timeout of silence.
//!
//! Two of three starts give the node a waker. Its syncs end late, and a power cut loses the writes
//! that wait for them.
//!
//! In each fourth run, the machines have different speeds: each start of a node pauses after its
//! own number of commands. Long bursts then give some of them a backlog, or overload them. These
//! runs also have a phase of [`overload`].
//!
//! One run in six begins with plain `RawNode`s, those of `examples/embed_async.rs`. After a first
//! phase of faults all of them stop, and `DurableNode`s adopt their stores.
//!
//! Many configuration changes of `DurableNode`s have membership data.
//!
//! In each third run, all nodes have the snapshots of a `RowMachine`, and some commands delete a
//! range.
//!
//! Some messages arrive again much later, also after restarts and in later terms. No node may take
//! them for the sign of another history.
//!
//! In every second run, one node then forces a new cluster with a jump of its index, sometimes
//! twice. Further nodes join that cluster under the same faults.
//!
//! [`hosts`] has separate runs for the groups of `Host`s.
//!
//! `RAFT_ROCKS_CLUSTER_SEEDS` is the number of runs, and `RAFT_ROCKS_SEED` the seed of the first.

mod hosts;
mod overload;

use std::collections::BTreeMap;
use std::sync::Mutex;

use fastrand::Rng;
use raft::StateRole;
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{ConfState, MessageType};
use raft_rocks::StoreOptions;
use raft_rocks_node::Envelope;
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::{Effort, brief_and_thorough, for_each_in_parallel};

use crate::harness::counters::{Place, RESET};
use crate::harness::history::{History, is_change};
use crate::harness::link::LINK_KINDS;
use crate::harness::member::{Member, Shared};
use crate::harness::network::{Links, Network};
use crate::harness::obstacle::Obstacle;
use crate::harness::running::Running;
use crate::harness::setup::{KIB, MIB, Setup, with_families};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, TICK};

const ELECTION_TICKS: usize = 6;
/// The length of the phase with faults in each run.
const FAULT_TICKS: usize = 150;
/// The length of the phase with faults in a forced cluster.
const FORCED_FAULT_TICKS: usize = 60;
/// The microseconds since 1970, in the year 2027.
const CLOCK: u64 = 1_800_000_000_000_000;
/// The time that the group gets to recover after the faults. It must exceed the longest pause
/// before a lost snapshot is sent again, which is 16 election timeouts.
const RECOVERY_TICKS: usize = 30 * ELECTION_TICKS;
/// The seeds of `make test`. One of them has rows, one has pauses, and one has plain nodes.
const BRIEF_ROUND: [u64; 4] = [1, 7, 30, 2146];
/// The seeds of `make check`. Three of them have rows, and one has the default sizes.
const THOROUGH_ROUND: [u64; 14] = [1, 2, 4, 7, 11, 17, 26, 30, 36, 39, 49, 2146, 10058, 11705];
const NODES_MAX: u64 = 6;
const LAST_COMMAND: &[u8] = b"last";
/// The entries that one digest covers.
const INTERVAL_LEN: usize = 16;
const COMPARED_INTERVALS: &str = "compared intervals";
/// The number of different names that `Shared::count` gets. A round of 30 or more seeds must
/// produce them all.
const KINDS_OF_EVENTS: usize = 40;

/// A cluster with its faults. Removed nodes keep running.
struct Run {
    cluster: Cluster,
    rng: Rng,
    has_faults: bool,
    /// The ticks until the partition of an isolated leader ends, or 0.
    isolation_ticks: usize,
    /// The length of the longest command. A command is also the name of its counter, so a long one
    /// can make the snapshots so large that the store keeps them in files.
    long_len: usize,
    /// Copies of delivered messages, which can arrive again at any time.
    echoes: Vec<Envelope>,
    /// The followers that take no entries.
    obstacles: BTreeMap<u64, Obstacle>,
    /// A node that is not started again.
    killed: Option<u64>,
}

/// Draws the options for a run whose longest command has `long_len` bytes.
fn random_setup(seed: u64, long_len: usize, rng: &mut Rng) -> Setup {
    let mut setup = Setup::new(Place::Memory);
    if seed.is_multiple_of(3) {
        setup.place = Place::Rows;
    }

    if seed % 4 == 3 {
        setup.commands_per_call = Some(1);
    }
    setup.is_plain = seed % 4 == 2 && setup.place != Place::Rows;

    // Only one seed in 50 has the default sizes, because they make each open several times slower.
    if seed % 50 == 49 {
        setup.options = with_families(StoreOptions::default());
    }
    if rng.u8(..8) == 0 {
        setup.ballast = |_| 96 * KIB;
    }

    // A snapshot with the longest command has about six chunks, and that command just fits.
    let config = &mut setup.config;
    config.raft.max_size_per_msg = ((setup.ballast)(0) + long_len as u64) / 5;
    if setup.place == Place::Rows {
        // These snapshots are compressed.
        config.raft.max_size_per_msg = 64;
    }
    config.envelope_bytes_max = (long_len as u64 + 256).max(16 * KIB);

    config.raft.election_tick = ELECTION_TICKS;
    config.kept_entries = rng.choice([Some(0), Some(2), Some(8), None]).unwrap();
    config.kept_bytes = rng.choice([0, 0, 200, config.kept_bytes]).unwrap();
    setup
}

/// Returns links on which a large message can take most of an election timeout.
fn slow_links(rng: &mut Rng) -> Links {
    Links {
        bytes_per_second: rng.choice([MIB, 4 * MIB]),
        queue_bytes: rng.choice([64 * KIB, 256 * KIB]),
        kind: rng.choice(LINK_KINDS).unwrap(),
        ..Links::default()
    }
}

/// Passes messages to a node, and counts the intervals that it compares. The machines are
/// deterministic, so any difference is a false alarm.
fn step_and_check_digests(node: &mut Running, received: Vec<Envelope>, shared: &Shared) {
    let before = node.status();
    received.into_iter().for_each(|m| node.step(m));

    if let Some((before, after)) = before.zip(node.status()) {
        assert_eq!(after.differences, [], "false alarm on node {}", after.id);
        assert!(after.disputed.is_empty(), "false dispute: {after:?}");
        for _ in before.compared_intervals..after.compared_intervals {
            shared.count(COMPARED_INTERVALS);
        }
    }
}

impl Run {
    fn bootstrap(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let initial_members = Vec::from_iter(1..=rng.choice([1, 2, 3, 3, 3]).unwrap());
        let history = History::new(&initial_members);
        let long_len = rng.choice([100, 100, 5_000, 70_000]).unwrap();
        let cluster = Cluster::empty(random_setup(seed, long_len, &mut rng), Some(history));
        if rng.bool() {
            cluster.network().links = slow_links(&mut rng);
        }
        // A plain node sends whole snapshots, which a limit of the links would drop.
        if rng.u8(..3) == 0 && !cluster.setup.is_plain {
            cluster.network().links.message_bytes_max =
                Some(cluster.setup.config.envelope_bytes_max);
        }

        let mut run = Run {
            cluster,
            rng,
            has_faults: true,
            isolation_ticks: 0,
            long_len,
            echoes: Vec::new(),
            obstacles: BTreeMap::new(),
            killed: None,
        };
        for id in &initial_members {
            run.create(*id, Some(&initial_members));
        }
        run
    }

    fn create(&mut self, id: u64, initial_members: Option<&[u64]>) {
        self.cluster
            .member(id)
            .create(initial_members, self.rng.fork());
    }

    /// Returns true in one of `odds` calls while there are faults.
    fn fault(&mut self, odds: u32) -> bool {
        self.has_faults && self.rng.u32(..odds) == 0
    }

    fn ids(&self) -> Vec<u64> {
        self.cluster.members.keys().copied().collect()
    }

    fn any_member(&mut self) -> &mut Member {
        self.rng.choice(self.cluster.members.values_mut()).unwrap()
    }

    /// Returns a node that takes itself for the leader.
    fn any_leader(&mut self) -> Option<&mut Member> {
        let leads = |member: &&mut Member| {
            member
                .running
                .as_ref()
                .is_some_and(|node| node.raw().raft.state == StateRole::Leader)
        };
        self.rng.choice(Vec::from_iter(
            self.cluster.members.values_mut().filter(leads),
        ))
    }

    fn configuration(&self) -> ConfState {
        self.cluster.shared.history().members_at(u64::MAX).clone()
    }

    fn propose(&mut self, command: Vec<u8>) {
        if let Some(leader) = self.any_leader() {
            leader.input(|node| node.propose(command));
        }
    }

    /// Proposes commands that share a Ready or a forward, on a leader or on any node.
    fn propose_anywhere(&mut self, commands: &[Vec<u8>]) {
        let member = if self.rng.u8(..3) == 0 {
            self.any_leader()
        } else {
            Some(self.any_member())
        };

        if let Some(member) = member {
            member.input(|node| {
                commands
                    .iter()
                    .for_each(|command| node.propose(command.clone()))
            });
        }
    }

    fn propose_burst(&mut self) {
        let lens = [1, self.long_len / 10, 1, 1];
        let mut commands = Vec::from(lens.map(|len| vec![b'a'; len]));
        if self.cluster.setup.commands_per_call.is_some() {
            commands.resize(self.rng.usize(4..60), vec![b'a']);
        }
        self.propose_anywhere(&commands);
    }

    /// Lets each node report its leader as dead with a chance: often if that node has stopped, and
    /// rarely if it runs.
    fn report_leaders(&mut self) {
        for id in self.ids() {
            let Some(node) = &self.cluster.members[&id].running else {
                continue;
            };
            let leader = node.raw().raft.leader_id;
            let Some(member) = self.cluster.members.get(&leader) else {
                continue;
            };

            let (odds, event) = match member.running {
                Some(_) => (60, "wrong reports of dead leaders"),
                None => (2, "right reports of dead leaders"),
            };
            if self.fault(odds) {
                self.cluster
                    .member(id)
                    .input(|node| node.report_dead(leader));
                self.cluster.shared.count(event);
            }
        }
    }

    /// Adds, promotes, demotes or removes one node, or two in a joint configuration.
    fn change_members(&mut self) {
        let mut changes = Vec::new();
        for _ in 0..self.rng.choice([1, 1, 2]).unwrap() {
            // Choose an existing node, or the next new id.
            let id = self
                .rng
                .u64(1..=NODES_MAX.min(self.cluster.members.len() as u64 + 1));
            let members = self.configuration();
            let is_member = members.voters.contains(&id) || members.learners.contains(&id);
            let add = if is_member { AddNode } else { AddLearnerNode };

            // Favor the next step towards becoming a voter, but also try actions that are invalid.
            let actions = [add, add, AddNode, AddLearnerNode, RemoveNode];
            changes.push((self.rng.choice(actions).unwrap(), id));
            if !self.cluster.members.contains_key(&id) {
                self.create(id, None);
            }
        }

        if let Some(leader) = self.any_leader() {
            leader.input(|node| node.change_members(&changes));
        }
    }

    /// Starts a read, and at most one other random request or fault. The width of each range below
    /// is the chance of its action, out of 200.
    fn disturb(&mut self) {
        let committed = self.cluster.shared.history().committed();
        self.any_member().input(|node| node.read(committed));

        if let Some(echo) = self.rng.choice(&self.echoes) {
            self.cluster.network().put_back(echo.clone());
            self.cluster.shared.count("echoes");
        }

        if self.isolation_ticks == 1 {
            self.cluster.cut_off(&[]);
        }
        self.isolation_ticks = self.isolation_ticks.saturating_sub(1);

        self.report_leaders();

        match self.rng.u32(..200) {
            0..70 => self.propose_short(),
            70..74 => self.propose_anywhere(&[vec![b'x'; self.long_len]]),
            74..104 => self.change_members(),
            104..124 => self.any_member().stops_after = Some(self.rng.u32(..30)),
            124..128 => self.partition(),
            128..144 if self.isolation_ticks == 0 => self.cluster.cut_off(&[]),
            144..146 => self.any_member().fill_disk(),
            146 => self.any_member().crash(),
            147..151 => {
                let to = self.rng.u64(1..=NODES_MAX);
                self.any_member().input(|node| node.hand_over_to(to));
            }
            151..153 => {
                let to = self.rng.u64(1..=NODES_MAX);
                self.any_member().input(|node| node.report_unreachable(to));
            }
            153..159 => self.propose_burst(),
            159..175 if self.cluster.setup.place == Place::Rows => self.propose(RESET.into()),
            175..183 if self.isolation_ticks == 0 && self.configuration().voters.len() >= 3 => {
                self.isolate_leader()
            }
            183..189 => self.hand_over_to_voter(),
            189..195 => self.any_member().sync_time = TICK * self.rng.choice([0, 0, 1, 3]).unwrap(),
            195..200 if self.isolation_ticks == 0 => self.isolate_proposer(),
            _ => {}
        }
    }

    fn propose_short(&mut self) {
        let name = self.rng.u8(b'a'..b'd');
        self.propose_anywhere(&[vec![name]]);
    }

    /// Cuts off about a third of the nodes.
    fn partition(&mut self) {
        let ids = self.ids().into_iter();
        self.cluster.network().cut_off = ids.filter(|_| self.rng.u8(..3) == 0).collect();
        self.cluster.shared.count("partitions");
    }

    fn hand_over_to_voter(&mut self) {
        let voters = self.configuration().voters;
        let to = self.rng.choice(voters).unwrap();
        if let Some(leader) = self.any_leader() {
            leader.input(|node| node.hand_over_to(to));
        }
    }

    /// Cuts off a node whose forward has just arrived. It may get that command in a snapshot.
    fn isolate_proposer(&mut self) {
        let id = self.rng.choice(self.ids()).unwrap();
        self.cluster
            .member(id)
            .input(|node| node.propose(vec![b'a']));
        if let Some(leader) = self.cluster.leader() {
            self.cluster.network().now += TICK / 2;
            self.deliver(leader);
        }

        self.isolation_ticks = 2 * ELECTION_TICKS;
        self.cluster.cut_off(&[id]);
    }

    /// Cuts off a leader with a new proposal, which the next leader is likely to replace.
    fn isolate_leader(&mut self) {
        let Some(leader) = self.any_leader() else {
            return;
        };
        let id = leader.running.as_ref().unwrap().raw().raft.id;

        // This is long enough for an election, and shorter than the timeout of the proposal.
        self.isolation_ticks = 5 * ELECTION_TICKS / 2;
        self.cluster.cut_off(&[id]);
        self.cluster
            .member(id)
            .input(|node| node.propose(vec![b'a']));
    }

    /// Passes its messages to a node. Faults lose, delay, repeat and reorder them.
    fn deliver(&mut self, id: u64) {
        let arrived = self.cluster.network().receive(id);
        let mut received = Vec::new();
        for envelope in arrived {
            let Some(envelope) = self.pass_obstacles(envelope) else {
                continue;
            };
            if self.fault(10) {
                self.echoes.push(envelope.clone());
            }

            let is_delayed = self.fault(8);
            if is_delayed || self.fault(30) {
                self.cluster.network().put_back(envelope.clone());
            }
            if !is_delayed && !self.fault(30) {
                received.push(envelope);
            }
        }

        // Aim additional stops at snapshots and appends. A stop at a random time mostly interrupts
        // only a heartbeat.
        let has_snapshot = received.iter().any(Envelope::is_snapshot);
        let has_chunk = received.iter().any(Envelope::is_chunk);
        let has_append = received
            .iter()
            .any(|m| m.kind() == Some(MessageType::MsgAppend));
        let stops = (has_snapshot && self.fault(5)) || (has_append && self.fault(30));

        // Simulate a slow disk: a node sometimes learns of at most one completed write or sync.
        let writes = if self.fault(3) {
            self.rng.usize(..2)
        } else {
            usize::MAX
        };

        let member = self.cluster.members.get_mut(&id).unwrap();
        if has_chunk {
            self.cluster.shared.count("chunks");
        } else if has_snapshot {
            self.cluster.shared.count("snapshots");
        }
        if stops {
            member.stops_after = Some(self.rng.u32(..10));
        }

        let before = member.configuration();
        if !received.is_empty() {
            member.input(|node| step_and_check_digests(node, received, &self.cluster.shared));
        }
        member.handle_readies(writes);

        // Sometimes crash right after a configuration change, to check that its commit is durable.
        // A later crash could not show this, because any later sync also covers the commit.
        let has_changed = member.running.is_some() && member.configuration() != before;
        if has_changed && self.fault(16) {
            self.cluster.member(id).crash();
        }
    }

    /// Runs one tick. Each stopped node starts with a chance of one half, and each node gets its
    /// messages twice, in a random order of the nodes.
    fn tick(&mut self) {
        for (id, member) in &mut self.cluster.members {
            if self.rng.bool() && self.killed != Some(*id) {
                member.start();
            }
            member.tick();
        }

        let mut turns = self.ids().repeat(2);
        self.rng.shuffle(&mut turns);
        for id in &turns {
            self.cluster.network().now += TICK / turns.len() as u32;
            self.deliver(*id);
        }
    }

    fn run_faults(&mut self, ticks: usize) {
        self.has_faults = true;
        for _ in 0..ticks {
            self.disturb();
            self.tick();
        }
    }

    fn drop_all_messages(&mut self) {
        let links = self.cluster.network().links;
        *self.cluster.network() = Network::default();
        self.cluster.network().links = links;
        self.echoes.clear();
    }

    /// Stops all plain nodes. The next start of each is that of a `DurableNode`.
    fn end_plain_nodes(&mut self) {
        self.cluster.setup.is_plain = false;
        for member in self.cluster.members.values_mut() {
            member.crash();
            member.setup.is_plain = false;
        }
        self.drop_all_messages();
    }

    /// Lets a random node with a state force a new cluster, and deletes all other nodes.
    fn force_new_cluster(&mut self, name: &str, min_index: u64) {
        let mut ids = self.ids();
        self.rng.shuffle(&mut ids);
        let mut survivor = None;
        for id in ids {
            self.cluster.member(id).crash();
            self.cluster.stop(id);
            let has_state = !self.cluster.storage(id).conf_state().voters.is_empty();
            if survivor.is_none() && has_state {
                survivor = Some(id);
            } else {
                self.cluster.lose_store(id);
                self.cluster.members.remove(&id).unwrap().lose_data();
            }
        }

        // The nodes would refuse the messages of the former cluster.
        self.drop_all_messages();

        self.cluster.setup.config.cluster = name.to_owned();
        let member = self.cluster.member(survivor.unwrap());
        member.force_new_cluster(name, min_index);
        let event = match member.setup.place {
            Place::Memory => "jumps in memory",
            Place::Store | Place::Rows => "jumps in the store",
            Place::File | Place::UnsyncedFile => "jumps with external data",
        };
        self.cluster.shared.count(event);
    }

    /// Checks that no message was too large, and that few were repeated. A single unlucky message
    /// can dominate a short run, so the bound allows for a few more copies of the largest state.
    fn check_traffic(&self) {
        for traffic in self.cluster.network().traffic.values() {
            assert_eq!(traffic.oversized, 0);
        }

        let payload = self.cluster.shared.payload.borrow();
        let state_bytes = (self.cluster.setup.ballast)(0) + self.long_len as u64;
        let bytes_max = 2 * payload.distinct_bytes + 4 * state_bytes;
        assert!(
            payload.sent_bytes <= bytes_max,
            "{} bytes were sent for {}",
            payload.sent_bytes,
            payload.distinct_bytes
        );
    }

    /// Completes the interval of digests that the faults have interrupted, and a further one. Under
    /// faults, two nodes rarely both apply a whole interval without a restart or a restore.
    fn complete_intervals(&mut self) {
        if let Some(leader) = self.any_leader() {
            leader.input(|node| (0..2 * INTERVAL_LEN).for_each(|_| node.propose(vec![b'a'])));
        }
        (0..2 * ELECTION_TICKS).for_each(|_| self.tick());
    }

    /// Ends the faults, and waits until every member has applied a new command and ended its
    /// requests. The links stay slow. Returns the number of ticks.
    fn recover(&mut self) -> usize {
        self.has_faults = false;
        self.cluster.cut_off(&[]);
        self.cluster
            .members
            .values_mut()
            .for_each(Member::end_faults);

        let first_index = self.cluster.shared.history().committed() + 1;
        for ticks in 1..=RECOVERY_TICKS {
            self.tick();
            let history = self.cluster.shared.history();
            let mut entries = history.entries.range(first_index..);
            let last = entries.find(|(_, entry)| entry.data == LAST_COMMAND);
            let last = last.map(|(index, _)| *index);
            drop(history);
            let Some(last) = last else {
                self.propose(LAST_COMMAND.to_vec());
                continue;
            };

            let members = self.configuration();
            let has_applied = |id| {
                let node = self.cluster.members[id].running.as_ref().unwrap();
                node.raw().raft.raft_log.applied >= last && !node.has_requests()
            };
            if members.voters_outgoing.is_empty()
                && members
                    .voters
                    .iter()
                    .chain(&members.learners)
                    .all(has_applied)
            {
                return ticks;
            }
        }

        // The group has not recovered in time. Print the state of each node for the diagnosis.
        for node in self
            .cluster
            .members
            .values()
            .flat_map(|member| &member.running)
        {
            let raft = &node.raw().raft;
            let members = raft.prs().conf().to_conf_state();
            let log = raft.raft_log.to_string();
            eprintln!(
                "{}: {:?} in term {}, {log}, {members:?}",
                raft.id, raft.state, raft.term
            );
        }
        panic!("no recovery with {:?}", self.configuration());
    }
}

/// Runs one cluster.
fn run(seed: u64) -> Report {
    let mut run = Run::bootstrap(seed);
    if run.cluster.setup.is_plain {
        run.run_faults(FAULT_TICKS);
        run.end_plain_nodes();
    }

    run.run_faults(FAULT_TICKS);
    let mut ticks = run.recover();
    run.check_traffic();
    run.complete_intervals();
    if run.cluster.setup.commands_per_call.is_some() {
        ticks = ticks.max(run.overload(seed / 4));
    }

    let shared = &run.cluster.shared;
    for entry in shared.history().entries.values() {
        shared.count(if is_change(entry) {
            "configuration changes"
        } else {
            "other entries"
        });
    }

    if run.rng.bool() {
        // Further faults leave uncommitted entries in the survivor's log.
        for jump in 1..=run.rng.u64(1..=2) {
            let ticks = run.rng.usize(..20);
            run.run_faults(ticks);
            run.force_new_cluster(&format!("forced {jump}"), jump * CLOCK);
        }
        run.run_faults(FORCED_FAULT_TICKS);
        ticks = ticks.max(run.recover());

        let members = run.configuration();
        for _ in 1..members.voters.len() + members.learners.len() {
            run.cluster.shared.count("joins after a jump");
        }
    }
    (run.cluster.shared.events.take(), ticks)
}

/// The results of many runs.
#[derive(Default)]
struct Totals {
    events: BTreeMap<&'static str, u64>,
    failed_seeds: Vec<u64>,
    longest_recovery_ticks: usize,
}

/// The numbers of a run's events, and the ticks of its recovery.
type Report = (BTreeMap<&'static str, u64>, usize);

/// Runs one cluster for each seed, on all processors.
fn run_all(seeds: &[u64], run: fn(u64) -> Report) -> Totals {
    let totals = Mutex::new(Totals::default());
    for_each_in_parallel(seeds, |&seed| {
        let result = std::panic::catch_unwind(|| run(seed));

        let mut totals = totals.lock().unwrap();
        let Ok((events, ticks)) = result else {
            eprintln!("to repeat: RAFT_ROCKS_SEED={seed} RAFT_ROCKS_CLUSTER_SEEDS=1");
            totals.failed_seeds.push(seed);
            return;
        };

        totals.longest_recovery_ticks = totals.longest_recovery_ticks.max(ticks);
        for (event, number) in events {
            *totals.events.entry(event).or_default() += number;
        }
    });
    totals.into_inner().unwrap()
}

/// Returns the seeds that the environment asks for. By default, these are the seeds of `round`.
fn seeds(round: &[u64]) -> Vec<u64> {
    let first: u64 = var("RAFT_ROCKS_SEED").unwrap_or(0);
    let offsets = match var::<u64>("RAFT_ROCKS_CLUSTER_SEEDS") {
        Some(count) => Vec::from_iter(0..count),
        None => round.to_vec(),
    };
    Vec::from_iter(offsets.iter().map(|offset| first.wrapping_add(*offset)))
}

/// Runs all seeds, none of which may fail, and returns the numbers of their events. From 30 seeds on,
/// these must have `kinds_of_events` different names.
fn check_seeds(
    seeds: &[u64],
    run: fn(u64) -> Report,
    kinds_of_events: usize,
) -> BTreeMap<&'static str, u64> {
    let Totals {
        events,
        failed_seeds,
        longest_recovery_ticks,
    } = run_all(seeds, run);
    println!(
        "{} seeds from {}, {} violations, recovery within {longest_recovery_ticks} ticks: \
         {events:?}",
        seeds.len(),
        seeds[0],
        failed_seeds.len()
    );

    assert!(failed_seeds.is_empty(), "seeds {failed_seeds:?}");
    assert!(
        seeds.len() < 30 || events.len() == kinds_of_events,
        "a kind of event is missing"
    );
    events
}

fn nodes_survive_random_faults(effort: Effort) {
    let seeds = seeds(effort.choose(&BRIEF_ROUND[..], &THOROUGH_ROUND));
    let events = check_seeds(&seeds, run, KINDS_OF_EVENTS);

    // A few arbitrary seeds may have no two members with data in the store.
    let is_known_round =
        var("RAFT_ROCKS_SEED").unwrap_or(0) == 0_u64 && seeds.len() >= THOROUGH_ROUND.len();
    assert!(
        !is_known_round || events.contains_key(COMPARED_INTERVALS),
        "no digests were compared"
    );
}
brief_and_thorough!(nodes_survive_random_faults);
