//! The first appends and reads after an open.

use std::io::{Read as _, stdin};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::{Args, value_parser};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use raft_rocks_bench::disk;
use raft_rocks_bench::harness::{idle, timed};
use serde::{Deserialize, Serialize};

use super::figures::Figures;
use crate::child::{ENTRY_BYTES, peak_resident};
use crate::clients::{MESSAGE_BYTES, catch_up};
use crate::contenders::{self, Contender, Setup, Store};
use crate::entries::{Noise, Source};

/// Bursts of this many appends, with [`BURST_PAUSE`] between them, stay within the sync budget of a
/// shared disk.
const BURST_APPENDS: u64 = 40;
const BURST_PAUSE: Duration = Duration::from_millis(50);

/// The distance between two fill levels. Five levels then cover a WAL of 16 or of 64 MiB about
/// evenly.
const LEVEL_STEP_MIB: u64 = 9;

/// The most entries that the catch-up with one entry per message reads.
const SINGLE_READS: u64 = 10_000;

#[derive(Args, Serialize, Deserialize)]
pub struct FirstWrites {
    /// Number of appends, each with one entry
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u64).range(1..))]
    appends: u64,
    /// Size of an entry's data
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = value_parser!(u64).range(1..=1 << 20))]
    entry_bytes: u64,
    /// Size of the entries that are appended and compacted before, so that the contenders reuse their files
    #[arg(long, value_name = "MIB", default_value_t = 0)]
    aged_mib: u64,
}

impl FirstWrites {
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let contender = contenders::open(store, dir, Setup::sliding(1, 1 << 20))?;
        let mut source = Source::new(Noise::new(1), 0);
        age(&*contender, &mut source, self.aged_mib)?;

        let requests_before = disk::requests(dir);
        let mut entries = Vec::new();
        let mut latencies = Vec::new();
        for number in 1..=self.appends {
            let hard_state = source.hard_state();
            source.fill(&mut entries, 1, self.entry_bytes as usize);
            let ((), latency) = timed(|| contender.append(0, &mut entries, Some(&hard_state)))?;
            latencies.push(latency);

            if number.is_multiple_of(BURST_APPENDS) {
                idle(BURST_PAUSE);
            }
        }

        let mut figures = Figures::default();
        figures.add_latencies(latencies);
        figures.add_requests(
            "requests per append",
            dir,
            requests_before,
            self.appends as f64,
        );
        Ok(figures)
    }
}

/// Appends `mib` to group 0, which keeps 1 MiB, and waits for the end of the background work.
pub fn age(contender: &dyn Contender, source: &mut Source, mib: u64) -> Result<()> {
    let start = Instant::now();
    let mut entries = Vec::new();
    for _ in 0..mib {
        let hard_state = source.hard_state();
        source.fill(&mut entries, 256, 4 << 10);
        contender.append(0, &mut entries, Some(&hard_state))?;

        contender.set_applied(0, hard_state.commit)?;
        contender.compact(0, hard_state.commit + 1)?;
        contender.purge()?;
    }

    disk::settled(start.elapsed() / 2)?;
    Ok(())
}

#[derive(Args, Clone, Copy, Serialize, Deserialize)]
pub struct Killed {
    /// Number of groups, which append in turn
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(1..=1 << 20))]
    groups: u64,
    /// Entries per append, of 256 bytes each
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u64).range(1..=1 << 20))]
    entries: u64,
    /// Size of the entries that all logs keep
    #[arg(long, value_name = "MIB", default_value_t = 4, value_parser = value_parser!(u64).range(1..=1 << 20))]
    live_mib: u64,
    /// Size of the entries that are appended before the kill
    #[arg(long, value_name = "MIB", default_value_t = 140, value_parser = value_parser!(u64).range(1..=1 << 20))]
    written_mib: u64,
    /// Number of kills per run, each of a new store and 9 MiB later; the figures are their means
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u64).range(1..=100))]
    levels: u64,
    /// Close the store before the kill
    #[arg(long)]
    #[serde(default)]
    closed: bool,
    /// Apply only the entries that are compacted
    #[arg(long)]
    #[serde(default)]
    unapplied: bool,
    /// Drop the store's files from the page cache before the open
    #[arg(long)]
    #[serde(default)]
    uncached: bool,
}

