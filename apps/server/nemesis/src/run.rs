//! Many histories under random faults.
//!
//! A history starts with a healthy cluster. Clients send operations during one to three faults;
//! then the cluster is healed, the history checked, and the replicas compared. A cluster serves
//! several histories, each with its own keys, so that terms, members and data on disk grow old.
//!
//! Faults come from a shuffled deck, so a run of sufficient length has them all. The seed
//! determines all random choices, but not the timing of messages.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use fastrand::Rng;
use indicatif::{ProgressBar, ProgressStyle};
use raft_rocks_testkit::environment::{rng_of_case, seed_or_random};
use raft_storage_conformance::linearizability::Operation;

use crate::checker::{check, describe};
use crate::cluster::{Cluster, Preload};
use crate::fault::{ForeignCluster, Injector, Kind};
use crate::history::{Action, Recorder};
use crate::load::{Load, Plan};
use crate::node::Flags;
use crate::process::Program;
use crate::report::Report;

/// An election takes 10 to 20 ticks.
const TICK_MS: u64 = 25;
/// The logs are short, so that restarted nodes sometimes need snapshots.
const KEEP_ENTRIES: u64 = 100;
const HISTORIES_PER_CLUSTER: u64 = 10;
/// Faults per history.
const FAULTS_MAX: usize = 3;
/// Injections of a fault until one must have had an effect.
const ATTEMPTS_MAX: usize = 12;
/// The number of nodes and the backend of successive clusters.
const CLUSTERS: [(usize, &str); 4] = [(3, "rocksdb"), (3, "memory"), (5, "rocksdb"), (5, "memory")];
const CLIENTS: usize = 6;
/// Operations to acknowledge before the first fault and after the last.
const ACKNOWLEDGED_MIN: u64 = 60;
/// Lines to print from the start and from the end of a finding.
const EDGE_LINES: usize = 15;

/// Arguments of `run`.
#[derive(Args, Clone, Debug)]
pub struct Arguments {
    /// Number of histories
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub histories: u64,
    /// Seed of all random choices [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Inject only faults whose names start with NAME; may be repeated
    #[arg(long, value_name = "NAME")]
    pub fault: Vec<String>,
    /// Run only this history, on a new cluster
    #[arg(long, value_name = "N")]
    pub only: Option<u64>,
    /// Continue after a violation, with a new cluster
    #[arg(long)]
    pub keep_going: bool,
    /// Directory for report.json and the data of failed clusters
    #[arg(long, value_name = "DIR", default_value = "target/nemesis")]
    pub out: PathBuf,
    /// The program of the nodes [default: this one]
    #[arg(long, value_name = "FILE", hide = true)]
    pub program: Option<PathBuf>,
    /// This program of an earlier version, with which each node starts; the N-th node is upgraded at its
    /// N-th restart
    #[arg(long, value_name = "FILE")]
    pub earlier: Option<PathBuf>,
}

/// Runs the histories and returns whether there are no violations and no missing faults.
///
/// # Errors
/// The arguments are invalid, or the report cannot be written.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let report = runtime.block_on(histories(arguments))?;
    report.print();
    report.write(&arguments.out.join("report.json"))?;
    Ok(report.is_clean())
}

/// Runs the histories in the current runtime.
///
/// # Errors
/// As [`run`].
pub async fn histories(arguments: &Arguments) -> Result<Report> {
    let is_selected = |kind: &Kind| {
        let mut names = arguments.fault.iter();
        arguments.fault.is_empty() || names.any(|name| kind.name().starts_with(name.as_str()))
    };
    let kinds: Vec<Kind> = Kind::ALL.into_iter().filter(is_selected).collect();
    ensure!(
        !kinds.is_empty(),
        "no fault has that name; the names are {}",
        Kind::ALL.map(Kind::name).join(", ")
    );

    let histories = arguments.histories;
    ensure!(histories > 0, "--histories must be at least 1");
    if let Some(only) = arguments.only {
        ensure!(
            only < histories,
            "--only must be at most {}; give --histories as in the first run",
            histories - 1
        );
    }

    std::fs::create_dir_all(&arguments.out).context("creating the output directory")?;
    let seed = seed_or_random(arguments.seed);

    let program = match &arguments.program {
        Some(program) => program.clone(),
        None => std::env::current_exe().context("finding this program")?,
    };
    let program = match arguments.earlier.clone() {
        Some(from) => Program::Upgraded { from, to: program },
        None => Program::File(program),
    };

    let mut run = Run {
        arguments: arguments.clone(),
        program,
        plans: deal(&kinds, arguments.histories, seed),
        report: Report::new(seed, &kinds),
        seed,
        cluster: None,
        foreign: None,
        last: None,
    };
    run.run_all().await?;
    Ok(run.report)
}

