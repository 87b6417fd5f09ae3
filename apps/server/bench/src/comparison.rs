//! Measures the systems in turns under the same loads, each over its own protocol.
//!
//! The clients run in this process and share the processors with the nodes, equally for all
//! systems.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use nix::time::ClockId;
use raft_rocks_bench::disk::Pace;
use raft_rocks_bench::harness::{Samples, take_turns};
use raft_rocks_bench::statistics::median;
use raft_rocks_testkit::cluster::Program;
use tokio::runtime::Runtime;

use crate::args::Args;
use crate::etcd::Etcd;
use crate::failover::{Failover, Fault};
use crate::load::{Address, Burst, Client, Workload};
use crate::report::{Disk, Report, Row, SERVER};
use crate::server::Server;
use crate::{activity, failover, load, server};

const WARM_UP_CLIENTS: usize = 64;
/// Idle time of the disk between two turns.
const PAUSE: Duration = Duration::from_millis(200);
/// Total time that a run may wait for a throttled disk.
const RECOVERY: Duration = Duration::from_secs(60);

/// A running cluster.
enum System {
    Server(Server),
    Baseline(Server),
    Etcd(Etcd),
}

impl System {
    fn name(&self) -> &'static str {
        match self {
            System::Server(_) => SERVER,
            System::Baseline(_) => "baseline",
            System::Etcd(_) => "etcd",
        }
    }

    fn nodes(&self) -> Vec<&Program> {
        match self {
            System::Server(server) | System::Baseline(server) => server.processes.nodes().collect(),
            System::Etcd(etcd) => etcd.processes.nodes().collect(),
        }
    }

    /// Returns the CPU time of all nodes.
    fn cpu_time(&self) -> Result<Duration> {
        let time = |node: &Program| Ok(ClockId::pid_cpu_clock_id(node.pid()?)?.now()?.into());
        self.nodes()
            .into_iter()
            .map::<Result<Duration>, _>(time)
            .sum()
    }

    /// Returns the address of each node, in the order of `nodes`.
    fn addresses(&self) -> Vec<Address> {
        match self {
            System::Server(server) | System::Baseline(server) => {
                let addresses = server.nodes.iter().map(|node| node.redis.clone());
                addresses.map(Address::Redis).collect()
            }
            System::Etcd(etcd) => etcd.clients.iter().cloned().map(Address::Etcd).collect(),
        }
    }

    async fn leader(&self) -> Result<Address> {
        match self {
            System::Server(server) | System::Baseline(server) => {
                Ok(Address::Redis(server.leader().await?))
            }
            System::Etcd(etcd) => Ok(Address::Etcd(etcd.leader().await?)),
        }
    }

    /// Connects clients to the leader.
    async fn clients(&self, count: usize) -> Result<Vec<Client>> {
        let leader = self.leader().await?;
        let mut clients = Vec::with_capacity(count);
        for _ in 0..count {
            clients.push(leader.connect().await?);
        }
        Ok(clients)
    }

    /// Kills or stops the leader while clients write at a follower.
    async fn fail_over(&self, fault: Fault, time: Duration) -> Result<Failover> {
        let leader = self.leader().await?;
        let mut followers = Vec::from_iter(self.addresses().into_iter().zip(self.nodes()));
        let position = followers.iter().position(|(address, _)| *address == leader);
        let (_, victim) = followers.remove(position.context("the leader is no known node")?);

        let (follower, _) = followers.first().context("the cluster has no follower")?;
        failover::measure(self.name(), fault, victim, follower, time).await
    }
}

/// Runs the benchmark.
pub fn run(args: &Args) -> Result<()> {
    let runtime = Runtime::new().context("starting the runtime")?;
    std::fs::create_dir_all(&args.out)?;
    let etcd = version_of(&args.etcd);
    if etcd.is_none() {
        eprintln!(
            "skipped etcd: {} does not run; `scripts/setup bench` installs it on Debian",
            args.etcd.display()
        );
    }

    let mut report = Report::new(args, etcd.clone());
    for dir in &args.dirs {
        std::fs::create_dir_all(dir)?;
        let mut disk = Disk::new(dir)?;
        println!("{}", disk.line());
        measure(args, &runtime, dir, etcd.is_some(), &mut disk)?;
        measure_failovers(args, &runtime, dir, etcd.is_some(), &mut disk)?;
        report.add(disk);
        // The report is saved after each directory, because the next one may be too small.
        report.write(&args.out)?;
    }
    report.print(&args.out);
    Ok(())
}

