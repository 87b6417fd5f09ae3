//! The loads whose instructions `scripts/instructions` counts, and the memory of this process.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};

use crate::clients::{MESSAGE_BYTES, catch_up, submit_round};
use crate::contenders::{self, Contender, Setup, System};
use crate::entries::{Noise, Source};

/// Entries per append when long logs are written.
pub const BATCH: usize = 64;
/// Data bytes per entry.
pub const ENTRY_BYTES: usize = 256;

/// Arguments of a load.
#[derive(Args)]
pub struct Task {
    #[arg(long, value_enum)]
    kind: Kind,
    #[arg(long, value_enum)]
    system: System,
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    file_bytes: u64,
    #[arg(long, default_value_t = 0)]
    seed: u64,
    #[arg(long, default_value_t = 0)]
    entries: u64,
    #[arg(long, default_value_t = 0)]
    keep: u64,
    /// Entries per append
    #[arg(long, default_value_t = BATCH)]
    batch: usize,
    /// Groups of `--kind submitted`
    #[arg(long, default_value_t = 1)]
    groups: u64,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    /// Appends to one group, and the close of the store.
    Written,
    /// Appends of several groups, one of each in flight.
    Submitted,
    /// One read of the log that `Written` has left.
    Read,
}

/// Runs a load.
pub fn run(task: &Task) -> Result<()> {
    let setup = Setup {
        groups: task.groups,
        synced: false,
        // Preallocated files are neither part of the log nor written for it.
        prefill: false,
        file_bytes: task.file_bytes,
        ..Setup::default()
    };
    let contender = contenders::open(task.system.store(), &task.dir, setup)?;

    match task.kind {
        Kind::Written => {
            write(&*contender, task, Source::new(Noise::new(task.seed), 0))?;
            contender.close()
        }
        Kind::Submitted => submit(&*contender, task),
        Kind::Read => catch_up(&*contender, 0, 1..task.entries + 1, MESSAGE_BYTES),
    }
}

/// Appends `task.entries` to a log that keeps `task.keep`.
///
/// This function is not inlined, because `scripts/instructions` counts the instructions of its
/// calls.
#[inline(never)]
fn write(contender: &dyn Contender, task: &Task, mut source: Source) -> Result<()> {
    let mut entries = Vec::new();
    let mut compacted = 0;
    let mut unpurged_bytes = 0;
    // Compact often enough that the log never gets much longer than `keep`.
    let compaction_interval = (task.keep / 10).max(task.batch as u64);

    while source.last_index() < task.entries {
        source.fill(&mut entries, task.batch, ENTRY_BYTES);
        contender.append(0, &mut entries, None)?;

        let last = source.last_index();
        if last >= compacted + task.keep + compaction_interval {
            compacted = last - task.keep;
            contender.set_applied(0, last)?;
            contender.compact(0, compacted + 1)?;
        }

        unpurged_bytes += (task.batch * ENTRY_BYTES) as u64;
        if unpurged_bytes >= task.file_bytes / 4 {
            unpurged_bytes = 0;
            contender.purge()?;
        }
    }
    Ok(())
}

/// Appends `task.entries` to each group in rounds.
fn submit(contender: &dyn Contender, task: &Task) -> Result<()> {
    let noise = Noise::new(task.seed);
    let sources = (0..task.groups).map(|group| Source::new(noise.clone(), group));
    let mut sources: Vec<Source> = sources.collect();

    for _ in 0..task.entries / task.batch as u64 {
        let mut appends = Vec::with_capacity(sources.len());
        for (group, source) in (0..).zip(&mut sources) {
            let mut entries = Vec::with_capacity(task.batch);
            source.fill(&mut entries, task.batch, ENTRY_BYTES);
            appends.push((group, entries, None));
        }
        submit_round(contender, task.system, appends)?;
    }
    Ok(())
}

/// Returns the resident memory of this process in KiB.
pub fn resident() -> Result<u64> {
    status_kib("VmRSS:")
}

/// Returns the highest resident memory of this process so far, in KiB.
pub fn peak_resident() -> Result<u64> {
    status_kib("VmHWM:")
}

fn status_kib(name: &str) -> Result<u64> {
    let status = fs::read_to_string("/proc/self/status").context("reading /proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.with_context(|| format!("/proc/self/status has no {name}"))?;
    Ok(kib.trim().trim_end_matches(" kB").trim().parse()?)
}
