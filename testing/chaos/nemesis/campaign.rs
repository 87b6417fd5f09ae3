//! The command line and the series of histories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum, value_parser};

use crate::cluster::Cluster;
use crate::faults::run_rounds;
use crate::history::{Counts, History, Violation};
use crate::plan::{Fault, Plan};
use crate::plot;
use crate::protocol::{Control, Kind};
use crate::run::run_history;
use crate::summary::Summary;
use crate::volume::Images;

/// The histories within which the checker has to reject a control. A mistake can stay harmless, or
/// stop a node before a client sees it.
const CONTROL_HISTORIES_MAX: u64 = 5;

/// Runs clusters under faults, and checks that their histories are linearizable.
#[derive(Parser)]
#[command(args_override_self = true)]
pub struct Arguments {
    /// The number of histories. Each has a new cluster, and takes about 30 seconds, or with the
    /// gRPC runtime two minutes.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..))]
    histories: u64,
    /// Begins new histories for this time instead.
    #[arg(long, conflicts_with = "histories", value_parser = value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// Begins further histories until each kind of member has met this many power cuts.
    #[arg(long, default_value_t = 0)]
    power_cuts: usize,
    /// The seed of the first history. It fixes the faults, but not the timing of the processes.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The faults of each history, separated by commas [default: each that this machine allows].
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The kind of the members [default: each seed runs with all].
    #[arg(long)]
    members: Option<Kind>,
    /// Delays each fdatasync [default: 50 with every third seed, and otherwise 0].
    #[arg(long, value_parser = value_parser!(u64).range(..=100))]
    sync_millis: Option<u64>,
    /// Plants a mistake, and succeeds only if the checker rejects a history.
    #[arg(
        long,
        conflicts_with_all = ["faults", "histories", "minutes", "power_cuts", "sync_millis"]
    )]
    control: Option<Control>,
    /// The directory for the plots, and for the files of a failed history.
    #[arg(long, default_value = "target/nemesis")]
    out: PathBuf,
}

impl Arguments {
    /// Refuses a fault that the selected members would never meet.
    fn check_faults(&self) -> Result<()> {
        if let Some(kind) = self.members
            && let Some(fault) = self.faults.iter().find(|fault| !fault.applies_to(kind))
        {
            bail!(
                "the fault {} does not apply to {}; leave it out, or pass other --members",
                flag_value(fault),
                flag_value(&kind)
            );
        }
        Ok(())
    }

    fn selects(&self, kind: Kind) -> bool {
        self.members.is_none_or(|selected| selected == kind)
    }

    fn has_run_long_enough(&self, histories: u64, start: Instant) -> bool {
        match self.minutes {
            Some(minutes) => start.elapsed().as_secs() / 60 >= minutes,
            None => histories >= self.histories,
        }
    }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    arguments.check_faults()?;

    let out = &arguments.out;
    fs::create_dir_all(out)
        .with_context(|| format!("cannot create {}; pass another --out", out.display()))?;

    let mut faults = arguments.faults.clone();
    let images = Images::new(out);
    if let Err(error) = &images {
        let needs_image = matches!(arguments.control, Some(Control::NoSync | Control::EarlyAck))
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
        summaries: BTreeMap::new(),
    };
    match arguments.control {
        Some(control) => campaign.run_control(control),
        None => campaign.run_histories(&faults),
    }
}

struct Campaign<'a> {
    arguments: &'a Arguments,
    images: Option<Images>,
    summaries: BTreeMap<Kind, Summary>,
}

impl Campaign<'_> {
    /// Runs histories until the first failure.
    fn run_histories(&mut self, faults: &[Fault]) -> Result<()> {
        let arguments = self.arguments;
        let mut kinds = Kind::value_variants().to_vec();
        kinds.retain(|kind| arguments.selects(*kind));
        kinds.retain(|kind| faults.iter().any(|fault| fault.applies_to(*kind)));
        ensure!(
            !kinds.is_empty(),
            "these faults need the gRPC runtime, which this program lacks; use make nemesis"
        );
        ensure!(
            arguments.power_cuts == 0 || faults.iter().any(|fault| fault.is_power_cut()),
            "none of the faults is a power cut; add one, run as root, or leave out --power-cuts"
        );

        let start = Instant::now();
        for (histories, kind) in (0..).zip(kinds.iter().cycle()) {
            let mut cuts = self.summaries.values().map(Summary::power_cuts);
            let lacks_cuts = cuts.any(|cuts| cuts < arguments.power_cuts);
            if arguments.has_run_long_enough(histories, start) && !lacks_cuts {
                break;
            }
            let seed = arguments.seed.wrapping_add(histories / kinds.len() as u64);
            self.run_seed(seed, *kind, faults)?;
        }

        for (kind, summary) in &self.summaries {
            println!("\nmembers: {}", flag_value(kind));
            summary.print(*kind);
        }
        println!("\nplots: {}", arguments.out.display());
        Ok(())
    }

    /// Runs one history with those of `faults` that apply to its members.
    fn run_seed(&mut self, seed: u64, kind: Kind, faults: &[Fault]) -> Result<()> {
        let mut faults = faults.to_vec();
        faults.retain(|fault| fault.applies_to(kind));

        let mut plan = Plan::new(seed, kind, &faults);
        if let Some(millis) = self.arguments.sync_millis {
            plan.setup.sync_delay = Duration::from_millis(millis);
        }

        let flags = format!(
            "--histories 1 --members {} --sync-millis {} --faults {}",
            flag_value(&kind),
            plan.setup.sync_delay.as_millis(),
            Vec::from_iter(faults.iter().map(flag_value)).join(",")
        );
        self.run_and_report(&plan, &flags)
    }

    fn run_control(&mut self, control: Control) -> Result<()> {
        let name = flag_value(&control);
        let mut kinds = control.kinds().iter().copied();
        let Some(kind) = kinds.find(|kind| self.arguments.selects(*kind)) else {
            bail!("the control {name} does not apply to these members; leave out --members");
        };

        let flags = format!("--control {name} --members {}", flag_value(&kind));
        for offset in 0..CONTROL_HISTORIES_MAX {
            let plan = Plan::of_control(self.arguments.seed.wrapping_add(offset), kind, control);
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
        let kind = plan.setup.kind;
        let name = format!("seed-{seed}-{}", flag_value(&kind));
        let out = &self.arguments.out;
        let repeat = format!("make nemesis SEED={seed} NEMESIS=\"{flags}\"");

        // The repetition of a seed must not replace the evidence of its failure.
        let dir = tempfile::TempDir::with_prefix_in(format!("{name}-"), out)?.keep();
        fs::write(dir.join("plan.txt"), format!("{repeat}\n{plan:#?}\n"))?;

        let cluster = Cluster::new(plan, self.images.as_ref(), &dir)?;
        #[cfg(feature = "grpc")]
        if kind == Kind::Grpc {
            crate::certificates::issue(&cluster.certificates, plan.nodes_max())?;
        }
        run_history(&cluster, || run_rounds(&cluster));

        let history = cluster.history.lock();
        let verdict = history.check();
        self.summaries.entry(kind).or_default().add(&history);

        let result = if verdict.is_ok() {
            "linearizable"
        } else {
            "FAILED"
        };
        let line = format!("{}: {result}", describe(plan, &history));
        println!("{line}");

        if verdict.is_ok() {
            plot::draw(&history, &line, &out.join(format!("{name}.svg")))?;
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
        "seed {}, {}, {} nodes, data in {place}, {} faults, {swaps} swaps, {reads} reads, {snapshots} snapshots",
        plan.seed,
        flag_value(&plan.setup.kind),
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
