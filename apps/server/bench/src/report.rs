//! The report: JSON and a plot.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use raft_rocks_bench::disk::SyncLatency;
use raft_rocks_bench::machine::{Machine, file_system};
use raft_rocks_bench::plot::{self, Chart, Line};
use serde::Serialize;

use crate::activity::Activity;
use crate::args::Args;
use crate::failover::Failover;

/// The name of the system with which the others are compared.
pub const SERVER: &str = "raft-rocks-server";

/// The result of a system with one number of clients.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    pub clients: usize,
    pub system: &'static str,
    pub per_s: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// CPU time of all nodes per measured request.
    pub cpu_us: f64,
    /// `None` without perf.
    pub activity: Option<Activity>,
}

impl Row {
    pub fn line(&self) -> String {
        let Row {
            clients,
            system,
            per_s,
            p50_us,
            p99_us,
            cpu_us,
            activity,
        } = self;
        let mut line = format!(
            "{clients:>4} clients  {system:18} {per_s:>8.0} puts/s  p50 {p50_us:>8.0} us  p99 \
             {p99_us:>8.0} us  CPU {cpu_us:>6.0} us"
        );
        if let Some(activity) = activity {
            line += &format!(
                "  per put: {:.1} switches, {:.1} system calls, {:.2} syncs",
                activity.switches, activity.system_calls, activity.syncs
            );
        }
        line
    }

    pub fn line_of_gets(&self) -> String {
        let writers = self.clients - 1;
        format!(
            "{writers:>4} writers  {:18} {:>8.0} gets/s  p50 {:>8.0} us  p99 {:>8.0} us",
            self.system, self.per_s, self.p50_us, self.p99_us
        )
    }
}

/// The results on one disk.
#[derive(Debug, Serialize)]
pub struct Disk {
    dir: PathBuf,
    file_system: String,
    /// The latency of a sync of one file, and of three files at the same time.
    sync: [SyncLatency; 2],
    results: Vec<Row>,
    /// The reads of one client while the others put.
    gets: Vec<Row>,
    /// The losses of leaders, one for each run, fault and system.
    failovers: Vec<Failover>,
}

impl Disk {
    /// Measures the disk without the systems.
    pub fn new(dir: &Path) -> Result<Self> {
        Ok(Disk {
            dir: dir.to_owned(),
            file_system: file_system(dir),
            sync: [SyncLatency::measure(dir, 1)?, SyncLatency::measure(dir, 3)?],
            results: Vec::new(),
            gets: Vec::new(),
            failovers: Vec::new(),
        })
    }

    pub fn add(&mut self, row: Row) {
        self.results.push(row);
    }

    pub fn add_gets(&mut self, row: Row) {
        self.gets.push(row);
    }

    pub fn add_failover(&mut self, failover: Failover) {
        self.failovers.push(failover);
    }

    pub fn line(&self) -> String {
        let [one, three] = &self.sync;
        format!(
            "{} ({}): a sync takes {:.0} us (p99 {:.0}), one of three {:.0} us (p99 {:.0})",
            self.dir.display(),
            self.file_system,
            one.p50_us,
            one.p99_us,
            three.p50_us,
            three.p99_us
        )
    }

    fn medium(&self) -> Medium {
        if self.file_system.starts_with("tmpfs") {
            Medium::Ram
        } else {
            Medium::Disk
        }
    }

