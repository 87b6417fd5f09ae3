//! The load for the fsync policies, which only raft-rocks has.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use raft_rocks::{FsyncPolicy, StoreOptions};
use serde::{Deserialize, Serialize};

use super::figures::Figures;
use crate::child::ENTRY_BYTES;
use crate::clients::{Client, Shape};
use crate::contenders::{Contender, RaftRocks, Setup};
use crate::entries::Noise;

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
