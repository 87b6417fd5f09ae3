//! Loads for options that only raft-rocks has.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use raft_rocks::{FsyncPolicy, StoreOptions};
use raft_rocks_bench::disk;
use serde::{Deserialize, Serialize};

use super::figures::Figures;
use crate::child::ENTRY_BYTES;
use crate::clients::{Client, Shape};
use crate::contenders::{Contender, RaftRocks, Setup};
use crate::entries::{Noise, Source};

#[derive(Args, Serialize, Deserialize)]
pub struct Policies {
    /// Duration of each measurement
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    burst_ms: u64,
}

impl Policies {
    /// Measures the rate of appends under each policy. A rate includes the compactions of the log,
    /// and a close that syncs and flushes all writes.
    pub fn run(&self, dir: &Path) -> Result<Figures> {
        let mut figures = Figures::default();
        let noise = Noise::new(1);

        for batch in [1, 64] {
            for (name, policy) in [
                ("Always", FsyncPolicy::Always),
                (
                    "Interval",
                    FsyncPolicy::Interval(Duration::from_millis(100)),
                ),
                ("Never", FsyncPolicy::Never),
            ] {
                let name = format!("{name}, {batch} x {ENTRY_BYTES} B, appends per second");
                let options = StoreOptions::default().with_fsync(policy);
                let store = RaftRocks::open(&dir.join(&name), Setup::default(), options)?;
                let mut client = Client::new(0, &noise);

                let mut appends = 0.0;
                let start = Instant::now();
                while start.elapsed() < Duration::from_millis(self.burst_ms) {
                    client.append(&store, Shape::ready(batch, ENTRY_BYTES, 1))?;
                    client.compact(&store)?;
                    appends += 1.0;
                }
                Arc::new(store).close()?;
                figures.add(&name, appends / start.elapsed().as_secs_f64());
            }
        }
        Ok(figures)
    }
}

#[derive(Args, Serialize, Deserialize)]
pub struct Machine {
    /// Size of the values, of 1 KiB each
    #[arg(long, value_name = "MIB", default_value_t = 768)]
    written_mib: u32,
}

impl Machine {
    /// Appends entries, stores their data under random keys, and keeps a log of 4 MiB.
    pub fn run(&self, dir: &Path) -> Result<Figures> {
        const FAMILY: &str = "machine";
        const KEPT: u64 = 4 << 10;
        const VALUE_BYTES: u64 = 1 << 10;
        const BATCH: usize = 16;

        let data_bytes = u64::from(self.written_mib) << 20;
        let count = data_bytes / VALUE_BYTES;
        let written_before = disk::bytes_passed_to_write()?;
        let start = Instant::now();

        let options = StoreOptions::default().with_column_families([FAMILY]);
        let setup = Setup::sliding(1, KEPT * VALUE_BYTES).unsynced();
        let store = RaftRocks::open(dir, setup, options)?;
        let mut source = Source::new(Noise::new(1), 0);
        let mut entries = Vec::new();
        let mut random = fastrand::Rng::with_seed(1);

        while source.last_index() < count {
            source.fill(&mut entries, BATCH, VALUE_BYTES as usize);
            store.append(0, &mut entries, None)?;

            let last = source.last_index();
            let mut batch = store.group(0)?.batch().set_applied(last);
            for entry in &entries {
                batch = batch.put(FAMILY, random.u64(..).to_be_bytes(), &entry.data[..]);
            }
            batch.write()?;

            if last > KEPT && last.is_multiple_of(KEPT / 4) {
                store.compact(0, last - KEPT)?;
            }
        }

        let mut figures = Figures::default();
        figures.add("time, s", start.elapsed().as_secs_f64());
        disk::settled(start.elapsed() / 8)?;
        let written = disk::bytes_passed_to_write()? - written_before;
        figures.add("written per byte", written as f64 / data_bytes as f64);
        Ok(figures)
    }
}
