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
use raft_rocks_bench::disk::{Pace, SyncLatency};
use raft_rocks_bench::harness::{Samples, take_turns};
use raft_rocks_bench::results::Results;
use raft_rocks_bench::statistics::median;
use raft_rocks_bench::{machine, report};
use raft_rocks_testkit::cluster::Program;
use tokio::runtime::Runtime;

use crate::args::Args;
use crate::etcd::Etcd;
use crate::failover::Fault;
use crate::load::{Address, Burst, Client, Figures, VALUE_BYTES, Workload};
use crate::server::Server;
use crate::{failover, load, server};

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
            System::Server(_) => "raft-rocks-server",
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
    async fn fail_over(&self, fault: Fault, time: Duration) -> Result<Figures> {
        let leader = self.leader().await?;
        let mut followers = Vec::from_iter(self.addresses().into_iter().zip(self.nodes()));
        let position = followers.iter().position(|(address, _)| *address == leader);
        let (_, victim) = followers.remove(position.context("the leader is no known node")?);

        let (follower, _) = followers.first().context("the cluster has no follower")?;
        failover::measure(fault, victim, follower, time).await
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

    let mut results = Results {
        setting: describe_run(args),
        notes: Vec::from_iter(etcd.clone()),
        rows: Vec::new(),
    };
    for dir in &args.dirs {
        std::fs::create_dir_all(dir)?;
        results.notes.push(describe_disk(dir)?);
        measure(args, &runtime, dir, etcd.is_some(), &mut results)?;
        measure_failovers(args, &runtime, dir, etcd.is_some(), &mut results)?;
        // The report is saved after each directory, because the next one may be too small.
        report::write(&results, &args.out, "cluster")?;
    }

    println!("\n{}", report::introduction(&results));
    println!("{}: cluster.md, cluster.tsv", args.out.display());
    Ok(())
}

/// Describes the scale and the machine. The load average shows other users of the machine.
fn describe_run(args: &Args) -> String {
    let first_dir = args.dirs.first().cloned().unwrap_or_default();
    let machine = machine::describe(&first_dir, Path::new("/dev/shm"));
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    format!(
        "Scale: {} runs of {} turns of {} ms, values of {VALUE_BYTES} B. Machine: {machine}. \
         Load average: {}.",
        args.runs,
        args.rounds,
        args.burst_ms,
        load.trim()
    )
}

/// Measures the syncs of one file, and of three files at the same time, without the systems.
fn describe_disk(dir: &Path) -> Result<String> {
    let one = SyncLatency::measure(dir, 1)?;
    let three = SyncLatency::measure(dir, 3)?;
    Ok(format!(
        "{} ({}): a sync takes {:.1} us (p99 {:.1}), one of three {:.1} us (p99 {:.1})",
        dir.display(),
        machine::file_system(dir),
        one.p50_us,
        one.p99_us,
        three.p50_us,
        three.p99_us
    ))
}

/// The figures of all runs of a scenario, by system.
#[derive(Default)]
struct Runs(Vec<(&'static str, Vec<Figures>)>);

impl Runs {
    fn push(&mut self, system: &'static str, figures: Figures) {
        match self.0.iter_mut().find(|(name, _)| *name == system) {
            Some((_, runs)) => runs.push(figures),
            None => self.0.push((system, vec![figures])),
        }
    }

    /// Adds the runs to `results`, and prints their table.
    fn report(self, results: &mut Results, dir: &Path, load: &str) {
        let scenario = format!("{load} in {}", dir.display());
        for (system, runs) in self.0 {
            results.add_runs(&scenario, system, &runs);
        }
        print!("{}", report::table(results, &scenario));
    }
}

/// Measures all systems with their data in `dir`.
fn measure(
    args: &Args,
    runtime: &Runtime,
    dir: &Path,
    has_etcd: bool,
    results: &mut Results,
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
    let puts = args
        .clients
        .iter()
        .map(|&clients| Workload::Puts { clients });
    let gets = Workload::Gets {
        writers: args.writers,
    };
    for workload in puts.chain([gets]) {
        bar.set_message(workload.name());
        let mut runs = Runs::default();
        for run in 0..args.runs {
            load.run(args, &systems, workload, run, &mut runs)?;
            bar.inc(1);
        }
        bar.suspend(|| runs.report(results, dir, &workload.name()));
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
    results: &mut Results,
) -> Result<()> {
    let time = Duration::from_millis(args.failover_ms);

    for fault in [Fault::Kill, Fault::Silence] {
        let mut runs = Runs::default();
        for _ in 0..args.runs {
            let data = tempfile::tempdir_in(dir)?;
            for system in runtime.block_on(start(args, data.path(), has_etcd))? {
                let figures = runtime.block_on(system.fail_over(fault, time))?;
                runs.push(system.name(), figures);
            }
        }
        runs.report(results, dir, fault.name());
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

    /// Measures all systems in turns with one workload, and adds their figures to `runs`.
    fn run(
        &mut self,
        args: &Args,
        systems: &[System],
        workload: Workload,
        run: u32,
        runs: &mut Runs,
    ) -> Result<()> {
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

        for (system, (samples, cpu_us)) in measured {
            let mut figures = Figures::new();
            for (name, spread) in samples.figures() {
                figures.push((name, spread.value));
            }
            figures.push(("CPU time of all nodes per request, us", median(cpu_us)));
            runs.push(system.name(), figures);
        }
        Ok(())
    }
}
