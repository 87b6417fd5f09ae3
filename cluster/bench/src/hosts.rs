//! `hosts`: measures processes that each host a replica of many groups, and talk over gRPC.
//!
//! The hosts are children of this program. They execute one [`Order`] per line of their input, and
//! respond with one line.

mod child;
mod replicas;
mod usage;

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::unistd::Pid;
use raft_rocks_bench::harness::median;
use raft_rocks_cluster_testkit::free_address;

pub use self::child::serve;
use self::child::{Order, Progress};
pub use self::replicas::HostArgs;
use self::usage::Usage;
use crate::args::HostsArgs;

/// Idle time of the disk before a burst, and of the hosts before their idle time is measured.
const PAUSE: Duration = Duration::from_secs(1);

/// Runs the benchmark.
pub fn run(args: &HostsArgs) -> Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    let dir = tempfile::tempdir_in(&args.dir)?;
    let mut hosts = Hosts::start(args, dir.path())?;
    println!("{} groups x {} hosts", args.groups, args.hosts);
    hosts.wait(Duration::ZERO)?;
    let empty = hosts.usage()?;

    let begun = Instant::now();
    hosts.order(Order::Start)?;
    hosts.order(Order::Elect)?;
    println!("start: {:.1?}", begun.elapsed());

    measure_idle(args, &mut hosts, empty)?;
    if args.bursts > 0 {
        measure_writes(args, &mut hosts)?;
    }
    Ok(())
}

fn measure_idle(args: &HostsArgs, hosts: &mut Hosts, empty: Usage) -> Result<()> {
    let first = hosts.wait(PAUSE)?;
    let before = hosts.usage()?;
    let begun = Instant::now();
    let last = hosts.wait(Duration::from_millis(args.idle_ms))?;
    let seconds = begun.elapsed().as_secs_f64();
    let after = hosts.usage()?;

    let replicas = (args.groups * args.hosts) as f64;
    let cpu = after.cpu.saturating_sub(before.cpu);
    println!("threads per host: {}", after.threads.div_ceil(args.hosts));
    println!("ports per host: {}", after.ports.div_ceil(args.hosts));
    println!(
        "idle CPU time per replica: {:.1} us/s",
        cpu.as_secs_f64() * 1e6 / seconds / replicas
    );
    println!(
        "idle cores in use by all hosts: {:.2}",
        cpu.as_secs_f64() / seconds
    );
    println!(
        "memory per replica: {:.1} KiB, in addition to {} KiB per empty host",
        after.memory_kib.saturating_sub(empty.memory_kib) as f64 / replicas,
        empty.memory_kib / args.hosts
    );
    println!("elections while idle: {}", last.elections_since(&first));
    Ok(())
}

fn measure_writes(args: &HostsArgs, hosts: &mut Hosts) -> Result<()> {
    let in_flight = args.in_flight.unwrap_or(args.groups);
    let first = hosts.wait(Duration::ZERO)?;
    let before = hosts.usage()?;

    let mut rates = Vec::new();
    let mut writes = 0;
    let mut failures = 0;
    let mut elections = 0;
    for _ in 0..args.bursts {
        let time = Duration::from_millis(args.burst_ms);
        let begun = Instant::now();
        let burst = hosts.order(Order::Write { time, in_flight })?;
        rates.push(burst.writes as f64 / begun.elapsed().as_secs_f64());
        writes += burst.writes;
        failures += burst.failures;
        elections = hosts.wait(PAUSE)?.elections_since(&first);
    }

    let after = hosts.usage()?;
    let cpu = after.cpu.saturating_sub(before.cpu);
    println!(
        "durable writes per second: {:.0}, with {in_flight} in flight",
        median(rates)
    );
    println!(
        "CPU time of all hosts per write: {:.0} us, including the pauses",
        cpu.as_secs_f64() * 1e6 / writes as f64
    );
    println!("failed writes: {failures}");
    println!("elections under load: {elections}");
    println!(
        "threads per host after the load: {}",
        after.threads.div_ceil(args.hosts)
    );
    Ok(())
}

/// The processes of the hosts, which end with this value.
struct Hosts(Vec<(Child, BufReader<ChildStdout>)>);

impl Hosts {
    fn start(args: &HostsArgs, dir: &Path) -> Result<Hosts> {
        let addresses = (0..args.hosts).map(|_| Ok(free_address()?.to_string()));
        let addresses = addresses.collect::<Result<Vec<_>>>()?.join(",");
        let mut hosts = Hosts(Vec::new());
        for id in 1..=args.hosts {
            let mut child = Command::new(std::env::current_exe()?)
                .args(["host", "--addresses", &addresses])
                .args([format!("--id={id}"), format!("--groups={}", args.groups)])
                .arg(format!("--tick-ms={}", args.tick_ms))
                .arg("--dir")
                .arg(dir.join(id.to_string()))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            let output = child.stdout.take().context("a host has no output")?;
            hosts.0.push((child, BufReader::new(output)));
        }
        Ok(hosts)
    }

    /// Lets all hosts execute an order at the same time, and returns their combined progress.
    fn order(&mut self, order: Order) -> Result<Progress> {
        let order = serde_json::to_string(&order)?;
        for (child, _) in &mut self.0 {
            let input = child.stdin.as_mut().context("a host has no input")?;
            writeln!(input, "{order}")?;
        }

        let mut total = Progress::default();
        for (_, output) in &mut self.0 {
            let mut line = String::new();
            output.read_line(&mut line)?;
            let progress = serde_json::from_str(&line);
            total.add(&progress.with_context(|| format!("a host failed at {order}"))?);
        }
        Ok(total)
    }

    fn wait(&mut self, time: Duration) -> Result<Progress> {
        self.order(Order::Wait(time))
    }

    fn usage(&self) -> Result<Usage> {
        let pid = |(child, _): &(Child, _)| Ok(Pid::from_raw(child.id().try_into()?));
        Usage::of(&self.0.iter().map(pid).collect::<Result<Vec<_>>>()?)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for (child, _) in &mut self.0 {
            // The host may have failed.
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
