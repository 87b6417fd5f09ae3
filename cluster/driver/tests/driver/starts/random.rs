//! Whole nodes on logs in memory, which start in any order under kills, partitions and lost
//! volumes.
//!
//! `RAFT_ROCKS_START_SEEDS` sets the number of seeds. A seed repeats the choices, but not the
//! schedule of the threads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use raft_rocks_cluster_testkit::{Faults, LocalNetwork, MemoryLog};
use raft_rocks_driver::core::load_identity;
use raft_rocks_driver::{
    Consistency, Host, HostOptions, MemberList, NodeOptions, Origin, StartError,
};
use raft_rocks_testkit::environment::var;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, interval};

use crate::cluster::{DEADLINE, TestNode, address, seed, until};
use crate::machines::Journal;

const TICK: Duration = Duration::from_millis(5);
/// The ticks with faults.
const TICKS: u32 = 200;
/// With more, a busy machine spends its time on elections.
const CONCURRENT_SEEDS: usize = 2;

/// How often each kind of event has occurred.
type Counts = BTreeMap<&'static str, usize>;

struct Site {
    host: Host,
    origin: Origin,
    volume: MemoryLog,
    /// Whether the last volume was lost, and the node of this one does not vote in its place yet.
    is_lost: bool,
    start: JoinSet<Result<TestNode, StartError>>,
    node: Option<TestNode>,
}

impl Site {
    fn start(&mut self) {
        if self.start.is_empty() && self.node.is_none() {
            let mut options = NodeOptions::default();
            options.join_timeout = 100 * TICK;
            options.snapshot_timeout = 100 * TICK;
            let builder = self
                .host
                .builder(self.volume.clone(), Journal::default(), options);
            self.start
                .spawn(builder.unwrap().start(self.origin.clone()));
        }
    }

    async fn kill(&mut self) {
        self.start.shutdown().await;
        if let Some(node) = self.node.take() {
            node.halt().await;
        }
        let is_idle = async || self.host.status().groups.is_empty().then_some(());
        until("the end of a node", is_idle).await;
    }

    fn cluster_id(&self) -> Option<Vec<u8>> {
        Some(load_identity(&self.volume).unwrap()?.cluster_id)
    }
}

struct World {
    seed: u64,
    rng: Rng,
    network: LocalNetwork,
    sites: Vec<Site>,
    /// Each write returns its command if it was acknowledged.
    writes: JoinSet<Option<Vec<u8>>>,
    /// The clusters that have had a leader.
    led: BTreeSet<Vec<u8>>,
    counts: Counts,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let network = LocalNetwork::new(seed);
        network.set_faults(Faults {
            drop: rng.u32(..50),
            duplicate: rng.u32(..50),
            reorder: rng.u32(..500),
            jitter: TICK * rng.u32(..3),
            ..Faults::default()
        });

        let numbers = 1..=rng.choice([2, 3, 3, 3, 4, 5, 5, 5]).unwrap();
        let members = MemberList::new(numbers.map(|n| (n, address(n)))).unwrap();
        let sites = members.iter().map(|(number, address)| {
            let mut options = HostOptions::new(address);
            options.tick = TICK;
            options.runtime = Some(tokio::runtime::Handle::current());
            Site {
                host: network.host(options).unwrap(),
                origin: Origin::Members(number, members.clone()),
                volume: MemoryLog::new(rng.u128(..).to_be_bytes()),
                is_lost: false,
                start: JoinSet::new(),
                node: None,
            }
        });

