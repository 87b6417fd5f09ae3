//! Process kills. A child process reports each acknowledged write, and its parent kills it at a
//! random moment. The reopened store must hold the acknowledged writes, and at most one more. The
//! child then continues in the same directory.
//!
//! `RAFT_ROCKS_CRASH_ROUNDS` sets the number of kills (10), `RAFT_ROCKS_SEED` repeats a run.

use std::io::Write;
use std::path::Path;

use crate::common::report;
use crate::common::workload::{Expected, Workload};
use crate::process::{test_name, test_process};
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_testkit::Process;
use raft_rocks_testkit::environment::{seed, var};

const CHILD_DIR: &str = "RAFT_ROCKS_CRASH_CHILD_DIR";
const CHILD_SEED: &str = "RAFT_ROCKS_CRASH_CHILD_SEED";
/// The variable that tells the child how many writes the store already has.
const CHILD_DONE: &str = "RAFT_ROCKS_CRASH_CHILD_DONE";
/// The number of kills after which the test starts over with a new store.
const ROUNDS_PER_STORE: u64 = 20;
/// The workloads include snapshots that are large enough for a file.
const SNAPSHOT_FILES: bool = true;

fn open(dir: &Path) -> RaftMachineStorage {
    let mut options = StoreOptions::default();
    // So small that kills also hit flushes and WAL switches.
    options.memtable_bytes = Some(64 << 10);
    RaftMachineStorage::open_or_create(dir, options).unwrap()
}

/// Continues the workload until the kill, and prints the number of each acknowledged write.
fn child(dir: &Path) {
    let number = |name| std::env::var(name).unwrap().parse::<u64>().unwrap();
    let mut done = number(CHILD_DONE);
    let mut workload = Workload::after(number(CHILD_SEED), SNAPSHOT_FILES, done);

    let storage = open(dir);
    let mut out = std::io::stdout().lock();
    loop {
        workload.next().perform(&storage).unwrap();
        done += 1;
        // A single write, so that a line is complete or missing.
        out.write_all(format!("acknowledged {done}\n").as_bytes())
            .unwrap();
        out.flush().unwrap();
    }
}

/// Kills the child after some acknowledged writes, and returns their total number.
fn run_and_kill(test: &str, dir: &Path, seed: u64, done: u64, random: &mut fastrand::Rng) -> u64 {
    let mut command = test_process(test);
    command
        .env(CHILD_DIR, dir)
        .env(CHILD_SEED, seed.to_string())
        .env(CHILD_DONE, done.to_string());
    let (mut child, mut lines) = Process::with_lines(&mut command).unwrap();

    let mut acknowledged = done;
    let until = done + random.u64(1..40);
    while acknowledged < until {
        let line = lines.next().expect("the child exited").unwrap();
        acknowledged = number_in(&line).unwrap_or(acknowledged);
    }

    // Wait for a short random time, so that kills hit different phases of a write.
    (0..random.u32(..100_000)).for_each(|_| std::hint::spin_loop());
    child.kill().unwrap();
    child.wait().unwrap();

    // The pipe still has the acknowledgements from just before the kill.
    lines
        .filter_map(|line| number_in(&line.ok()?))
        .fold(acknowledged, u64::max)
}

fn number_in(line: &str) -> Option<u64> {
    line.split("acknowledged ").nth(1)?.parse().ok()
}

/// A process that writes to one group is killed repeatedly. The group must then be in the state
/// after its last acknowledged write, or after the next one.
#[test]
fn acknowledged_writes_survive_a_kill() {
    // The child process runs this same test, with the variable set.
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        return child(Path::new(&dir));
    }

    let rounds = var("RAFT_ROCKS_CRASH_ROUNDS").unwrap_or(10);
    let mut random = fastrand::Rng::with_seed(seed());
    let mut total = 0;
    let mut under_way = 0;

    for store in 0..u64::div_ceil(rounds, ROUNDS_PER_STORE) {
        let dir = tempfile::tempdir().unwrap();
        let workload_seed = random.u64(..);
        let mut workload = Workload::new(workload_seed, SNAPSHOT_FILES);
        let mut done = 0;

        for round in 0..ROUNDS_PER_STORE.min(rounds - store * ROUNDS_PER_STORE) {
            let acknowledged =
                run_and_kill(test_name!(), dir.path(), workload_seed, done, &mut random);
            let found = Expected::found_in(&open(dir.path()));

            workload.skip(acknowledged - done);
            total += acknowledged - done;
            done = acknowledged;

            // The kill may have come after a write reached the store, but before the child reported
            // it.
            if found != workload.expected {
                workload.next();
                assert_eq!(
                    found, workload.expected,
                    "store {store}, round {round}, write {done}"
                );
                done += 1;
                under_way += 1;
            }
        }
    }

    report::figures(&[("kills", rounds)]);
    eprintln!(
        "{rounds} kills, {total} writes acknowledged, none lost; {under_way} kills left one more write"
    );
}