/// Chooses the faults of each history.
fn deal(kinds: &[Kind], histories: u64, seed: u64) -> Vec<Vec<Kind>> {
    let mut rng = Rng::with_seed(seed);
    let mut deck = Vec::new();
    let mut next = |rng: &mut Rng| {
        if deck.is_empty() {
            deck.extend_from_slice(kinds);
            rng.shuffle(&mut deck);
        }
        deck.pop()
    };

    let mut unused = kinds.len();
    let mut deal_one = |number| {
        // A short run has all faults too, if they fit.
        let needed = unused.saturating_sub(FAULTS_MAX * (histories - 1 - number) as usize);
        let count = (1 + rng.usize(..FAULTS_MAX)).max(needed.min(FAULTS_MAX));
        unused = unused.saturating_sub(count);
        (0..count).filter_map(|_| next(&mut rng)).collect()
    };
    (0..histories).map(&mut deal_one).collect()
}

struct Run {
    arguments: Arguments,
    program: Program,
    plans: Vec<Vec<Kind>>,
    report: Report,
    seed: u64,
    cluster: Option<Cluster>,
    foreign: Option<ForeignCluster>,
    /// The most recent history, for the report of a violation.
    last: Option<Arc<Recorder>>,
}

impl Run {
    async fn run_all(&mut self) -> Result<()> {
        let begun = Instant::now();
        let bar = ProgressBar::new(self.arguments.histories);
        bar.set_style(ProgressStyle::with_template(
            "{bar:30} {pos}/{len} histories {elapsed} {msg}",
        )?);
        bar.enable_steady_tick(Duration::from_millis(200));

        for (number, plan) in (0..).zip(self.plans.clone()) {
            if self.arguments.only.is_some_and(|only| only != number) {
                continue;
            }
            let names: Vec<_> = plan.iter().map(|kind| kind.name()).collect();
            let names = names.join(", ");
            bar.set_message(names.clone());

            let begun = Instant::now();
            let findings = self.run_history(number, &plan).await;
            let took = begun.elapsed();
            bar.set_position(number + 1);
            if bar.is_hidden() {
                println!("history {number}: {names}: {took:.1?}");
            }

            if !findings.is_empty() {
                let text = self.report_violation(number, &names, &findings)?;
                bar.suspend(|| print_edges(&text));
                if !self.arguments.keep_going {
                    break;
                }
            }
        }

        bar.finish_and_clear();
        self.report.seconds = begun.elapsed().as_secs();
        Ok(())
    }

    /// Keeps the data of the cluster and returns a text with the command that repeats the history.
    fn report_violation(
        &mut self,
        number: u64,
        names: &str,
        findings: &[String],
    ) -> Result<String> {
        let mut text = format!("VIOLATION in history {number} ({names})\n");
        for finding in findings {
            text.push_str(&format!("{finding}\n"));
        }

        if let Some(cluster) = self.cluster.take() {
            let kept = cluster.keep();
            std::fs::write(kept.join("findings.txt"), &text).context("writing findings.txt")?;
            std::fs::write(kept.join("history.txt"), self.last_history())
                .context("writing history.txt")?;
            text.push_str(&format!("kept: {}\n", kept.display()));
        }

        let seed = self.seed;
        let histories = self.arguments.histories;
        let faults = self
            .arguments
            .fault
            .iter()
            .map(|name| format!(" --fault {name}"));
        let faults: String = faults.collect();
        text.push_str(&format!(
            "repeat: make server-nemesis NEMESIS=\"--seed {seed} --histories {histories}{faults} --only \
             {number}\", or without --only from the first history on"
        ));
        self.report.violations.push(text.clone());
        Ok(text)
    }

    /// Returns the last history with one operation per line.
    fn last_history(&self) -> String {
        let operations = self.last.as_ref().map(|last| last.operations());
        let mut operations = operations.unwrap_or_default();
        operations.sort_by_key(|operation| operation.invoked);
        let line = |operation: &Operation<Action>| {
            format!("key {}: {}\n", operation.key, describe(operation))
        };
        operations.iter().map(line).collect()
    }