/// Measures all systems with their data in `dir`.
fn measure(
    args: &Args,
    runtime: &Runtime,
    dir: &Path,
    has_etcd: bool,
    disk: &mut Disk,
) -> Result<()> {
    let data = tempfile::tempdir_in(dir)?;
    let systems = runtime.block_on(start(args, data.path(), has_etcd))?;
    let mut load = Load {
        runtime,
        dir,
        burst: Duration::from_millis(args.burst_ms),
        bursts: 0,
    };
    for system in &systems {
        load.turn(
            system,
            Workload::Puts {
                clients: WARM_UP_CLIENTS,
            },
        )?;
    }

    let bar = progress(args)?;
    for clients in args.clients.iter().copied() {
        let workload = Workload::Puts { clients };
        let rows = load.all_runs(args, &systems, workload, &bar)?;
        for (system, mut row) in systems.iter().zip(rows) {
            // The counts come from a turn of their own, because counting slows the nodes down.
            let puts = || Ok(load.turn(system, workload)?.0.latencies.len());
            row.activity = activity::count(&system.nodes(), puts)?;
            bar.suspend(|| println!("{}", row.line()));
            disk.add(row);
        }
    }

    let workload = Workload::Gets {
        writers: args.writers,
    };
    for row in load.all_runs(args, &systems, workload, &bar)? {
        bar.suspend(|| println!("{}", row.line_of_gets()));
        disk.add_gets(row);
    }
    bar.finish_and_clear();
    Ok(())
}

/// Kills and stops a leader of each system once per run. Each fault has new clusters.
fn measure_failovers(
    args: &Args,
    runtime: &Runtime,
    dir: &Path,
    has_etcd: bool,
    disk: &mut Disk,
) -> Result<()> {
    let time = Duration::from_millis(args.failover_ms);

    for _ in 0..args.runs {
        for fault in [Fault::Kill, Fault::Silence] {
            let data = tempfile::tempdir_in(dir)?;
            for system in runtime.block_on(start(args, data.path(), has_etcd))? {
                let failover = runtime.block_on(system.fail_over(fault, time))?;
                println!("{}", failover.line());
                disk.add_failover(failover);
            }
        }
    }
    Ok(())
}

async fn start(args: &Args, dir: &Path, has_etcd: bool) -> Result<Vec<System>> {
    let server = Server::start(&server::program(args)?, &dir.join("server"))?;
    let mut systems = vec![System::Server(server)];
    if let Some(program) = &args.baseline {
        systems.push(System::Baseline(Server::start(
            program,
            &dir.join("baseline"),
        )?));
    }
    if has_etcd {
        let etcd = Etcd::start(&args.etcd, &dir.join("etcd")).await?;
        systems.push(System::Etcd(etcd));
    }
    Ok(systems)
}

/// Returns what a program prints about its version first; `None` if it does not run.
fn version_of(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().next().unwrap_or_default();
    output.status.success().then(|| line.to_owned())
}

fn progress(args: &Args) -> Result<ProgressBar> {
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} runs, {msg}")?;
    let workloads = args.clients.len() as u64 + 1;
    let runs = workloads * u64::from(args.runs);
    Ok(ProgressBar::new(runs).with_style(style))
}

/// The load. The number of the last burst is part of its keys, so that no key is written twice.
struct Load<'a> {
    runtime: &'a Runtime,
    /// A directory on the disk of the systems.
    dir: &'a Path,
    burst: Duration,
    bursts: u64,
}

