//! Random clusters of plain Ready loops that follow the documents. The store must refuse none of
//! their calls, and each node must have the same state at each index.
//!
//! `RAFT_ROCKS_SEED` is the first seed, and `RAFT_ROCKS_LOOP_SEEDS` the number of seeds.

mod cluster;
mod data;
mod disk;
mod history;
mod node;
mod style;
mod values;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Mutex;

use raft_rocks_testkit::environment::{seed, var};
use raft_rocks_testkit::{Effort, brief_and_thorough, for_each_in_parallel};

use cluster::Cluster;
use history::History;

/// The events without which a run of many seeds has missed its purpose.
const REQUIRED_EVENTS: [&str; 14] = [
    "backs up",
    "compacts",
    "compacts past its snapshot",
    "discards a snapshot",
    "enters a joint configuration",
    "joins on a copy",
    "loses unsynced writes",
    "receives a snapshot",
    "rejects a change",
    "reopens",
    "restarts over a live node",
    "starts ahead of the store",
    "starts behind the store",
    "takes its rows back",
];
/// The number of seeds from which each of these events is expected.
const SEEDS_FOR_ALL_EVENTS: u64 = 100;

brief_and_thorough!(sound_loop_is_never_refused);
fn sound_loop_is_never_refused(effort: Effort) {
    let first = seed();
    let count = var("RAFT_ROCKS_LOOP_SEEDS").unwrap_or(effort.choose(12, SEEDS_FOR_ALL_EVENTS));
    let seeds = Vec::from_iter((0..count).map(|n| first.wrapping_add(n)));

    let totals = Mutex::new(BTreeMap::new());
    let failed_seeds = Mutex::new(Vec::new());
    for_each_in_parallel(&seeds, |&seed| {
        let history = Rc::new(History::default());
        let run = || Cluster::new(seed, Rc::clone(&history)).run();
        if catch_unwind(AssertUnwindSafe(run)).is_err() {
            let events = history.last_events();
            eprintln!("{events}\nRAFT_ROCKS_SEED={seed} RAFT_ROCKS_LOOP_SEEDS=1 has failed");
            failed_seeds.lock().unwrap().push(seed);
        }
        history.add_counts_to(&mut totals.lock().unwrap());
    });

    let totals = totals.into_inner().unwrap();
    eprintln!("{totals:#?}");
    assert_eq!(failed_seeds.into_inner().unwrap(), [] as [u64; 0]);
    if count >= SEEDS_FOR_ALL_EVENTS {
        for event in REQUIRED_EVENTS {
            assert!(totals.contains_key(event), "no node {event}");
        }
    }
}
