//! Measurements in child processes: resident memory and written bytes. The child is this program,
//! and prints one line of JSON.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use nix::sys::resource::{UsageWho, getrusage};
use raft_rocks::{MemoryBudget, StoreOptions};
use raft_rocks_bench::disk;
use raft_rocks_bench::harness::join;
use raft_rocks_bench::machine::cpu_time;
use serde::{Deserialize, Serialize};

use crate::clients::{MESSAGE_BYTES, catch_up, submit_round};
use crate::contenders::{self, Contender, RaftRocks, Setup, System};
use crate::entries::{Noise, Source};
use crate::settings::Settings;

/// Entries per append when long logs are written.
pub const BATCH: usize = 64;
/// Data bytes per entry.
pub const ENTRY_BYTES: usize = 256;

/// Arguments of a measurement.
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
    /// Stores of `--kind stores`
    #[arg(long, default_value_t = 1)]
    stores: u64,
    /// Memory for their memtables with `--system raft-rocks-budget`
    #[arg(long, default_value_t = 0)]
    budget_bytes: u64,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    Resident,
    Written,
    /// Appends of several groups, one of each in flight, for `scripts/instructions`.
    Submitted,
    /// One read of the log that `Written` has left, for `scripts/instructions`.
    Read,
    /// Appends to several stores of raft-rocks, with a thread for each.
    Stores,
}

/// The result of a child.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Measurement {
    /// Resident memory with an open store, or the peak that several stores add, in KiB.
    #[serde(default)]
    pub resident_kib: u64,
    /// Bytes written between the open and the close of the store.
    #[serde(default)]
    pub written: u64,
    /// Data bytes of the appended entries.
    #[serde(default)]
    pub entry_bytes: u64,
    /// CPU time of the process between the open and the close.
    #[serde(default)]
    pub cpu_seconds: f64,
    /// Minor page faults of the process in that time.
    #[serde(default)]
    pub page_faults: i64,
    /// Elapsed time of the appends to several stores, and of their close.
    #[serde(default)]
    pub seconds: f64,
}

/// Returns the resident memory of a new process with an open store, in KiB.
pub fn resident_kib(settings: &Settings, system: System, dir: &Path) -> Result<u64> {
    Ok(run_child(settings, system, dir, "resident", &[])?.resident_kib)
}

/// Appends `entries` to an empty store, compacts to the last `keep`, and returns the written bytes.
pub fn written(
    settings: &Settings,
    system: System,
    dir: &Path,
    entries: u64,
    keep: u64,
) -> Result<Measurement> {
    let extra_args = [
        "--entries",
        &entries.to_string(),
        "--keep",
        &keep.to_string(),
    ];
    run_child(settings, system, dir, "written", &extra_args)
}

/// Appends to several stores with short logs, and returns the time and the peak of their memory.
pub fn stores(settings: &Settings, system: System, dir: &Path) -> Result<Measurement> {
    let extra_args = [
        format!("--stores={}", settings.budget_stores),
        format!("--budget-bytes={}", settings.budget_bytes),
        format!("--entries={}", settings.budget_entries),
        format!("--keep={}", settings.budget_entries / 100),
    ];
    let extra_args = extra_args.each_ref().map(String::as_str);
    run_child(settings, system, dir, "stores", &extra_args)
}

fn run_child(
    settings: &Settings,
    system: System,
    dir: &Path,
    kind: &str,
    extra_args: &[&str],
) -> Result<Measurement> {
    let program = std::env::current_exe().context("finding this program")?;
    let output = Command::new(program)
        .args(["child", "--kind", kind, "--system", system.name(), "--dir"])
        .arg(dir)
        .args(["--file-bytes", &settings.file_bytes.to_string()])
        .args(["--seed", &settings.seed.to_string()])
        .args(extra_args)
        .stderr(Stdio::inherit())
        .output()
        .context("running a child process")?;

    ensure!(output.status.success(), "a child process failed");
    serde_json::from_slice(&output.stdout).context("parsing the output of a child process")
}