impl Load<'_> {
    /// Returns the burst and the CPU time of the nodes during it.
    fn turn(&mut self, system: &System, workload: Workload) -> Result<(Burst, Duration)> {
        self.bursts += 1;
        let number = self.bursts;
        let length = self.burst;
        self.runtime
            .block_on(async {
                let clients = system.clients(workload.clients()).await?;
                let before = system.cpu_time()?;
                let burst = load::burst(clients, workload, number, length).await?;
                anyhow::Ok((burst, system.cpu_time()?.saturating_sub(before)))
            })
            .with_context(|| format!("{workload:?} on {}", system.name()))
    }

    /// Returns the medians of all runs of a workload, in the order of `systems`.
    fn all_runs(
        &mut self,
        args: &Args,
        systems: &[System],
        workload: Workload,
        bar: &ProgressBar,
    ) -> Result<Vec<Row>> {
        let mut runs = Vec::new();
        for run in 0..args.runs {
            runs.push(self.run(args, systems, workload, run, bar)?);
        }

        let names = Vec::from_iter(systems.iter().map(System::name));
        Ok(medians(workload.clients(), &names, &runs))
    }

    /// Measures all systems in turns with one workload.
    fn run(
        &mut self,
        args: &Args,
        systems: &[System],
        workload: Workload,
        run: u32,
        bar: &ProgressBar,
    ) -> Result<Vec<Row>> {
        let clients = workload.clients();
        bar.set_message(format!("{clients} clients"));
        let mut pace = Pace::new(self.dir, PAUSE, RECOVERY)?;
        let mut measured: Vec<_> = systems
            .iter()
            .map(|system| (system, (Samples::default(), Vec::new())))
            .collect();

        let seed = args.seed + u64::from(run);
        take_turns(
            &mut measured,
            args.rounds,
            seed,
            |(system, (samples, cpu_us))| {
                pace.wait()?;
                let (burst, used) = self.turn(system, workload)?;
                cpu_us.push(used.as_secs_f64() * 1e6 / burst.latencies.len() as f64);
                let per_s = burst.latencies.len() as f64 / burst.elapsed.as_secs_f64();
                let nanos = burst.latencies.iter().map(|nanos| *nanos as f64);
                samples.add(nanos, Some(per_s));
                Ok(())
            },
        )?;
        bar.inc(1);

        let row = |(system, (samples, cpu_us)): (&System, (Samples, Vec<f64>))| {
            let summary = samples.summary();
            Row {
                clients,
                system: system.name(),
                per_s: summary.per_s.unwrap_or_default(),
                p50_us: summary.p50_us,
                p99_us: summary.p99_us,
                cpu_us: median(cpu_us),
                activity: None,
            }
        };
        Ok(measured.into_iter().map(row).collect())
    }
}

/// Returns the medians of several runs, separately for each field.
fn medians(clients: usize, systems: &[&'static str], runs: &[Vec<Row>]) -> Vec<Row> {
    let row = |system: &'static str| {
        let median_of = |field: fn(&Row) -> f64| {
            let rows = runs.iter().flatten();
            median(rows.filter(|row| row.system == system).map(field).collect())
        };
        Row {
            clients,
            system,
            per_s: median_of(|row| row.per_s),
            p50_us: median_of(|row| row.p50_us),
            p99_us: median_of(|row| row.p99_us),
            cpu_us: median_of(|row| row.cpu_us),
            activity: None,
        }
    };
    systems.iter().map(|system| row(system)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_separate_for_each_field() {
        let row = |system, per_s, p50_us| Row {
            clients: 4,
            system,
            per_s,
            p50_us,
            p99_us: 3.0,
            cpu_us: 4.0,
            activity: None,
        };
        let runs = [
            vec![row("a", 10.0, 1.0), row("b", 7.0, 2.0)],
            vec![row("a", 30.0, 900.0), row("b", 7.0, 2.0)],
            vec![row("a", 20.0, 5.0), row("b", 7.0, 2.0)],
        ];
        let rows = medians(4, &["a", "b"], &runs);
        let found: Vec<_> = rows
            .iter()
            .map(|row| (row.system, row.per_s, row.p50_us))
            .collect();
        assert_eq!(found, [("a", 20.0, 5.0), ("b", 7.0, 2.0)]);
    }
}