        World {
            sites: sites.collect(),
            seed,
            rng,
            network,
            writes: JoinSet::new(),
            led: BTreeSet::new(),
            counts: Counts::new(),
        }
    }

    /// Takes one random step: a fault, a repair of the network, a start or a write.
    async fn act(&mut self) {
        let count = self.sites.len();
        let lost = self.sites.iter().filter(|site| site.is_lost).count();
        let stored = self.sites.iter().filter_map(Site::cluster_id).count();
        // The moment in which only some hosts know the new cluster is short.
        let is_spreading = self.led.is_empty() && (1..count).contains(&stored);
        let fault_percent = if is_spreading { 30 } else { 4 };
        let has_fault = self.rng.u8(..100) < fault_percent;

        // The first host is chosen twice as often as each other one.
        let at = self.rng.usize(..=count) % count;
        let site = &mut self.sites[at];
        let event = match (has_fault, self.rng.u8(..12)) {
            (true, 0..5) if site.is_lost || (lost + 1) * 2 < count => {
                site.kill().await;
                let had_only_copy = stored == 1 && site.cluster_id().is_some();
                site.volume = MemoryLog::new(self.rng.u128(..).to_be_bytes());
                site.is_lost = true;
                if had_only_copy {
                    "lost volumes with the only node"
                } else {
                    "lost volumes"
                }
            }
            (true, 0..9) => {
                site.kill().await;
                if self.led.is_empty() {
                    "kills during the first start"
                } else {
                    "later kills"
                }
            }
            (true, 9) => {
                self.network
                    .cut(&address(at + 1), &address(self.rng.usize(1..=count)));
                "cut links"
            }
            (true, _) => {
                self.network.isolate(&address(at + 1));
                "partitions"
            }
            (false, 0) if self.rng.bool() => return self.network.heal(),
            (false, 0..8) => return site.start(),
            (false, _) => {
                let node = site.node.clone();
                let command = self.rng.u64(..).to_be_bytes().to_vec();
                self.writes.spawn(async move {
                    node?.propose(command.clone()).await.ok().map(|_| command)
                });
                return;
            }
        };
        *self.counts.entry(event).or_default() += 1;
    }

    /// Checks that there is one cluster. Returns whether each host has one of its voters.
    async fn observe(&mut self) -> bool {
        let seed = self.seed;
        let count = self.sites.len();
        let mut settled = 0;
        for site in &mut self.sites {
            if let Some(started) = site.start.try_join_next() {
                site.node = Some(
                    started
                        .unwrap()
                        .unwrap_or_else(|e| panic!("seed {seed}: {e}")),
                );
            }

            let Some(node) = &site.node else { continue };
            let status = node
                .status()
                .await
                .unwrap_or_else(|e| panic!("seed {seed}: {e}"))
                .raft;
            let voters = status.conf_state.get_voters();
            let outgoing = status.conf_state.get_voters_outgoing();
            self.led.extend(status.leader.map(|_| node.cluster_id()));
            if status.leader.is_some() && voters.contains(&status.id.0) && outgoing.is_empty() {
                assert_eq!(voters.len(), count, "seed {seed}: {voters:?}");
                let was_replaced = site.is_lost && status.id != status.id.number().first_id();
                *self.counts.entry("replacements").or_default() += usize::from(was_replaced);
                site.is_lost = false;
                settled += 1;
            }
        }

        let mut clusters = self.led.clone();
        clusters.extend(self.sites.iter().filter_map(Site::cluster_id));
        assert!(clusters.len() <= 1, "seed {seed}: two clusters");
        settled == count
    }

    async fn run(mut self) -> Counts {
        let seed = self.seed;
        let mut clock = interval(TICK);
        clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        for _ in 0..TICKS {
            clock.tick().await;
            self.act().await;
            self.observe().await;
        }

        self.network.heal();
        self.network.set_faults(Faults::default());
        self.sites.iter_mut().for_each(Site::start);
        let deadline = Instant::now() + DEADLINE;
        while !self.observe().await {
            if clock.tick().await > deadline {
                for site in &self.sites {
                    let Some(node) = &site.node else { continue };
                    eprintln!("{:?}", node.status().await);
                }
                panic!(
                    "seed {seed}: some of {} hosts have no voter",
                    self.sites.len()
                );
            }
        }

        let acknowledged = Vec::from_iter(self.writes.join_all().await.into_iter().flatten());
        for site in &self.sites {
            let Some(node) = &site.node else { continue };
            let condition = format!("seed {seed} serves");
            let commands = until(&condition, || async {
                node.propose("last").await.ok()?;
                let read = |journal: &Journal| journal.commands.clone();
                node.query(Consistency::Linearizable, read).await.ok()
            });
            let commands = commands.await;
            let has_all = acknowledged.iter().all(|write| commands.contains(write));
            assert!(has_all, "seed {seed}: an acknowledged write is lost");
        }

        self.counts
            .insert("acknowledged writes", acknowledged.len());
        self.counts
    }
}

#[tokio::test]
async fn fixed_configurations_form_one_cluster_and_lose_no_write() {
    let count = var("RAFT_ROCKS_START_SEEDS").unwrap_or(4);
    let mut seeds = (seed()..).take(count);
    let mut running = JoinSet::new();
    let tasks = LocalSet::new();
    let mut total = Counts::new();

    loop {
        for seed in seeds.by_ref().take(CONCURRENT_SEEDS - running.len()) {
            running.spawn_local_on(World::new(seed).run(), &tasks);
        }
        let Some(counts) = tasks.run_until(running.join_next()).await else {
            break;
        };
        for (event, count) in counts.unwrap() {
            *total.entry(event).or_default() += count;
        }
    }
    println!("{count} seeds: {total:#?}");
}