/// Runs a measurement in the child.
pub fn run(task: &Task) -> Result<()> {
    let store = task.system.store().context("the system has no files")?;
    let setup = Setup {
        groups: task.groups,
        synced: false,
        // Preallocated files are neither part of the log nor written for it.
        prefill: false,
        file_bytes: task.file_bytes,
        live_bytes: 0,
    };
    let open = || contenders::open(store, &task.dir, setup);

    let measurement = match task.kind {
        Kind::Resident => {
            let _contender = open()?;
            Measurement {
                resident_kib: resident()?,
                ..Measurement::default()
            }
        }
        Kind::Written => measure_writes(open()?, task)?,
        Kind::Submitted => {
            submit(&*open()?, task)?;
            Measurement::default()
        }
        Kind::Read => {
            catch_up(&*open()?, 0, 1..task.entries + 1, MESSAGE_BYTES)?;
            Measurement::default()
        }
        Kind::Stores => fill_stores(task, setup)?,
    };

    println!("{}", serde_json::to_string(&measurement)?);
    Ok(())
}

/// Measures the appends and the close of one store.
fn measure_writes(contender: Arc<dyn Contender>, task: &Task) -> Result<Measurement> {
    let source = Source::new(Noise::new(task.seed), 0);
    let page_faults = || getrusage(UsageWho::RUSAGE_SELF).map(|usage| usage.minor_page_faults());

    // The kernel's count of dirty pages would miss the unsynced overwrites of a recycled file.
    let written_before = disk::bytes_passed_to_write()?;
    let cpu_before = cpu_time()?;
    let faults_before = page_faults()?;

    let entry_bytes = write(&*contender, task, source)?;
    contender.close()?;

    Ok(Measurement {
        written: disk::bytes_passed_to_write()? - written_before,
        entry_bytes,
        cpu_seconds: (cpu_time()? - cpu_before).as_secs_f64(),
        page_faults: page_faults()? - faults_before,
        ..Measurement::default()
    })
}

/// Appends `task.entries` to a log that keeps `task.keep`, and returns the size of their data.
///
/// This function is not inlined, because `scripts/instructions` counts the instructions of its
/// calls.
#[inline(never)]
fn write(contender: &dyn Contender, task: &Task, mut source: Source) -> Result<u64> {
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
    Ok(source.last_index() * ENTRY_BYTES as u64)
}

/// Appends `task.entries` to each of `task.stores` stores, all at the same time.
fn fill_stores(task: &Task, setup: Setup) -> Result<Measurement> {
    const BLOCK_CACHE_BYTES: usize = 8 << 20;
    let mut options = StoreOptions::default();
    if task.system == System::RaftRocksBudget {
        options.memory = Some(MemoryBudget::new(task.budget_bytes, BLOCK_CACHE_BYTES));
    }

    let noise = Noise::new(task.seed);
    let resident_before = resident()?;
    let open = |id: u64| RaftRocks::open(&task.dir.join(id.to_string()), setup, options.clone());
    let stores = (0..task.stores).map(open).collect::<Result<Vec<_>>>()?;

    let start = Instant::now();
    let cpu_before = cpu_time()?;
    let entry_bytes = thread::scope(|scope| -> Result<u64> {
        let mut threads = Vec::new();
        for (id, store) in (0..).zip(&stores) {
            let source = Source::new(noise.clone(), id);
            threads.push(scope.spawn(move || write(store, task, source)));
        }
        threads.into_iter().map(join).sum()
    })?;
    for store in stores {
        Arc::new(store).close()?;
    }

    Ok(Measurement {
        resident_kib: peak_resident()?.saturating_sub(resident_before),
        entry_bytes,
        cpu_seconds: (cpu_time()? - cpu_before).as_secs_f64(),
        seconds: start.elapsed().as_secs_f64(),
        ..Measurement::default()
    })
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
