//! The example of shards under kills. A child process runs all its stores under load, loses some
//! messages, splits and moves groups, and lets stores miss splits. It prints each put before its
//! first proposal and after its acknowledgement. The parent kills it at random moments.
//!
//! `RAFT_ROCKS_CRASH_ROUNDS` sets the number of kills (3), and `RAFT_ROCKS_SEED` the choices.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

use fastrand::Rng;
use raft_rocks_testkit::Process;
use raft_rocks_testkit::environment::{seed, var};

use crate::common::report;
use crate::process::{test_name, test_process};
use crate::shards::{Cluster, INITIAL_GROUPS, KEPT_ENTRIES, KEYS_PER_GROUP, STORES, store_of};

const CHILD_DIR: &str = "RAFT_ROCKS_SHARDS_CHILD_DIR";
/// The file with the puts that the killed child has left without an acknowledgement.
const PENDING_FILE: &str = "pending.json";

/// The splits, the moves and most puts concern these keys, so that they meet each other.
const BUSY_KEYS: u64 = 3 * KEYS_PER_GROUP;
const PENDING_PUTS_MAX: usize = 64;

/// The child's cluster, with a client that never stops.
struct Run {
    cluster: Cluster,
    random: Rng,
}

impl Run {
    /// Runs rounds under load until `is_done` returns true.
    fn until(&mut self, mut is_done: impl FnMut(&mut Cluster) -> bool) {
        let random = &mut self.random;
        let round = |cluster: &mut Cluster| {
            report_acknowledged(cluster);
            cluster.in_transit.retain(|_| random.u32(..100) > 0);

            let key_count = random.choice([BUSY_KEYS, INITIAL_GROUPS * KEYS_PER_GROUP, BUSY_KEYS]);
            let key = random.u64(..key_count.unwrap());
            if cluster.pending_puts.len() < PENDING_PUTS_MAX {
                put(cluster, key, random.u64(..));
            }
            is_done(cluster)
        };
        self.cluster.run_until(round).unwrap();
    }

    fn split(&mut self) -> u64 {
        let key = self.random.u64(1..BUSY_KEYS);
        println!("begin split {key}");
        self.until(|cluster| cluster.try_split(key));
        println!("done splits");
        key
    }

    /// Moves a group to a random three of the stores, and destroys the replica that it leaves.
    fn move_group(&mut self) {
        let key = self.random.u64(..BUSY_KEYS);
        self.until(|cluster| cluster.leader(key).is_some());
        let leader = self.cluster.leader(key).unwrap();
        let group = leader.keys.start;

        let voters = leader.raw.store().conf_state().voters;
        let left_store = store_of(self.random.choice(voters).unwrap());
        let stores = Vec::from_iter(STORES.into_iter().filter(|id| *id != left_store));
        println!("begin move {group} {stores:?}");

        self.until(|cluster| {
            destroy_removed_replicas(cluster);
            let leader = cluster.leader(group);
            leader.is_some_and(|leader| leader.move_to(&stores))
        });
        println!("done moves");
    }

    /// Splits a group while one of its stores is down. In half of the cases, both halves then
    /// compact their logs, so that the store never sees the split.
    fn split_without_a_store(&mut self) {
        self.until(has_settled);
        let absent = self.random.choice(STORES).unwrap();
        self.cluster.stores.remove(&absent);
        let child = self.split();

        if self.random.bool() {
            for _ in 0..3 * KEPT_ENTRIES {
                for key in [child - 1, child] {
                    self.until(|cluster| !cluster.pending_puts.contains_key(&key));
                    put(&mut self.cluster, key, self.random.u64(..));
                }
            }
        }

        self.cluster.start_store(absent).unwrap();
        let store = &self.cluster.stores[&absent];
        let mut replicas = store.replicas.values();
        if replicas.any(|replica| replica.keys.start < child && child < replica.keys.end) {
            println!("done missed_splits");
        }
    }
}

/// Adds a put, unless an earlier one of its key is still pending.
fn put(cluster: &mut Cluster, key: u64, value: u64) {
    // The client must have printed the end of an earlier put first.
    report_acknowledged(cluster);
    if let Entry::Vacant(place) = cluster.pending_puts.entry(key) {
        println!("put {key} {value}");
        place.insert(value);
    }
}

fn report_acknowledged(cluster: &mut Cluster) {
    for (key, value) in std::mem::take(&mut cluster.acknowledged) {
        println!("acknowledged {key} {value}");
    }
}

/// Does the work of a placement service that a kill has made forget its moves. Returns whether each
/// group has a leader, three voters, and no other replica.
fn has_settled(cluster: &mut Cluster) -> bool {
    let mut has_settled = !destroy_removed_replicas(cluster);
    let mut key = 0;

    while key < INITIAL_GROUPS * KEYS_PER_GROUP {
        let Some(leader) = cluster.leader(key) else {
            return false;
        };
        let voters = leader.raw.store().conf_state().voters;
        let mut stores = Vec::from_iter(voters.into_iter().map(store_of));
        stores.sort_unstable();

        has_settled &= leader.move_to(&stores[..3]);
        key = leader.keys.end;
    }
    has_settled
}

