//! Random runs of four `Host`s on real stores, with a `History` for each of their groups.
//!
//! An operator keeps moving replicas to the host that lacks their group, and destroys the removed
//! ones. Meanwhile hosts are cut off, fill their disks and crash, often right after they have sent a
//! vote. Their syncs end late, and a power cut loses the writes that wait for them. Messages are
//! lost and reordered, and some arrive again long after the destruction of their receivers.
//!
//! After the faults, each group has a bounded time to end its move and to apply a further command on
//! all its members.

mod site;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use fastrand::Rng;
use raft::StateRole;
use raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{ConfState, MessageType};
use raft_rocks_node::{Envelope, ErrorKind, HostConfig};
use raft_rocks_testkit::{Effort, brief_and_thorough, scratch};
use tempfile::TempDir;

use self::site::{Records, Site};
use super::{ELECTION_TICKS, LAST_COMMAND, RECOVERY_TICKS, Report, check_seeds, seeds};
use crate::harness::counters::{Place, RESET};
use crate::harness::history::{History, Request};
use crate::harness::running::{change_with_some_data, notice_entry, proposal};
use crate::harness::setup::{CLUSTER, Setup};
use crate::harness::wire::Inspect;

/// Neighbours, whose prefixes differ in their last byte or in two, and the highest group of a host.
const GROUPS: [u64; 5] = [0, 1, 255, 256, u64::MAX - 1];
const SITES: [u64; 4] = [1, 2, 3, 4];
const FOUNDING_VOTERS: [u64; 3] = [1, 2, 3];
/// The last digit of a node's id is the number of its site.
const IDS_PER_GENERATION: u64 = 10;
const FAULT_TICKS: usize = 80;
/// The number of different names that `Records::count` gets.
const KINDS_OF_EVENTS: usize = 12;

fn site_of(id: u64) -> u64 {
    id % IDS_PER_GENERATION
}

/// The replacement of the voter `old` by the node `new`.
#[derive(Clone, Copy)]
struct Move {
    old: u64,
    new: u64,
}

struct Run {
    sites: BTreeMap<u64, Site>,
    records: Rc<RefCell<Records>>,
    rng: Rng,
    has_faults: bool,
    /// The messages on their way, by the sites of their receivers.
    inboxes: BTreeMap<u64, Vec<Envelope>>,
    /// Copies of delivered messages, which can arrive again at any time.
    echoes: Vec<Envelope>,
    cut_off: Option<u64>,
    moves: BTreeMap<u64, Move>,
    generation: u64,
    /// The group and the id of each replica whose destruction has succeeded.
    destroyed: Vec<(u64, u64)>,
    _root: TempDir,
}

fn random_config(rng: &mut Rng) -> HostConfig {
    let mut config = HostConfig::new(CLUSTER);
    config.kept_bytes = rng.choice([0, 2000, config.kept_bytes]).unwrap();
    config.snapshots_max = rng.choice([1, config.snapshots_max]).unwrap();

    // With 64 bytes, the snapshots of rows have several chunks.
    let raft = &mut config.node.raft;
    raft.election_tick = ELECTION_TICKS;
    raft.max_size_per_msg = rng.choice([64, raft.max_size_per_msg]).unwrap();
    raft.max_committed_size_per_ready = rng.choice([1, u64::MAX]).unwrap();
    config
}

impl Run {
    fn bootstrap(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let place = if seed % 4 == 3 {
            Place::Memory
        } else {
            Place::Rows
        };
        let config = random_config(&mut rng);

        let histories = GROUPS.map(|group| (group, History::new(&FOUNDING_VOTERS)));
        let records = Rc::new(RefCell::new(Records::new(histories.into())));

        let root = scratch().unwrap();
        let mut sites = BTreeMap::new();
        for number in SITES {
            let dir = root.path().join(number.to_string());
            let records = Rc::clone(&records);
            let mut site = Site::new(dir, Setup::new(place), config.clone(), records, rng.fork());

            site.start();
            if FOUNDING_VOTERS.contains(&number) {
                let result = site.operate(|host| host.bootstrap(GROUPS, number, &FOUNDING_VOTERS));
                result.unwrap().unwrap();
            }
            sites.insert(number, site);
        }

        Run {
            sites,
            records,
            rng,
            has_faults: true,
            inboxes: BTreeMap::new(),
            echoes: Vec::new(),
            cut_off: None,
            moves: BTreeMap::new(),
            generation: 0,
            destroyed: Vec::new(),
            _root: root,
        }
    }

    /// Returns true in one of `odds` calls while there are faults.
    fn fault(&mut self, odds: u32) -> bool {
        self.has_faults && self.rng.u32(..odds) == 0
    }

