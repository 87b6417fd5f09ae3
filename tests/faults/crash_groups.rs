//! Process kills with many groups, whose submitted writes share batches. After each kill every
//! group must hold its acknowledged writes, and a prefix of its pending ones.
//!
//! `RAFT_ROCKS_CRASH_ROUNDS` sets the number of kills (8), `RAFT_ROCKS_SEED` repeats a run.

use std::io::Write;
use std::path::Path;
use std::sync::mpsc;

use crate::common::report;
use crate::common::workload::{Expected, Workload};
use crate::process::{test_name, test_process};
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_testkit::Process;
use raft_rocks_testkit::environment::{seed, var};

const CHILD_DIR: &str = "RAFT_ROCKS_CRASH_CHILD_DIR";
const CHILD_SEED: &str = "RAFT_ROCKS_CRASH_CHILD_SEED";
/// The variable that tells the child how many writes each group already has.
const CHILD_DONE: &str = "RAFT_ROCKS_CRASH_CHILD_DONE";
const GROUPS: u64 = 24;
/// The most writes per group that are submitted but not yet reported as acknowledged.
const UNDER_WAY_MAX: u64 = 3;
/// The number of kills after which the test starts over with a new store.
const ROUNDS_PER_STORE: u64 = 20;
/// The workloads include snapshots that are large enough for a file.
const SNAPSHOT_FILES: bool = true;

fn open(dir: &Path) -> RaftStore {
    let mut options = StoreOptions::default();
    // So small that kills also hit flushes and WAL switches.
    options.memtable_bytes = Some(64 << 10);
    RaftStore::open_or_create(dir, options).unwrap()
}

fn seed_of(seed: u64, group: u64) -> u64 {
    seed.wrapping_add(group)
}

/// Keeps [`UNDER_WAY_MAX`] writes pending in each group, and prints each acknowledgement.
fn child(dir: &Path) {
    let text = |name| std::env::var(name).unwrap();
    let seed = text(CHILD_SEED).parse().unwrap();
    let done: Vec<u64> = text(CHILD_DONE)
        .split(' ')
        .map(|n| n.parse().unwrap())
        .collect();

    let store = open(dir);
    let (acknowledged, acknowledgements) = mpsc::channel();
    let mut groups: Vec<_> = (0..GROUPS)
        .map(|group| {
            let done = done[group as usize];
            let workload = Workload::after(seed_of(seed, group), SNAPSHOT_FILES, done);
            (store.group(group).unwrap(), workload, done)
        })
        .collect();

    let mut submit = |group: u64| {
        let (storage, workload, done) = &mut groups[group as usize];
        *done += 1;
        let done = *done;
        let acknowledged = acknowledged.clone();
        let op = workload.next();
        op.submit(storage, move |result| {
            result.unwrap();
            acknowledged.send((group, done)).unwrap_or_default();
        })
        .unwrap();
    };
    for _ in 0..UNDER_WAY_MAX {
        (0..GROUPS).for_each(&mut submit);
    }

    let mut out = std::io::stdout().lock();
    for (group, done) in acknowledgements {
        // A single write, so that a line is complete or missing.
        out.write_all(format!("acknowledged {group} {done}\n").as_bytes())
            .unwrap();
        out.flush().unwrap();
        submit(group);
    }
}

/// Returns the group and the number of the write that a line of the child acknowledges.
fn parse(line: &str) -> Option<(u64, u64)> {
    let (group, done) = line.split("acknowledged ").nth(1)?.split_once(' ')?;
    Some((group.parse().ok()?, done.parse().ok()?))
}

/// Kills the child after some acknowledged writes, and returns their total number per group.
fn run_and_kill(
    test: &str,
    dir: &Path,
    seed: u64,
    done: &[u64],
    random: &mut fastrand::Rng,
) -> Vec<u64> {
    let text: Vec<String> = done.iter().map(u64::to_string).collect();
    let mut command = test_process(test);
    command
        .env(CHILD_DIR, dir)
        .env(CHILD_SEED, seed.to_string())
        .env(CHILD_DONE, text.join(" "));
    let (mut child, mut lines) = Process::with_lines(&mut command).unwrap();

    let mut acknowledged = done.to_vec();
    let mut take = |line: &str| {
        if let Some((group, done)) = parse(line) {
            acknowledged[group as usize] = done;
        }
    };
    for _ in 0..random.u64(1..400) {
        take(&lines.next().expect("the child exited").unwrap());
    }

    child.kill().unwrap();
    child.wait().unwrap();

    // The pipe still has the acknowledgements from just before the kill.
    lines.map_while(Result::ok).for_each(|line| take(&line));
    acknowledged
}

/// A process that submits writes to many groups is killed repeatedly. Each group must then be in
/// the state after its last acknowledged write, or after one of its pending writes.
#[test]
fn acknowledged_writes_of_all_groups_survive_a_kill() {
    // The child process runs this same test, with the variable set.
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        return child(Path::new(&dir));
    }

    let rounds = var("RAFT_ROCKS_CRASH_ROUNDS").unwrap_or(8);
    let mut random = fastrand::Rng::with_seed(seed());
    let mut total = 0;
    let mut under_way = 0;

    for number in 0..u64::div_ceil(rounds, ROUNDS_PER_STORE) {
        let dir = tempfile::tempdir().unwrap();
        let workload_seed = random.u64(..);
        let mut workloads: Vec<_> = (0..GROUPS)
            .map(|group| Workload::new(seed_of(workload_seed, group), SNAPSHOT_FILES))
            .collect();
        let mut done = vec![0; GROUPS as usize];

        for round in 0..ROUNDS_PER_STORE.min(rounds - number * ROUNDS_PER_STORE) {
            let acknowledged =
                run_and_kill(test_name!(), dir.path(), workload_seed, &done, &mut random);
            total += acknowledged.iter().sum::<u64>() - done.iter().sum::<u64>();

            let store = open(dir.path());
            for (group, acknowledged) in (0..).zip(acknowledged) {
                let found = Expected::found_in(&store.group(group).unwrap());
                let workload = &mut workloads[group as usize];
                let done = &mut done[group as usize];
                workload.skip(acknowledged - *done);

                // Pending writes may have reached the store, so advance the model until it matches.
                let mut beyond = 0;
                while found != workload.expected {
                    assert!(
                        beyond < UNDER_WAY_MAX,
                        "store {number}, round {round}, group {group}, write {acknowledged}: \
                         found {found:?}"
                    );
                    workload.next();
                    beyond += 1;
                }
                *done = acknowledged + beyond;
                under_way += beyond;
            }
        }
    }

    report::figures(&[("kills", rounds)]);
    eprintln!(
        "{rounds} kills, {total} writes acknowledged in {GROUPS} groups, none lost; {under_way} \
         that were under way are there too"
    );
}
