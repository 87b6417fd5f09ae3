//! Memory and written bytes of eight stores that share a budget.
//!
//! `cargo bench --bench memory` prints a Markdown table for `docs/reference/performance.md`.
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a bench is not a library, and may panic"
)]

use raft_rocks::raft::eraftpb::{ConfState, Entry};
use raft_rocks::{FsyncPolicy, MemoryBudget, RaftMachineStorage, StoreOptions};

const STORES: u64 = 8;
const ENTRY_BYTES: usize = 1 << 10;
/// Entries that a store appends in one turn; it then compacts those of the turn before.
const TURN: u64 = 2_000;

/// Returns the bytes that this process has written to files.
fn written() -> u64 {
    let counters = std::fs::read_to_string("/proc/self/io").unwrap();
    let bytes = counters
        .lines()
        .find_map(|line| line.strip_prefix("wchar: "));
    bytes.unwrap().parse().unwrap()
}

fn take_turn(storage: &RaftMachineStorage) {
    let first = storage.log_range().end;
    for index in first..first + TURN {
        let mut data = vec![0; ENTRY_BYTES];
        fastrand::fill(&mut data);
        let mut entry = Entry::default();
        (entry.index, entry.term, entry.data) = (index, 1, data.into());
        storage.append(&[entry]).unwrap();
    }
    storage.set_applied(first).unwrap();
    let members = ConfState::from((vec![1], vec![]));
    storage.create_snapshot(first, &members, b"state").unwrap();
    storage.compact(first).unwrap();
}

fn main() {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let turns = if is_test { 1 } else { 64 };
    println!(
        "| budget, MiB | peak of the memtables, MiB | bytes written per byte |\n|---|---|---|"
    );
    for mib in [512, 128, 32] {
        let (dir, budget) = (
            tempfile::tempdir().unwrap(),
            MemoryBudget::new(mib << 20, 8 << 20),
        );
        let options = StoreOptions::default()
            .with_fsync(FsyncPolicy::Never)
            .with_reserve_bytes(0)
            .with_memory(budget.clone());
        let open = |id: u64| {
            RaftMachineStorage::open_or_create(dir.path().join(id.to_string()), options.clone())
        };
        let stores: Vec<_> = (0..STORES).map(|id| open(id).unwrap()).collect();
        let (before, mut peak) = (written(), 0);
        for storage in (0..turns).flat_map(|_| &stores) {
            take_turn(storage);
            peak = peak.max(budget.usage().memtable_bytes);
        }
        drop(stores);
        let ratio =
            (written() - before) as f64 / (STORES * turns * TURN * ENTRY_BYTES as u64) as f64;
        println!("| {mib} | {} | {ratio:.2} |", peak >> 20);
    }
}
