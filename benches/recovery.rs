//! Cost of an open: length of the log, extent of the checks, and where the log is stored.
//!
//! After a crash or a close, the newest part of a log exists in the write-ahead log only, which an
//! open replays into table files. `replay` opens a copy in that state each time; `tables` opens a
//! log again.
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a bench is not a library, and may panic"
)]

mod support;

use std::cell::LazyCell;
use std::fs;
use std::path::Path;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, StoreOptions, VerifyOnOpen};
use tempfile::TempDir;

const LENGTHS: [u64; 2] = [10_000, 100_000];
const ENTRY_BYTES: usize = 256;
const TERM_LENGTH: u64 = 1_000;
const DEPTHS: [(&str, VerifyOnOpen); 3] = [
    ("full", VerifyOnOpen::Full),
    ("checksums", VerifyOnOpen::Checksums),
    ("quick", VerifyOnOpen::Quick),
];

/// Two directories with the same log.
struct Logs {
    /// The store was dropped after the writes, so the entries are in the WAL.
    written: TempDir,
    /// The store was opened once more, so the entries are in SST files.
    flushed: TempDir,
}

impl Logs {
    fn new(length: u64) -> Self {
        let written = support::new_dir();
        let storage = open(written.path(), VerifyOnOpen::Full);
        support::fill(&storage, length, TERM_LENGTH, &support::noise(ENTRY_BYTES));
        storage.set_applied(length).unwrap();
        drop(storage);

        let flushed = copy(written.path());
        drop(open(flushed.path(), VerifyOnOpen::Quick));
        Logs { written, flushed }
    }
}

fn open(dir: &Path, verify: VerifyOnOpen) -> RaftMachineStorage {
    let mut options = StoreOptions::default();
    options.fsync = FsyncPolicy::Never;
    options.reserve_bytes = Some(0);
    options.verify = verify;
    RaftMachineStorage::open_or_create(dir, options).unwrap()
}

/// Returns a copy of a closed store.
fn copy(dir: &Path) -> TempDir {
    let target = support::new_dir();
    copy_all(dir, target.path());
    target
}

fn copy_all(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let target = to.join(file.file_name());
        if file.file_type().unwrap().is_dir() {
            fs::create_dir_all(&target).unwrap();
            copy_all(&file.path(), &target);
        } else {
            fs::copy(file.path(), target).unwrap();
        }
    }
}

fn recovery(criterion: &mut Criterion) {
    for length in LENGTHS {
        let logs = LazyCell::new(|| Logs::new(length));
        let mut cases = criterion.benchmark_group(format!("open/{length}_entries"));
        cases.throughput(Throughput::Elements(length));
        for (depth, verify) in DEPTHS {
            // Criterion drops the result after the timing and before the next iteration, which
            // closes the store.
            let once = BatchSize::PerIteration;
            cases.bench_function(BenchmarkId::new("tables", depth), |bencher| {
                bencher.iter_batched(|| (), |()| open(logs.flushed.path(), verify), once);
            });
            cases.bench_function(BenchmarkId::new("replay", depth), |bencher| {
                let written = || copy(logs.written.path());
                bencher.iter_batched(written, |copy| (open(copy.path(), verify), copy), once);
            });
        }
        cases.finish();
    }
}

criterion_group! {
    name = benches;
    config = support::short_bursts();
    targets = recovery
}
criterion_main!(benches);
