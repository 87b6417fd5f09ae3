//! The first appends after an open.

use std::io::{Read as _, stdin};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use serde::{Deserialize, Serialize};

use super::figures::Figures;
use crate::child::BYTES;
use crate::contenders::{self, Setup, Store};
use crate::disk;
use crate::entries::{Noise, Source};
use crate::harness::{idle, timed};

/// Bursts of this many appends, with these pauses, stay within the sync budget of a shared disk.
const BURST: (u64, Duration) = (40, Duration::from_millis(50));
/// Entries per append before a kill.
const BATCH: usize = 1024;

#[derive(Args, Serialize, Deserialize)]
pub struct FirstWrites {
    /// Number of appends, each with one entry of 256 bytes
    #[arg(long, value_name = "N", default_value_t = 1000)]
    appends: u64,
}

impl FirstWrites {
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let contender = contenders::open(store, dir, Setup::default())?;
        let (mut source, mut entries, mut latencies) =
            (Source::new(Noise::new(1), 0), Vec::new(), Vec::new());
        for number in 1..=self.appends {
            source.fill(&mut entries, 1, BYTES);
            latencies.push(timed(|| contender.append(0, &mut entries, None))?.1);
            if number.is_multiple_of(BURST.0) {
                idle(BURST.1);
            }
        }
        let mut figures = Figures::default();
        figures.add_latencies(latencies);
        Ok(figures)
    }
}

#[derive(Args, Serialize, Deserialize)]
pub struct Killed {
    /// Size of the applied entries, of 256 bytes each, at the time of the kill
    #[arg(long, value_name = "MIB", default_value_t = 40)]
    written_mib: u32,
}

impl Killed {
    fn last_index(&self) -> u64 {
        (u64::from(self.written_mib) << 20) / BYTES as u64
    }

    /// Writes the log, and keeps the store open until the input ends.
    pub fn prepare(&self, store: Store, dir: &Path) -> Result<()> {
        let contender = contenders::open(store, dir, Setup::default())?;
        let (mut source, mut entries) = (Source::new(Noise::new(1), 0), Vec::new());
        while source.last_index() < self.last_index() {
            source.fill(&mut entries, BATCH, BYTES);
            contender.append(0, &mut entries, None)?;
        }
        contender.set_applied(0, self.last_index())?;
        println!();
        stdin().read_line(&mut String::new())?;
        Ok(())
    }

    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let mut entries = Vec::new();
        Source::new(Noise::new(1), 0)
            .after(self.last_index())
            .fill(&mut entries, 1, BYTES);
        let (read, start) = (disk::bytes_read()?, Instant::now());
        let contender = contenders::open(store, dir, Setup::default())?;
        contender.append(0, &mut entries, None)?;
        let mut figures = Figures::default();
        figures.add(
            "first durable append, ms",
            start.elapsed().as_secs_f64() * 1e3,
        );
        figures.add(
            "read, MiB",
            (disk::bytes_read()? - read) as f64 / f64::from(1 << 20),
        );
        Ok(figures)
    }
}

/// Runs a process that calls [`Killed::prepare`], and kills it once it has written its log.
pub fn kill_when_prepared(command: &mut Command) -> Result<()> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let prepared = child
        .stdout
        .as_mut()
        .context("no output")?
        .read_exact(&mut [0]);
    child.kill()?;
    child.wait()?;
    prepared.context("writing the log before the kill")
}