/// Destroys the replicas that their groups have removed. Returns whether there were any.
fn destroy_removed_replicas(cluster: &mut Cluster) -> bool {
    let mut replicas = Vec::new();
    for store in cluster.stores.values() {
        let busy_replicas = store.replicas.range(..BUSY_KEYS);
        replicas.extend(
            busy_replicas.map(|(group, replica)| (*group, replica.id(), replica.raw.raft.term)),
        );
    }

    let mut has_destroyed = false;
    for (group, id, term) in replicas {
        // Only a current leader without a pending change knows all members.
        let is_removed = cluster.leader(group).is_some_and(|leader| {
            let raft = &leader.raw.raft;
            let is_current = leader.keys.start == group && raft.term >= term;
            is_current && !raft.has_pending_conf() && raft.prs().get(id).is_none()
        });

        if is_removed {
            let store = cluster.stores.get_mut(&store_of(id)).unwrap();
            store.destroy(group, id).unwrap();
            has_destroyed = true;
        }
    }
    has_destroyed
}

fn child(root: &Path) -> ! {
    let mut run = Run {
        cluster: Cluster::start(root).unwrap(),
        random: Rng::with_seed(seed()),
    };
    let pending = std::fs::read(root.join(PENDING_FILE)).unwrap();
    run.cluster.pending_puts = serde_json::from_slice(&pending).unwrap();

    // The test harness has not ended its line.
    println!();
    let first_step = run.random.usize(..3);
    for step in (0..3).cycle().skip(first_step) {
        match step {
            0 => drop(run.split()),
            1 => run.move_group(),
            _ => run.split_without_a_store(),
        }
    }
    unreachable!()
}

/// The parent's record of the lines that all children have printed.
#[derive(Default)]
struct Ledger {
    pending: BTreeMap<u64, u64>,
    acknowledged: BTreeMap<u64, u64>,
    counts: BTreeMap<String, u64>,
}

impl Ledger {
    fn add(&mut self, line: &str) {
        let number = |word: &str| word.parse::<u64>().unwrap();
        match Vec::from_iter(line.split(' '))[..] {
            ["put", key, value] => drop(self.pending.insert(number(key), number(value))),
            ["acknowledged", key, value] => {
                assert_eq!(self.pending.remove(&number(key)), Some(number(value)));
                self.acknowledged.insert(number(key), number(value));
                *self.counts.entry("puts".to_owned()).or_default() += 1;
            }
            ["done", name] => *self.counts.entry(name.to_owned()).or_default() += 1,
            _ => {}
        }
    }

    fn has_seen_each_step(&self) -> bool {
        let steps = ["splits", "moves", "missed_splits"];
        steps.iter().all(|step| self.counts.contains_key(*step))
    }
}

/// Runs a child, and kills it a random number of lines after the start of a random step.
fn run_and_kill(test: &str, root: &Path, ledger: &mut Ledger, random: &mut Rng) {
    let pending = serde_json::to_vec(&ledger.pending).unwrap();
    std::fs::write(root.join(PENDING_FILE), pending).unwrap();

    let mut command = test_process(test);
    command.env(CHILD_DIR, root);
    command.env("RAFT_ROCKS_SEED", random.u64(..).to_string());
    let (mut child, mut lines) = Process::with_lines(&mut command).unwrap();

    let mut steps = random.u32(2..5);
    let mut further_lines = random.u32(1..80);
    while further_lines > 0 {
        let line = lines.next().expect("the child has exited").unwrap();
        ledger.add(&line);

        if steps > 0 {
            steps -= u32::from(line.starts_with("begin "));
        } else if ledger.has_seen_each_step() {
            further_lines -= 1;
        }
    }

    // Wait for a short random time, so that kills hit different phases of a round.
    (0..random.u32(..300_000)).for_each(|_| std::hint::spin_loop());
    child.kill().unwrap();
    child.wait().unwrap();
    lines.for_each(|line| ledger.add(&line.unwrap()));
}

#[test]
fn replicas_have_exactly_the_acknowledged_rows_after_kills() {
    // The child process runs this same test, with the variable set.
    if let Some(root) = std::env::var_os(CHILD_DIR) {
        child(Path::new(&root));
    }

    let kills = var("RAFT_ROCKS_CRASH_ROUNDS").unwrap_or(3);
    let mut random = Rng::with_seed(seed());
    let root = tempfile::tempdir().unwrap();
    Cluster::create(root.path()).unwrap();

    let mut ledger = Ledger::default();
    for kill in 1..=kills {
        run_and_kill(test_name!(), root.path(), &mut ledger, &mut random);
        report::progress(kill, kills);
    }

    // Only the puts without an acknowledgement are repeated, so a lost one stays lost.
    let mut cluster = Cluster::start(root.path()).unwrap();
    cluster.pending_puts = ledger.pending;
    cluster.acknowledged = ledger.acknowledged;
    let is_at_rest =
        |cluster: &mut Cluster| has_settled(cluster) && cluster.pending_puts.is_empty();
    cluster.run_until(is_at_rest).unwrap();
    cluster.check().unwrap();

    for store in cluster.stores.values() {
        let ranges = store.replicas.values().map(|replica| replica.keys.clone());
        let expected = ranges.flat_map(|keys| cluster.acknowledged.range(keys));
        assert!(store.rows().unwrap().iter().eq(expected));
    }

    report::figures(&[("kills", kills)]);
    eprintln!(
        "{kills} kills, {:?}; all replicas have the {} acknowledged rows",
        ledger.counts,
        cluster.acknowledged.len()
    );
}
