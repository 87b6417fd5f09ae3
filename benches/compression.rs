//! Cost and gain of compressed entries: bytes written, CPU and time of an append.
//!
//! Prints a Markdown table for `docs/reference/performance.md`. The contenders take turns in short bursts.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    reason = "a bench is not a library, and may panic"
)]

mod support;

use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::{RaftMachineStorage, StoreOptions};
use tempfile::TempDir;

const BATCH: u64 = 16;
const BURST: u32 = 20;
const TURNS: usize = 21;

struct Contender {
    storage: RaftMachineStorage,
    _dir: TempDir,
    data: fn(&mut fastrand::Rng, usize) -> Vec<u8>,
    bytes: usize,
    random: fastrand::Rng,
    /// Time and CPU time per append of each turn, in microseconds.
    turns: Vec<[f64; 2]>,
}

/// Records as applications write them: the names repeat, the values do not.
fn json(random: &mut fastrand::Rng, bytes: usize) -> Vec<u8> {
    let mut text = String::new();
    while text.len() < bytes {
        let (id, price) = (random.u64(..), random.u32(..100_000));
        text += &format!(r#"{{"order_id":{id},"state":"shipped","price_cents":{price}}},"#);
    }
    text.truncate(bytes);
    text.into_bytes()
}

fn noise(random: &mut fastrand::Rng, bytes: usize) -> Vec<u8> {
    std::iter::repeat_with(|| random.u8(..))
        .take(bytes)
        .collect()
}

impl Contender {
    fn new(
        data: fn(&mut fastrand::Rng, usize) -> Vec<u8>,
        bytes: usize,
        min: Option<usize>,
    ) -> Self {
        let dir = support::new_dir();
        let options = StoreOptions::default()
            .with_compress_bytes_min(min)
            .with_reserve_bytes(0);
        Contender {
            storage: RaftMachineStorage::open_or_create(dir.path(), options).unwrap(),
            _dir: dir,
            data,
            bytes,
            random: fastrand::Rng::with_seed(1),
            turns: Vec::new(),
        }
    }

    fn entries(&mut self) -> Vec<Entry> {
        let next = self.storage.log_range().end;
        let entries = (next..next + BATCH).map(|index| {
            let mut entry = Entry::default();
            (entry.index, entry.term) = (index, 1);
            entry.data = (self.data)(&mut self.random, self.bytes).into();
            entry
        });
        entries.collect()
    }

    fn turn(&mut self) {
        let (mut time, mut cpu) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..BURST {
            let entries = self.entries();
            let (start, used) = (Instant::now(), cpu_time());
            self.storage.append(&entries).unwrap();
            time += start.elapsed();
            cpu += cpu_time() - used;
        }
        let micros = |total: Duration| total.as_secs_f64() * 1e6 / f64::from(BURST);
        self.turns.push([micros(time), micros(cpu)]);
    }

    fn median(&mut self, column: usize) -> f64 {
        self.turns.sort_by(|a, b| a[column].total_cmp(&b[column]));
        self.turns[self.turns.len() / 2][column]
    }

    /// Returns the bytes in the write-ahead log per byte of data.
    fn written(&self) -> f64 {
        let entries = self.storage.log_range().end - 1;
        let written = self.storage.store().stats().wal_bytes;
        written as f64 / (entries * self.bytes as u64) as f64
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)
        .unwrap()
        .into()
}

fn main() {
    let turns = if std::env::args().any(|argument| argument == "--test") {
        1
    } else {
        TURNS
    };
    println!("| data of an entry | compressed | bytes written per byte | CPU, us | time, us |");
    println!("|---|---|---|---|---|");
    for (name, data, bytes) in [
        ("JSON, 256 bytes", json as fn(&mut _, _) -> _, 256),
        ("JSON, 4 KiB", json, 4096),
        ("random, 4 KiB", noise, 4096),
    ] {
        let mut contenders = [None, Some(0)].map(|min| Contender::new(data, bytes, min));
        for _ in 0..turns {
            contenders.iter_mut().for_each(Contender::turn);
        }
        for (compressed, mut contender) in ["no", "yes"].into_iter().zip(contenders) {
            let (cpu, time) = (contender.median(1), contender.median(0));
            let written = contender.written();
            println!("| {name} | {compressed} | {written:.2} | {cpu:.0} | {time:.0} |");
        }
    }
}