    fn site(&mut self, number: u64) -> &mut Site {
        self.sites.get_mut(&number).unwrap()
    }

    fn any_site(&mut self) -> &mut Site {
        self.rng.choice(self.sites.values_mut()).unwrap()
    }

    fn members(&self, group: u64) -> ConfState {
        self.records.borrow().histories[&group]
            .members_at(u64::MAX)
            .clone()
    }

    fn propose(&mut self, group: u64, command: &[u8]) {
        self.any_site().request(group, |node| {
            let is_leader = node.raw().raft.state == StateRole::Leader;
            let (id, request) = proposal(node.propose(command), node)?;
            if is_leader {
                return Some((id, request));
            }

            let command = command.to_vec();
            Some((id, Request::Forwarded { command, tag: None }))
        });
    }

    /// Proposes a change on each node that takes itself for the leader of a group.
    fn change_members(&mut self, group: u64, changes: &[(ConfChangeType, u64)]) {
        for site in self.sites.values_mut() {
            site.request(group, |node| {
                let term = node.leading_term()?;
                let index = node.status().last_index + 1;
                let (id, _) = proposal(change_with_some_data(node, changes), node)?;

                let mut request = Request::HeldChange { index, term };
                notice_entry(&mut request, node);
                Some((id, request))
            });
        }
    }

    /// Chooses a voter of a group to move to the site that lacks the group, unless a move is running.
    fn begin_move(&mut self, group: u64) {
        if self.moves.contains_key(&group) {
            return;
        }

        let voters = self.members(group).voters;
        let is_free = |site: &u64| voters.iter().all(|id| site_of(*id) != *site);
        let target = SITES.into_iter().find(is_free).unwrap();

        self.generation += 1;
        let old = *self.rng.choice(&voters).unwrap();
        let new = self.generation * IDS_PER_GENERATION + target;
        self.moves.insert(group, Move { old, new });
    }

    /// Takes the next step of a move. Any step can fail, so it follows from the committed members.
    fn continue_move(&mut self, group: u64, Move { old, new }: Move) {
        let members = self.members(group);
        let target = self.site(site_of(new));
        if target.node(group).is_none() {
            let joined = target.operate(|host| host.join([group], new));
            joined.transpose().unwrap();
        } else if members.learners.contains(&new) {
            self.change_members(group, &[(AddNode, new), (RemoveNode, old)]);
        } else if !members.voters.contains(&new) {
            self.change_members(group, &[(AddLearnerNode, new)]);
        } else if members.voters_outgoing.is_empty() {
            self.destroy(group, old);
        }
    }

    fn destroy(&mut self, group: u64, id: u64) {
        let site = self.site(site_of(id));
        let Some(result) = site.operate(|host| host.destroy([group], id)) else {
            return;
        };
        result.unwrap();

        // Collect the ends of its requests now, before the group can return to this site.
        self.handle_readies(site_of(id));
        self.moves.remove(&group);
        self.destroyed.push((group, id));
        self.records.borrow_mut().count("destructions");
    }

    /// Repeats the calls for a destroyed replica, as an operator who has lost track would.
    fn repeat_old_calls(&mut self) {
        let Some(&(group, id)) = self.rng.choice(&self.destroyed) else {
            return;
        };
        let site = self.site(site_of(id));
        let id_before = site.node(group).map(|node| node.status().id);
        let Some(host) = site.host() else {
            return;
        };
        assert_ne!(
            id_before,
            Some(id),
            "node {id} of group {group} has returned"
        );

        let expected = match id_before {
            Some(_) => ErrorKind::AlreadyExists,
            None => ErrorKind::InvalidInput,
        };
        for result in [host.join([group], id), host.bootstrap([group], id, &[id])] {
            let kind = result.err().map(|error| error.kind());
            assert_eq!(kind, Some(expected), "node {id} of group {group} returns");
        }
        host.destroy([group], id).unwrap();

        assert_eq!(site.node(group).map(|node| node.status().id), id_before);
        self.records.borrow_mut().count("refused returns");
    }