impl Killed {
    /// Returns a load for each fill level of the WAL.
    pub fn levels(self) -> impl Iterator<Item = Killed> {
        (0..self.levels).map(move |level| Killed {
            written_mib: self.written_mib + level * LEVEL_STEP_MIB,
            levels: 1,
            ..self
        })
    }

    /// Returns the appends per group for this size of all logs.
    fn rounds(&self, mib: u64) -> u64 {
        (mib << 20).div_ceil(self.groups * self.entries * ENTRY_BYTES as u64)
    }

    /// Returns the indexes that each log keeps after this many rounds.
    fn kept_after(&self, rounds: u64) -> Range<u64> {
        let compacted_rounds = rounds.saturating_sub(self.rounds(self.live_mib));
        let first = compacted_rounds * self.entries + 1;
        let end = rounds * self.entries + 1;
        first..end
    }

    fn setup(&self) -> Setup {
        Setup::sliding(self.groups, self.live_mib << 20)
    }

    /// Writes and applies the logs, and keeps the store open until the input ends.
    pub fn prepare(&self, store: Store, dir: &Path) -> Result<()> {
        let contender = contenders::open(store, dir, self.setup().unsynced())?;
        let noise = Noise::new(1);
        let mut entries = Vec::new();
        let mut sources =
            Vec::from_iter((0..self.groups).map(|group| Source::new(noise.clone(), group)));

        let rounds = self.rounds(self.written_mib);
        for round in 1..=rounds {
            for (group, source) in (0..).zip(&mut sources) {
                source.fill(&mut entries, self.entries as usize, ENTRY_BYTES);
                contender.append(group, &mut entries, None)?;
            }

            if round == rounds || round.is_multiple_of(self.rounds(self.live_mib).div_ceil(4)) {
                let kept = self.kept_after(round);
                let first_unapplied = if self.unapplied { kept.start } else { kept.end };
                for group in 0..self.groups {
                    contender.set_applied(group, first_unapplied - 1)?;
                    contender.compact(group, kept.start)?;
                }
                contender.purge()?;
            }
        }

        if self.closed {
            contender.close()?;
        }

        // The open must not pay for the syncs that the appends have left out.
        disk::sync_all(dir)?;

        // The line tells `kill_when_prepared` to kill this process.
        println!();
        stdin().read_line(&mut String::new())?;
        Ok(())
    }

    /// Opens the store that [`Killed::prepare`] has left, and measures its first append and reads.
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let kept = self.kept_after(self.rounds(self.written_mib));
        let mut entries = Vec::new();
        Source::new(Noise::new(1), 0)
            .after(kept.end - 1)
            .fill(&mut entries, 1, ENTRY_BYTES);
        if self.uncached {
            disk::evict_all(dir)?;
        }

        let read_before = disk::bytes_read()?;
        let start = Instant::now();
        let contender = contenders::open(store, dir, self.setup())?;
        contender.append(0, &mut entries, None)?;

        let mut figures = Figures::default();
        figures.add(
            "first durable append, ms",
            start.elapsed().as_secs_f64() * 1e3,
        );
        figures.add_mib("read", disk::bytes_read()? - read_before);
        figures.add_mib("peak memory", peak_resident()? << 10);

        let group = self.groups / 2;
        let count = kept.end - kept.start;
        disk::evict_all(dir)?;
        for source in ["disk", "page cache"] {
            let ((), time) = timed(|| catch_up(&*contender, group, kept.clone(), MESSAGE_BYTES))?;
            let name = format!("catch-up from the {source}, us per entry");
            figures.add(&name, time.as_secs_f64() * 1e6 / count as f64);
        }

        // Read another group, because the reads above may have filled a cache. With a size limit of
        // 0, each message has one entry.
        let read_before = disk::bytes_read()?;
        let count = count.min(SINGLE_READS);
        catch_up(&*contender, group / 2, kept.start..kept.start + count, 0)?;
        let per_byte =
            (disk::bytes_read()? - read_before) as f64 / (count * ENTRY_BYTES as u64) as f64;
        figures.add("read per byte of single entries", per_byte);
        Ok(figures)
    }
}

/// Runs a process that calls [`Killed::prepare`], and kills it once it has written its log.
/// Returns its CPU time in seconds.
pub fn kill_when_prepared(command: &mut Command) -> Result<f64> {
    let before = cpu_seconds_of_children()?;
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
    prepared.context("writing the log before the kill")?;
    Ok(cpu_seconds_of_children()? - before)
}

fn cpu_seconds_of_children() -> Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}
