//! Cost of an append: batch and entry sizes, fsync policies, one or eight groups.
//!
//! The time is that of a call; with eight groups eight threads call in a closed loop, and the
//! throughput is their sum. `Never` and `Interval` mostly measure the CPU, `Always` the disk.
//! Results are comparable only on the same machine, in alternation.
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a bench is not a library, and may panic"
)]

mod support;

use std::cell::LazyCell;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};
use tempfile::TempDir;

const GROUPS: [u64; 2] = [1, 8];
const ENTRY_BYTES: [usize; 2] = [256, 4096];
const BATCHES: [usize; 3] = [1, 16, 64];

/// A store with all groups of a case.
struct Contender {
    groups: Vec<Appender>,
    _dir: TempDir,
}

impl Contender {
    fn new(fsync: FsyncPolicy, groups: u64, batch: usize, bytes: usize) -> Self {
        let dir = support::new_dir();
        let mut options = StoreOptions::default();
        options.fsync = fsync;
        options.reserve_bytes = Some(0);
        let store = RaftStore::open_or_create(dir.path(), options).unwrap();

        let groups = (0..groups)
            .map(|id| Appender::new(store.group(id).unwrap(), batch, bytes))
            .collect();
        Contender { groups, _dir: dir }
    }

    /// Returns the mean time of `iterations` appends over all groups.
    fn append(&mut self, iterations: u64) -> Duration {
        let count = self.groups.len();
        let start = Barrier::new(count);
        let timed = |group: &mut Appender| {
            start.wait();
            (0..iterations).map(|_| group.append()).sum::<Duration>()
        };

        let total: Duration = thread::scope(|scope| {
            let threads = self
                .groups
                .iter_mut()
                .map(|group| scope.spawn(|| timed(group)));
            let threads: Vec<_> = threads.collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .sum()
        });
        total / count as u32
    }
}

/// A group, and the entries for its appends.
struct Appender {
    storage: RaftMachineStorage,
    batch: Vec<Entry>,
}

impl Appender {
    fn new(storage: RaftMachineStorage, batch: usize, bytes: usize) -> Self {
        // A producer allows compactions without a snapshot. It gets no requests here.
        storage.set_snapshot_producer(Some(Arc::new(drop)));
        let batch = support::entries(1, batch, 1, &support::noise(bytes));
        Appender { storage, batch }
    }

    /// Appends the batch and returns the duration, without that of the compaction after it.
    fn append(&mut self) -> Duration {
        let start = Instant::now();
        self.storage.append(&self.batch).unwrap();
        let elapsed = start.elapsed();

        let count = self.batch.len() as u64;
        self.batch.iter_mut().for_each(|entry| entry.index += count);
        support::compact_if_long(&self.storage);
        elapsed
    }
}

fn append(criterion: &mut Criterion) {
    for groups in GROUPS {
        for bytes in ENTRY_BYTES {
            for batch in BATCHES {
                let name = format!("append/{groups}_groups/{bytes}_bytes/batch_{batch}");
                let mut cases = criterion.benchmark_group(name);
                cases.throughput(Throughput::Elements(groups * batch as u64));
                // The policies are innermost, so that the disk rests between bursts of syncs.
                for (policy, fsync) in support::POLICIES {
                    let contender = || Contender::new(fsync, groups, batch, bytes);
                    let mut contender = LazyCell::new(contender);
                    cases.bench_function(BenchmarkId::from_parameter(policy), |bencher| {
                        bencher.iter_custom(|iterations| contender.append(iterations));
                    });
                }
                cases.finish();
            }
        }
    }
}

criterion_group! {
    name = benches;
    config = support::short_bursts();
    targets = append
}
criterion_main!(benches);
