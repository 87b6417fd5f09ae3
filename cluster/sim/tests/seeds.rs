//! Simulations of many seeds. `make clustersim` runs more.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use raft_rocks_sim::{COUNTED, Options, Report};
use raft_rocks_testkit::environment::{seed, var};

/// The seeds that have found bugs. A change of the simulator gives a seed other events, so each bug
/// also needs a test of its own.
const KNOWN_SEEDS: &[u64] = &[
    126,
    152,
    154,
    2081,
    3797,
    5404,
    6316,
    101613,
    102712,
    109847,
    113789,
    1005149,
    7006101,
    7006565,
    9003291,
    17002554,
    21001526,
    168508740243515,
    203301565744132,
    218953183487960,
    258962009056455,
];

fn seeds(count: u64) -> Vec<u64> {
    let first = seed();
    (first..first + count).collect()
}

/// Runs seeds on all processors, and returns their counts.
fn run(seeds: &[u64], options: impl Fn(u64) -> Options + Sync) -> BTreeMap<&'static str, u64> {
    let next = AtomicUsize::new(0);
    let counts = Mutex::new(BTreeMap::new());
    let processors = std::thread::available_parallelism().map_or(1, Into::into);
    let work = || {
        while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let Report { counts: own, .. } = raft_rocks_sim::run(&options(seed))
                .unwrap_or_else(|violation| panic!("{violation}"));
            let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
            for (what, times) in own {
                *counts.entry(what).or_default() += times;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..processors {
            scope.spawn(work);
        }
    });
    counts.into_inner().unwrap()
}

#[test]
fn simulated_clusters_keep_the_rules_of_raft() {
    let count = var("RAFT_ROCKS_SIM_SEEDS").unwrap_or(10);
    let counts = run(&[KNOWN_SEEDS, &seeds(count)].concat(), Options::new);
    for &what in COUNTED {
        let times = counts.get(what).copied().unwrap_or(0);
        println!("{what:32} {times:>10}");
        // Only a long run can be expected to meet every rare event.
        assert!(times > 0 || count < 500, "{what} never happened");
    }
}

#[test]
fn simulated_clusters_keep_the_rules_on_durable_store() {
    let ram = std::path::Path::new("/dev/shm");
    let scratch = if ram.is_dir() {
        tempfile::tempdir_in(ram)
    } else {
        tempfile::tempdir()
    };
    let scratch = scratch.unwrap();
    run(&seeds(4), |seed| {
        let mut options = Options::new(seed);
        options.events = 800;
        options.durable_dir = Some(scratch.path().join(seed.to_string()));
        options
    });
}

#[test]
fn seed_determines_the_run() {
    let mut options = Options::new(seed());
    options.trace = true;
    let first = raft_rocks_sim::run(&options).unwrap();
    let second = raft_rocks_sim::run(&options).unwrap();
    assert_eq!(first.trace, second.trace);
}
