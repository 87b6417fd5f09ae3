//! The command line, the series of histories, and their summary.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum, value_parser};

use crate::cluster::Cluster;
use crate::history::{Counts, History, Violation};
use crate::plan::{Fault, Plan};
use crate::plot;
use crate::protocol::Control;
use crate::run::run_history;
use crate::volume::Images;

/// The histories within which the checker has to reject a control. A mistake can stay harmless, or
/// stop a node before a client sees it.
const CONTROL_HISTORIES_MAX: u64 = 5;

/// Runs clusters of DurableNode under faults, and checks that their histories are linearizable.
#[derive(Parser)]
#[command(args_override_self = true)]
pub struct Arguments {
    /// The number of histories. Each has a new cluster, and takes about 35 seconds.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    histories: u64,
    /// Begins new histories for this time instead.
    #[arg(long, conflicts_with = "histories", value_parser = value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// The seed of the first history. It fixes the faults, but not the timing of the processes.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The faults of each history, separated by commas [default: each that this machine allows].
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Plants a mistake, and succeeds only if the checker rejects a history.
    #[arg(long, conflicts_with_all = ["faults", "histories", "minutes"])]
    control: Option<Control>,
    /// The directory for the plots, and for the files of a failed history.
    #[arg(long, default_value = "target/nemesis")]
    out: PathBuf,
}

impl Arguments {
    fn is_complete(&self, histories: u64, start: Instant) -> bool {
        match self.minutes {
            Some(minutes) => start.elapsed().as_secs() / 60 >= minutes,
            None => histories >= self.histories,
        }
    }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let out = &arguments.out;
    fs::create_dir_all(out)
        .with_context(|| format!("cannot create {}; pass another --out", out.display()))?;

    let mut faults = arguments.faults.clone();
    let images = Images::new(out);
    if let Err(error) = &images {
        let needs_image = arguments.control == Some(Control::NoSync)
            || faults.iter().any(|fault| fault.needs_image());
        ensure!(
            !needs_image,
            "power cuts and full disks need disk images ({error}); run as root"
        );
        println!("left out: power cuts and full disks, which need disk images ({error})");
    }
    if faults.is_empty() {
        faults.extend(Fault::value_variants());
        faults.retain(|fault| images.is_ok() || !fault.needs_image());
    }

    let mut campaign = Campaign {
        arguments,
        images: images.ok(),
        counts: Vec::new(),
        strikes: Vec::new(),
    };
    match arguments.control {
        Some(control) => campaign.run_control(control),
        None => campaign.run_histories(&faults),
    }
}

struct Campaign<'a> {
    arguments: &'a Arguments,
    images: Option<Images>,
    /// The counts of each history so far.
    counts: Vec<Counts>,
    /// The faults of all histories so far.
    strikes: Vec<Fault>,
}

impl Campaign<'_> {
    /// Runs histories until the first failure.
    fn run_histories(&mut self, faults: &[Fault]) -> Result<()> {
        let names = Vec::from_iter(faults.iter().map(flag_value));
        let flags = format!("--histories 1 --faults {}", names.join(","));

        let start = Instant::now();
        let mut seed = self.arguments.seed;
        while !self.arguments.is_complete(self.counts.len() as u64, start) {
            self.run_and_report(&Plan::new(seed, faults), &flags)?;
            seed = seed.wrapping_add(1);
        }

        self.print_summary(faults);
        Ok(())
    }

    fn run_control(&mut self, control: Control) -> Result<()> {
        let flags = format!("--control {}", flag_value(&control));
        for offset in 0..CONTROL_HISTORIES_MAX {
            let plan = Plan::of_control(self.arguments.seed.wrapping_add(offset), control);
            match self.run_and_report(&plan, &flags) {
                Err(error) if error.is::<Violation>() => {
                    println!("the checker has rejected the control, as it must: {error}");
                    return Ok(());
                }
                Err(error) => println!("the control has failed without the checker: {error:#}"),
                Ok(()) => {}
            }
        }
        bail!("the checker has rejected none of {CONTROL_HISTORIES_MAX} histories of the control")
    }

    /// Runs a history, prints its line and draws its plot. Keeps its files unless it passes.
    fn run_and_report(&mut self, plan: &Plan, flags: &str) -> Result<()> {
        let seed = plan.seed;
        let out = &self.arguments.out;
        let repeat = format!("make nemesis SEED={seed} NEMESIS=\"{flags}\"");

        // The repetition of a seed must not replace the evidence of its failure.
        let dir = tempfile::TempDir::with_prefix_in(format!("seed-{seed}-"), out)?.keep();
        fs::write(dir.join("plan.txt"), format!("{repeat}\n{plan:#?}\n"))?;

        let cluster = Cluster::new(plan, self.images.as_ref(), &dir)?;
        run_history(&cluster, plan);

        let history = cluster.history.lock();
        let verdict = history.check();
        self.counts.push(history.counts);
        self.strikes
            .extend(history.strikes.iter().map(|strike| strike.fault));

        let result = if verdict.is_ok() {
            "linearizable"
        } else {
            "FAILED"
        };
        let line = format!("{}: {result}", describe(plan, &history));
        println!("{line}");

        if verdict.is_ok() {
            plot::draw(&history, &line, &out.join(format!("seed-{seed}.svg")))?;
            fs::remove_dir_all(&dir)?;
        } else {
            println!(
                "history, logs and stores: {}\nto repeat: {repeat}",
                dir.display()
            );
            if let Err(error) = save_evidence(&cluster, &history, &line, &dir) {
                eprintln!("some of these files are missing: {error:#}");
            }
        }
        verdict
    }

    fn print_summary(&self, faults: &[Fault]) {
        println!();
        for fault in Fault::value_variants() {
            if faults.contains(fault) {
                let count = self
                    .strikes
                    .iter()
                    .filter(|struck| *struck == fault)
                    .count();
                println!("{fault:<28}{count:>10}");
            } else {
                println!("{fault:<28}{:>10}", "left out");
            }
        }

        println!();
        let print_total = |name: &str, count: fn(&Counts) -> u64| {
            println!(
                "{name:<28}{:>10}",
                self.counts.iter().map(count).sum::<u64>()
            );
        };
        print_total("swaps acknowledged", |counts| counts.swaps as u64);
        print_total("reads served", |counts| counts.reads as u64);
        print_total("snapshots installed", |counts| counts.snapshots);
        print_total("their offers and chunks", |counts| counts.snapshot_messages);
        print_total("stops on full disks", |counts| counts.stops_on_full_disks);
        print_total("stores verified", |counts| counts.verified_stores);
        print_total("linearizable histories", |_| 1);

        println!("\nplots: {}", self.arguments.out.display());
    }
}

fn save_evidence(cluster: &Cluster, history: &History, title: &str, dir: &Path) -> Result<()> {
    history.save(&dir.join("history.txt"))?;
    plot::draw(history, title, &dir.join("latencies.svg"))?;
    cluster.save_stores()
}

fn describe(plan: &Plan, history: &History) -> String {
    let place = if plan.setup.has_data_in_store {
        "the store"
    } else {
        "memory"
    };
    let Counts {
        swaps,
        reads,
        snapshots,
        ..
    } = history.counts;
    format!(
        "seed {}, {} nodes, data in {place}, {} faults, {swaps} swaps, {reads} reads, {snapshots} snapshots",
        plan.seed,
        plan.setup.voters,
        history.strikes.len()
    )
}

/// Returns the name of a value on the command line.
fn flag_value(value: &impl ValueEnum) -> String {
    let name = value
        .to_possible_value()
        .map(|value| value.get_name().to_owned());
    name.unwrap_or_default()
}