    /// Runs a history and returns the findings.
    async fn run_history(&mut self, number: u64, plan: &[Kind]) -> Vec<String> {
        let turn = (number / HISTORIES_PER_CLUSTER) as usize % CLUSTERS.len();
        let (size, backend) = CLUSTERS.get(turn).copied().unwrap_or(CLUSTERS[0]);
        if number.is_multiple_of(HISTORIES_PER_CLUSTER) {
            self.cluster = None;
        }
        let cluster = match self.cluster.take() {
            Some(cluster) => Ok(cluster),
            None => {
                let flags = Flags {
                    backend,
                    ..Flags::new(TICK_MS, KEEP_ENTRIES)
                };
                Cluster::start(
                    &self.program,
                    &self.arguments.out,
                    size,
                    &flags,
                    Preload::Shim,
                )
                .await
            }
        };
        let mut cluster = match cluster {
            Ok(cluster) => cluster,
            Err(e) => return vec![format!("starting {size} nodes: {e:#}")],
        };

        let mut rng = rng_of_case(self.seed, number);
        let clients = Plan {
            prefix: format!("h{number}"),
            clients: CLIENTS,
            think: Duration::from_millis(8),
            seed: rng.u64(..),
        };
        let load = Load::start(&clients, cluster.clients());

        let mut findings = Vec::new();
        let injected = self.inject(&mut cluster, &load, &mut rng, plan).await;
        let recorder = load.stop().await;
        let checked = match injected {
            Ok(()) => self.check(&mut cluster, &recorder, &clients.prefix).await,
            Err(e) => Err(e),
        };

        match checked {
            Ok(violations) => findings.extend(violations),
            Err(e) => findings.push(format!("{e:#}")),
        }
        findings.extend(cluster.failure());
        self.report.add(&recorder);
        self.last = Some(recorder);
        self.cluster = Some(cluster);
        findings
    }

    async fn inject(
        &mut self,
        cluster: &mut Cluster,
        load: &Load,
        rng: &mut Rng,
        plan: &[Kind],
    ) -> Result<()> {
        load.wait_for_acknowledged(ACKNOWLEDGED_MIN).await?;
        for kind in plan {
            self.inject_until_effective(cluster, load, rng, *kind)
                .await?;
        }
        cluster.heal()?;
        let healthy = cluster.wait_until_healthy().await;
        healthy.context("after the last fault")?;
        load.wait_for_acknowledged(ACKNOWLEDGED_MIN).await
    }

    /// Repeats a fault that had no effect, so that a history contains all faults of its plan.
    async fn inject_until_effective(
        &mut self,
        cluster: &mut Cluster,
        load: &Load,
        rng: &mut Rng,
        kind: Kind,
    ) -> Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let mut injector = Injector {
                cluster,
                load,
                rng,
                foreign: &mut self.foreign,
            };
            let had_effect = injector.inject(kind).await?;
            self.report.count(kind, had_effect);
            if !kind.lasts() {
                cluster.heal()?;
                let healthy = cluster.wait_until_healthy().await;
                healthy.with_context(|| format!("after {}", kind.name()))?;
            }
            if had_effect {
                return Ok(());
            }
        }
        bail!("{} had no effect in {ATTEMPTS_MAX} attempts", kind.name())
    }

    async fn check(
        &mut self,
        cluster: &mut Cluster,
        recorder: &Arc<Recorder>,
        prefix: &str,
    ) -> Result<Vec<String>> {
        let healthy = cluster.wait_until_healthy().await;
        healthy.context("after the last operation")?;
        let findings = check(recorder, prefix, &cluster.clients()).await?;
        self.report.lost += findings.lost.len();
        self.report.nonlinearizable += findings.nonlinearizable.len();
        self.report.undecided += findings.undecided.len();
        self.report.differences += findings.differences.len();

        let backend = cluster.node(0)?.flags.backend;
        *self.report.compared_keys.entry(backend).or_default() += findings.compared_keys;

        let expiry = recorder.expiring.findings(cluster.clocks_are_right);
        self.report.expiry += expiry.len();
        Ok([findings.lines(), expiry, cluster.differences()].concat())
    }
}

/// Prints the first and last lines; the files of the cluster have them all.
fn print_edges(text: &str) {
    let lines: Vec<&str> = text.lines().collect();
    let left_out = lines.len().saturating_sub(2 * EDGE_LINES);
    for (at, line) in lines.iter().enumerate() {
        if at == EDGE_LINES && left_out > 0 {
            println!("    .. {left_out} lines ..");
        }
        if at < EDGE_LINES || at >= EDGE_LINES + left_out {
            println!("{line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deal_uses_every_fault_before_repeating_one() {
        let plans = deal(&Kind::ALL, 200, 7);
        assert_eq!(plans, deal(&Kind::ALL, 200, 7));
        let mut dealt: Vec<Kind> = plans.into_iter().flatten().take(Kind::ALL.len()).collect();
        dealt.sort_unstable();
        assert_eq!(dealt, Kind::ALL);
    }
}