    /// Makes requests in each group, and begins at most one fault. The width of each range below is
    /// the chance of its action, out of 100.
    fn disturb(&mut self) {
        for group in GROUPS {
            for _ in 0..self.rng.usize(..3) {
                let name = self.rng.u8(b'a'..b'e');
                self.propose(group, &[name]);
            }

            let committed = self.records.borrow().histories[&group].committed();
            let read = Request::Read { committed };
            self.any_site()
                .request(group, |node| Some((node.read(), read)));
        }

        for _ in 0..3 {
            if let Some(echo) = self.rng.choice(&self.echoes) {
                self.send(echo.clone());
            }
        }

        let group = self.rng.choice(GROUPS).unwrap();
        match self.rng.u32(..100) {
            0..20 => self.begin_move(group),
            20..35 => self.repeat_old_calls(),
            35..45 => self.propose(group, RESET.as_bytes()),
            45..50 => self.cut_off = self.rng.choice(SITES),
            50..62 => self.cut_off = None,
            62 => self.any_site().fill_disk(),
            63..65 => self.any_site().crash(),
            _ => {}
        }
    }

    fn send(&mut self, envelope: Envelope) {
        let [from, to] = [envelope.sender(), envelope.to()].map(site_of);
        if self.cut_off != Some(from) && self.cut_off != Some(to) {
            self.inboxes.entry(to).or_default().push(envelope);
        }
    }

    /// Lets a site handle its Readies. It may crash right after it has sent a vote.
    fn handle_readies(&mut self, number: u64) {
        use MessageType::{MsgRequestVote, MsgRequestVoteResponse};

        let sent = self.site(number).handle_readies();
        let is_vote =
            |m: &Envelope| matches!(m.kind(), Some(MsgRequestVote | MsgRequestVoteResponse));
        if sent.iter().any(is_vote) && self.fault(8) {
            self.site(number).crash();
            self.records.borrow_mut().count("crashes after a vote");
        }

        if sent.iter().any(Envelope::is_snapshot) {
            self.records.borrow_mut().count("snapshots");
        }
        sent.into_iter().for_each(|envelope| self.send(envelope));
    }

    /// Passes its messages to a site. Faults lose, delay and repeat them, and delay its sync.
    fn deliver(&mut self, number: u64) {
        for envelope in self.inboxes.remove(&number).unwrap_or_default() {
            if self.fault(20) {
                self.echoes.push(envelope.clone());
            }

            if self.fault(16) {
                self.send(envelope);
            } else if !self.fault(40) {
                self.site(number).step(envelope);
            }
        }

        self.handle_readies(number);
        if !self.fault(3) && self.site(number).sync() {
            self.handle_readies(number);
        }
    }

    /// Runs one tick. Each stopped site starts with a chance of one half, and each site gets its
    /// messages twice, in a random order of the sites.
    fn tick(&mut self) {
        for (group, planned) in self.moves.clone() {
            self.continue_move(group, planned);
        }

        for site in self.sites.values_mut() {
            if self.rng.bool() {
                site.start();
            }
            site.tick();
        }

        let mut turns = SITES.repeat(2);
        self.rng.shuffle(&mut turns);
        turns.into_iter().for_each(|number| self.deliver(number));
    }

    /// Returns whether all members of a group have applied the last command. Proposes that command
    /// unless it is committed.
    fn has_recovered(&mut self, group: u64) -> bool {
        let records = self.records.borrow();
        let mut entries = records.histories[&group].entries.values();
        let last = entries
            .find(|entry| entry.data == LAST_COMMAND)
            .map(|entry| entry.index);
        drop(records);

        let Some(last) = last else {
            self.propose(group, LAST_COMMAND);
            return false;
        };
        self.members(group).voters.iter().all(|id| {
            let node = self.sites[&site_of(*id)].node(group).unwrap();
            node.status().applied_index >= last
        })
    }

    /// Ends the faults, and returns the ticks until all moves and requests have ended.
    fn recover(&mut self) -> usize {
        self.has_faults = false;
        self.cut_off = None;
        self.sites.values_mut().for_each(Site::end_faults);

        for ticks in 1..=RECOVERY_TICKS {
            self.tick();
            let recovered = GROUPS.map(|group| self.has_recovered(group));
            let has_requests = self.sites.values().any(Site::has_requests);
            if !recovered.contains(&false) && self.moves.is_empty() && !has_requests {
                return ticks;
            }
        }

        for group in GROUPS {
            for node in self.sites.values().filter_map(|site| site.node(group)) {
                eprintln!("group {group}: {:?} {:?}", node.status(), node.members());
            }
        }
        panic!("no recovery");
    }
}

fn run(seed: u64) -> Report {
    let mut run = Run::bootstrap(seed);
    for _ in 0..FAULT_TICKS {
        run.disturb();
        run.tick();
    }

    let ticks = run.recover();
    (run.records.take().events, ticks)
}

fn hosts_survive_random_faults(effort: Effort) {
    let round = Vec::from_iter(effort.choose(2..4, 0..8));
    check_seeds(&seeds(&round), run, KINDS_OF_EVENTS);
}
brief_and_thorough!(hosts_survive_random_faults);
