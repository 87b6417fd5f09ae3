//! `compression`: the cost and gain of compressed entries, in written bytes, CPU time and latency.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use fastrand::Rng;
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_bench::harness::take_turns;
use raft_rocks_bench::machine::cpu_time;
use raft_rocks_bench::statistics::median;
use tempfile::TempDir;

use crate::args::TurnArgs;

const ENTRIES_PER_APPEND: u64 = 16;
const APPENDS_PER_TURN: u32 = 20;

/// A kind of data of an entry.
#[derive(Clone, Copy)]
struct Payload {
    name: &'static str,
    generate: fn(&mut Rng, usize) -> Vec<u8>,
    bytes: usize,
}

const PAYLOADS: [Payload; 3] = [
    Payload {
        name: "JSON, 256 bytes",
        generate: json,
        bytes: 256,
    },
    Payload {
        name: "JSON, 4 KiB",
        generate: json,
        bytes: 4096,
    },
    Payload {
        name: "random, 4 KiB",
        generate: noise,
        bytes: 4096,
    },
];

/// Returns records as applications write them: the names repeat, the values do not.
fn json(random: &mut Rng, bytes: usize) -> Vec<u8> {
    let mut text = String::new();
    while text.len() < bytes {
        let id = random.u64(..);
        let price = random.u32(..100_000);
        text += &format!(r#"{{"order_id":{id},"state":"shipped","price_cents":{price}}},"#);
    }
    text.truncate(bytes);
    text.into_bytes()
}

fn noise(random: &mut Rng, bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    random.fill(&mut data);
    data
}

struct Contender {
    storage: RaftMachineStorage,
    _dir: TempDir,
    payload: Payload,
    random: Rng,
    /// The mean latency of an append in each turn.
    latencies_us: Vec<f64>,
    /// The mean CPU time of an append in each turn.
    cpu_times_us: Vec<f64>,
}

impl Contender {
    fn new(parent: &Path, payload: Payload, compress_bytes_min: Option<usize>) -> Result<Self> {
        let dir = tempfile::tempdir_in(parent)?;
        let options = StoreOptions::default()
            .with_compress_bytes_min(compress_bytes_min)
            .with_reserve_bytes(0);
        Ok(Contender {
            storage: RaftMachineStorage::create(&dir, options)?,
            _dir: dir,
            payload,
            random: Rng::with_seed(1),
            latencies_us: Vec::new(),
            cpu_times_us: Vec::new(),
        })
    }

    fn next_entries(&mut self) -> Vec<Entry> {
        let next = self.storage.log_range().end;
        let entries = (next..next + ENTRIES_PER_APPEND).map(|index| {
            let mut entry = Entry::default();
            entry.index = index;
            entry.term = 1;
            entry.data = (self.payload.generate)(&mut self.random, self.payload.bytes).into();
            entry
        });
        entries.collect()
    }

    fn turn(&mut self) -> Result<()> {
        let mut time = Duration::ZERO;
        let mut cpu = Duration::ZERO;
        for _ in 0..APPENDS_PER_TURN {
            let entries = self.next_entries();
            let start = Instant::now();
            let cpu_before = cpu_time()?;
            self.storage.append(&entries)?;
            time += start.elapsed();
            cpu += cpu_time()? - cpu_before;
        }

        let mean_us = |total: Duration| (total / APPENDS_PER_TURN).as_secs_f64() * 1e6;
        self.latencies_us.push(mean_us(time));
        self.cpu_times_us.push(mean_us(cpu));
        Ok(())
    }

    /// Returns the bytes in the WAL per byte of data.
    fn wal_bytes_per_byte(&self) -> f64 {
        let entries = self.storage.log_range().end - 1;
        let written = self.storage.store().stats().wal_bytes;
        written as f64 / (entries * self.payload.bytes as u64) as f64
    }
}

/// Prints a table with two rows for each kind of data.
pub fn run(args: &TurnArgs) -> Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    println!("| data of an entry | compressed | bytes written per byte | CPU, us | time, us |");
    println!("|---|---|---|---|---|");

    for payload in PAYLOADS {
        let mut contenders = [
            Contender::new(&args.dir, payload, None)?,
            Contender::new(&args.dir, payload, Some(0))?,
        ];
        take_turns(&mut contenders, args.rounds, args.seed, Contender::turn)?;

        for (compressed, contender) in ["no", "yes"].into_iter().zip(contenders) {
            let name = payload.name;
            let written = contender.wal_bytes_per_byte();
            let cpu = median(contender.cpu_times_us.clone());
            let time = median(contender.latencies_us.clone());
            println!("| {name} | {compressed} | {written:.2} | {cpu:.0} | {time:.0} |");
        }
    }
    Ok(())
}
