//! `wal-dir`: the latency of synced appends while another program writes to the disk of the store,
//! with the WALs on that disk and on a second one.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::Result;
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_bench::harness::{Samples, join, take_turns};

use crate::args::TurnArgs;

const APPENDS_PER_TURN: u32 = 50;
/// Bytes that the other program writes before each of its syncs.
const LOAD_BYTES: usize = 8 << 20;

struct Contender {
    place: &'static str,
    storage: RaftMachineStorage,
    samples: Samples,
}

impl Contender {
    fn new(place: &'static str, parent: &Path, wal_dir: Option<&Path>) -> Result<Self> {
        let mut options = StoreOptions::default().with_reserve_bytes(0);
        options.wal_dir = wal_dir.map(Path::to_path_buf);
        Ok(Contender {
            place,
            storage: RaftMachineStorage::create(parent.join(place), options)?,
            samples: Samples::default(),
        })
    }

    fn turn(&mut self) -> Result<()> {
        let mut nanos = Vec::new();
        for _ in 0..APPENDS_PER_TURN {
            let mut entry = Entry::default();
            entry.index = self.storage.log_range().end;
            entry.term = 1;
            entry.data = vec![7; 256].into();

            let start = Instant::now();
            self.storage.append(&[entry])?;
            nanos.push(start.elapsed().as_nanos() as f64);
        }
        self.samples.add(nanos, None);
        Ok(())
    }
}

/// Writes files, like a snapshot or a backup, until `stop`.
fn load(dir: &Path, stop: &AtomicBool) -> Result<()> {
    let data = vec![7; LOAD_BYTES];
    while !stop.load(Ordering::Relaxed) {
        let mut file = File::create(dir.join("load"))?;
        file.write_all(&data)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Prints a table with the latencies of both places, without and with the other program.
pub fn run(args: &TurnArgs, second_disk: &Path) -> Result<()> {
    fs::create_dir_all(&args.dir)?;
    fs::create_dir_all(second_disk)?;
    let first = tempfile::tempdir_in(&args.dir)?;
    let second = tempfile::tempdir_in(second_disk)?;
    let mut contenders = [
        Contender::new("same disk", first.path(), None)?,
        Contender::new("second disk", first.path(), Some(second.path()))?,
    ];

    println!("| load | WALs | median, us | 99th percentile, us |\n|---|---|---|---|");
    for (label, is_loaded) in [("no", false), ("yes", true)] {
        let stop = AtomicBool::new(!is_loaded);
        thread::scope(|threads| {
            let loader = threads.spawn(|| load(first.path(), &stop));
            let measured = take_turns(&mut contenders, args.rounds, args.seed, Contender::turn);
            stop.store(true, Ordering::Relaxed);
            join(loader)?;
            measured
        })?;

        for contender in &mut contenders {
            let summary = std::mem::take(&mut contender.samples).summary();
            println!(
                "| {label} | {} | {:.0} | {:.0} |",
                contender.place, summary.p50_us, summary.p99_us
            );
        }
    }
    Ok(())
}