    fn row(&self, clients: usize, system: &str) -> Option<&Row> {
        let mut rows = self.results.iter();
        rows.find(|row| row.clients == clients && row.system == system)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Medium {
    Disk,
    Ram,
}

/// A bound of a result.
struct Target {
    medium: Medium,
    clients: usize,
    what: &'static str,
    value: fn(&Row) -> f64,
    /// Whether the bound is one of the ratio to etcd's result.
    is_ratio: bool,
    bound: Bound,
}

enum Bound {
    Min(f64),
    Max(f64),
}

/// Returns a target for the ratio of a result to that of etcd.
const fn target(
    medium: Medium,
    clients: usize,
    (what, value): (&'static str, fn(&Row) -> f64),
    bound: Bound,
) -> Target {
    Target {
        medium,
        clients,
        what,
        value,
        is_ratio: true,
        bound,
    }
}

const fn absolute(mut target: Target) -> Target {
    target.is_ratio = false;
    target
}

type Value = (&'static str, fn(&Row) -> f64);
const PER_S: Value = ("puts/s", |row| row.per_s);
const P50: Value = ("p50", |row| row.p50_us);
const P99: Value = ("p99", |row| row.p99_us);
const CPU: Value = ("CPU us per put", |row| row.cpu_us);

const TARGETS: [Target; 9] = [
    target(Medium::Disk, 1, PER_S, Bound::Min(1.4)),
    target(Medium::Disk, 1, P50, Bound::Max(0.7)),
    target(Medium::Disk, 64, PER_S, Bound::Min(4.0)),
    target(Medium::Disk, 64, P50, Bound::Max(0.3)),
    target(Medium::Disk, 256, PER_S, Bound::Min(4.0)),
    target(Medium::Disk, 256, P99, Bound::Max(0.6)),
    target(Medium::Ram, 1, P50, Bound::Max(0.5)),
    absolute(target(Medium::Ram, 1, CPU, Bound::Max(600.0))),
    absolute(target(Medium::Ram, 64, CPU, Bound::Max(80.0))),
];

impl Target {
    /// Compares the target with the results on a disk; `None` without such results.
    fn line(&self, disk: &Disk) -> Option<String> {
        if disk.medium() != self.medium {
            return None;
        }

        let mut value = (self.value)(disk.row(self.clients, SERVER)?);
        let mut unit = "";
        if self.is_ratio {
            value /= (self.value)(disk.row(self.clients, "etcd")?);
            unit = " x etcd";
        }

        let (is_met, sign, limit) = match self.bound {
            Bound::Min(limit) => (value >= limit, ">=", limit),
            Bound::Max(limit) => (value <= limit, "<=", limit),
        };
        let mark = if is_met { "met" } else { "MISSED" };
        let place = match self.medium {
            Medium::Disk => "disk",
            Medium::Ram => "RAM disk",
        };
        let clients = self.clients;
        let what = self.what;
        Some(format!(
            "{mark:6} {place}, {clients} clients: {what} {value:.2}{unit}, target {sign} {limit}"
        ))
    }
}

/// The results of a run.
#[derive(Serialize)]
pub struct Report {
    machine: Machine,
    /// Load average at the start, which shows other users of the machine.
    load_average: String,
    /// The first line that etcd prints about its version.
    etcd: Option<String>,
    value_bytes: usize,
    runs: u32,
    rounds: u32,
    burst_ms: u64,
    disks: Vec<Disk>,
}

impl Report {
    pub fn new(args: &Args, etcd: Option<String>) -> Self {
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let first = args.dirs.first().cloned().unwrap_or_default();
        Report {
            machine: Machine::current(&first, &PathBuf::from("/dev/shm")),
            load_average: load.trim().to_owned(),
            etcd,
            value_bytes: crate::load::VALUE_BYTES,
            runs: args.runs,
            rounds: args.rounds,
            burst_ms: args.burst_ms,
            disks: Vec::new(),
        }
    }

    pub fn add(&mut self, disk: Disk) {
        self.disks.push(disk);
    }

    pub fn write(&self, out: &Path) -> Result<()> {
        fs::write(out.join("cluster.json"), serde_json::to_vec_pretty(self)?)?;
        let charts = self.disks.iter().flat_map(charts);
        plot::draw(out, "cluster.svg", charts.collect())?;
        Ok(())
    }

    /// Prints the targets.
    pub fn print(&self, out: &Path) {
        for disk in &self.disks {
            let lines = TARGETS.iter().filter_map(|target| target.line(disk));
            lines.for_each(|line| println!("{line}"));
        }
        println!("{}: cluster.json, cluster.svg", out.display());
    }
}

fn charts(disk: &Disk) -> [Chart; 2] {
    let rows = &disk.results;
    let mut systems: Vec<&'static str> = rows.iter().map(|row| row.system).collect();
    systems.sort_unstable();
    systems.dedup();
    let chart = |title: &str, y, log_y, field: fn(&Row) -> f64| {
        let line = |system: &&'static str| {
            let rows = rows.iter().filter(|row| row.system == *system);
            let points = rows.map(|row| (row.clients as f64, field(row)));
            let points: Vec<_> = points.collect();
            (points.len() >= 2).then_some(Line { system, points })
        };
        Chart {
            title: format!("{title}, {}", disk.file_system),
            x: "clients",
            y,
            lines: systems.iter().filter_map(line).collect(),
            log_x: true,
            log_y,
        }
    };
    let title = "Puts of 256 B, three nodes";
    [
        chart(title, "puts per second", false, |row| row.per_s),
        chart("Median latency", "microseconds", true, |row| row.p50_us),
    ]
}
