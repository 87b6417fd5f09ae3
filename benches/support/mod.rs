//! Directories and data of the benches.
#![allow(
    dead_code,
    reason = "each bench is a separate crate and uses a part of this module"
)]

use std::env;
use std::fs;
use std::path::Path;
use std::time::Duration;

use criterion::Criterion;
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::{FsyncPolicy, RaftMachineStorage};
use tempfile::TempDir;

/// Names the directory for the stores. Use the disk to be measured, or a RAM disk to see the CPU
/// cost alone.
const DIR_VARIABLE: &str = "RAFT_ROCKS_BENCH_DIR";

pub const POLICIES: [(&str, FsyncPolicy); 3] = [
    ("always", FsyncPolicy::Always),
    ("interval", FsyncPolicy::Interval(Duration::from_millis(10))),
    ("never", FsyncPolicy::Never),
];

/// The entries a log keeps, and by how many it may exceed that.
const KEPT_ENTRIES: u64 = 1_000;

/// Configures short samples, because a virtual disk with a sync quota slows down within seconds, at
/// the expense of the last contender.
pub fn short_bursts() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_secs(1))
}

/// Returns a new directory for a store.
pub fn new_dir() -> TempDir {
    let parent = env::var_os(DIR_VARIABLE);
    let parent = parent
        .as_deref()
        .map_or(Path::new(env!("CARGO_TARGET_TMPDIR")), Path::new);
    fs::create_dir_all(parent).unwrap();
    TempDir::with_prefix_in("bench-", parent).unwrap()
}

/// Returns incompressible bytes, the same in every run.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    fastrand::Rng::with_seed(0).fill(&mut noise);
    noise
}

/// Returns entries from index `first` on.
pub fn entries(first: u64, count: usize, term: u64, payload: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::with_capacity(count);
    for index in (first..).take(count) {
        let mut entry = Entry::default();
        entry.index = index;
        entry.term = term;
        entry.data = payload.to_vec().into();
        entries.push(entry);
    }
    entries
}

/// Keeps a growing log short. The storage needs a snapshot producer.
pub fn compact_if_long(storage: &RaftMachineStorage) {
    let log = storage.log_range();
    if log.end - log.start > 2 * KEPT_ENTRIES {
        let first_kept = log.end - KEPT_ENTRIES;
        storage.set_applied(first_kept - 1).unwrap();
        storage.compact(first_kept).unwrap();
    }
}

/// Fills a log up to `last`, a thousand entries at a time, with a new term every `term_length`
/// entries.
pub fn fill(storage: &RaftMachineStorage, last: u64, term_length: u64, payload: &[u8]) {
    let mut next = storage.log_range().end;
    while next <= last {
        let count = (last + 1 - next).min(1_000) as usize;
        let mut batch = entries(next, count, 0, payload);
        batch
            .iter_mut()
            .for_each(|entry| entry.term = 1 + entry.index / term_length);
        storage.append(&batch).unwrap();
        next += count as u64;
    }
}
