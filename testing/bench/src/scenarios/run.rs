//! The scenarios, and the state that they share.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use raft_rocks_bench::report;
use raft_rocks_bench::results::Results;

use crate::clients::{Model, Shape};
use crate::contenders::System;
use crate::entries::Noise;
use crate::logs::{End, Logs};
use crate::settings::Settings;

/// A named measurement.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Name in reports and for `--scenario`.
    pub name: &'static str,
    pub kind: Kind,
}

/// The measurement of a scenario.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Appends on the disk.
    Append(Shape),
    /// Appends in RAM, where only CPU time counts.
    AppendCpu(Shape),
    /// Appends on the disk to many groups, of which a few get most entries.
    Skewed,
    /// Reads of entries that are not cached.
    ReadCold,
    /// Appends during cold reads for a lagging follower.
    CatchUp,
    /// The open of an applied log of `Settings::log_entries` entries.
    Open(End),
    /// A load of `steady` with its arguments, and the systems that take part.
    Steady(&'static str, &'static [System]),
    /// A load like that of [`Kind::Steady`], on the network volume.
    Volume(&'static str, &'static [System]),
}

const ENGINES: &[System] = &[System::RaftRocks, System::RaftEngine];
const SUBMITTERS: &[System] = &[System::RaftRocks, System::RaftEngineWriter];
const DATABASES: &[System] = &[System::RocksdbTuned, System::RocksdbUntuned];
const STORES: &[System] = &[
    System::RaftRocks,
    System::RaftEngine,
    System::RocksdbTuned,
    System::RocksdbUntuned,
];
const COMPRESSORS: &[System] = &[System::RaftRocks, System::RaftEngine, System::RocksdbTuned];
const OPENERS: &[System] = &[
    System::RaftRocks,
    System::RaftRocksQuick,
    System::RaftEngine,
];

// These loads run both on the disk and on the network volume.
const FEW_ARRIVALS: &str = "arrivals --per-second=500";
const MANY_ARRIVALS: &str = "arrivals --per-second=4000";
const RETURNING_CLIENTS: &str = "arrivals --clients=32";
const SMALL_TEXTS: &str = "paced --text --entry-bytes=512 --live-mib=64 --aged-mib=448 \
                           --written-mib=704 --mib-per-second=0 --append-kib=512";
const LARGE_TEXTS: &str = "paced --text --entry-bytes=16384 --live-mib=64 --aged-mib=448 \
                           --written-mib=704 --mib-per-second=0 --append-kib=512";

const fn scenario(name: &'static str, kind: Kind) -> Scenario {
    Scenario { name, kind }
}

/// All scenarios in the order of a run.
pub const SCENARIOS: &[Scenario] = &[
    scenario(
        "append_sync_1x256_g1",
        Kind::Append(Shape::ready(1, 256, 1)),
    ),
    scenario(
        "append_sync_64x256_g1",
        Kind::Append(Shape::ready(64, 256, 1)),
    ),
    scenario(
        "append_sync_1x256_g8",
        Kind::Append(Shape::ready(1, 256, 8)),
    ),
    scenario(
        "append_sync_1x256_g32",
        Kind::Append(Shape::ready(1, 256, 32)),
    ),
    scenario(
        "append_sync_1x256_g128",
        Kind::Append(Shape::ready(1, 256, 128)),
    ),
    scenario("entries_sync_1x256_g1", Kind::Append(Shape::new(1, 256, 1))),
    scenario(
        "entries_sync_1x256_g128",
        Kind::Append(Shape::new(1, 256, 128)),
    ),
    scenario("append_cpu_1x256", Kind::AppendCpu(Shape::ready(1, 256, 1))),
    scenario(
        "append_cpu_64x256",
        Kind::AppendCpu(Shape::ready(64, 256, 1)),
    ),
    scenario("append_skewed_g1024", Kind::Skewed),
    scenario("read_cold_1000x256", Kind::ReadCold),
    scenario("catch_up", Kind::CatchUp),
    scenario("open_1m_256", Kind::Open(End::Closed)),
    scenario("open_killed_1m_256", Kind::Open(End::Killed)),
    scenario(
        "steady_policies",
        Kind::Steady("policies", &[System::RaftRocks]),
    ),
    scenario("steady_first_writes", Kind::Steady("first-writes", ENGINES)),
    scenario("steady_paced_g1", Kind::Steady("paced", ENGINES)),
    scenario(
        "steady_paced_g64",
        Kind::Steady("paced --groups=64", ENGINES),
    ),
    scenario(
        "steady_short_log",
        Kind::Steady(
            "sliding --groups=1 --live-mib=4 --written-mib=300 --mib-per-second=50 \
             --entry-bytes=256 --append-bytes=4096",
            ENGINES,
        ),
    ),
    scenario("steady_long_log", Kind::Steady("sliding", ENGINES)),
    scenario("steady_short_killed", Kind::Steady("killed", ENGINES)),
    scenario(
        "steady_long_killed",
        Kind::Steady(
            "killed --groups=64 --entries=1 --live-mib=1024 --written-mib=1024 --levels=1",
            OPENERS,
        ),
    ),
    scenario(
        "steady_unapplied_killed",
        Kind::Steady(
            "killed --groups=64 --live-mib=500 --written-mib=500 --levels=1 --unapplied",
            ENGINES,
        ),
    ),
    scenario(
        "steady_arrivals_500",
        Kind::Steady(FEW_ARRIVALS, SUBMITTERS),
    ),
    scenario(
        "steady_arrivals_4000",
        Kind::Steady(MANY_ARRIVALS, SUBMITTERS),
    ),
    scenario(
        "steady_clients_32",
        Kind::Steady(RETURNING_CLIENTS, SUBMITTERS),
    ),
    scenario("steady_text_512", Kind::Steady(SMALL_TEXTS, COMPRESSORS)),
    scenario("steady_text_16k", Kind::Steady(LARGE_TEXTS, COMPRESSORS)),
    scenario(
        "volume_young",
        Kind::Volume("first-writes --entry-bytes=4096 --appends=300", STORES),
    ),
    // Each contender that can reuse its files does so after the `--aged-mib` of these three loads.
    scenario(
        "volume_aged",
        Kind::Volume(
            "first-writes --entry-bytes=4096 --appends=300 --aged-mib=136",
            STORES,
        ),
    ),
    scenario(
        "volume_unlimited",
        Kind::Volume(
            "paced --live-mib=64 --aged-mib=384 --written-mib=768 --mib-per-second=0 --append-kib=512",
            STORES,
        ),
    ),
    scenario(
        "volume_paced",
        Kind::Volume(
            "paced --live-mib=64 --aged-mib=384 --written-mib=640 --mib-per-second=30 --append-kib=256",
            STORES,
        ),
    ),
    scenario("volume_killed", Kind::Volume("killed", ENGINES)),
    scenario(
        "volume_arrivals_500",
        Kind::Volume(FEW_ARRIVALS, SUBMITTERS),
    ),
    scenario(
        "volume_arrivals_4000",
        Kind::Volume(MANY_ARRIVALS, SUBMITTERS),
    ),
    scenario(
        "volume_clients_32",
        Kind::Volume(RETURNING_CLIENTS, SUBMITTERS),
    ),
    scenario("volume_text_512", Kind::Volume(SMALL_TEXTS, COMPRESSORS)),
    scenario("volume_text_16k", Kind::Volume(LARGE_TEXTS, COMPRESSORS)),
];

impl Scenario {
    /// Returns the directory on the disk that a steady load measures.
    pub fn dir<'a>(&self, settings: &'a Settings) -> Result<&'a Path> {
        let Kind::Volume(..) = self.kind else {
            return Ok(&settings.dir);
        };

        let dir = settings.volume_dir.as_deref();
        dir.context("it needs --volume-dir, or `make bench VOLUME=ext4`")
    }

    /// Returns those of `systems` that take part.
    pub fn participants(&self, systems: &[System]) -> Vec<System> {
        let takes_part = |system: &System| match self.kind {
            Kind::Append(shape) | Kind::AppendCpu(shape) => {
                Model::of(*system, shape.groups).is_some()
            }
            Kind::Skewed => matches!(
                system,
                System::RaftRocks
                    | System::RaftRocksBatch
                    | System::RaftEngineWriter
                    | System::RaftEngineBatch
                    | System::RocksdbTuned
                    | System::RocksdbUntunedBatch
            ),
            Kind::Open(..) => OPENERS.contains(system) || DATABASES.contains(system),
            Kind::ReadCold => ENGINES.contains(system) || DATABASES.contains(system),
            Kind::CatchUp => ENGINES.contains(system),
            Kind::Steady(_, systems) | Kind::Volume(_, systems) => systems.contains(system),
        };
        systems.iter().copied().filter(takes_part).collect()
    }

    /// Returns the number of turns per system.
    pub fn rounds(&self, settings: &Settings) -> u32 {
        match self.kind {
            Kind::Append(_)
            | Kind::AppendCpu(_)
            | Kind::Skewed
            | Kind::CatchUp
            | Kind::ReadCold => settings.rounds,
            Kind::Open(_) => settings.long_rounds,
            Kind::Steady(..) | Kind::Volume(..) => settings.steady_rounds,
        }
    }
}

/// The state that all scenarios share.
pub struct Run {
    pub settings: Settings,
    pub systems: Vec<System>,
    pub noise: Noise,
    pub logs: Logs,
    pub progress: ProgressBar,
    pub results: Results,
}

impl Run {
    /// Shows the scenario in the progress bar, lets `add_results` measure it, and prints its table.
    pub fn measure(
        &mut self,
        scenario: &Scenario,
        add_results: impl FnOnce(&mut Run, &Scenario) -> Result<()>,
    ) -> Result<()> {
        self.progress.set_message(scenario.name);
        add_results(self, scenario).with_context(|| format!("scenario {}", scenario.name))?;

        let table = report::table(&self.results, scenario.name);
        self.progress.suspend(|| print!("{table}"));
        Ok(())
    }

    /// Notes the time that was spent waiting for a throttled disk.
    pub fn note_wait(&mut self, waited: Duration) {
        if !waited.is_zero() {
            let seconds = waited.as_secs_f64();
            let note = format!("waited {seconds:.1} s for a throttled disk");
            self.results.notes.push(note);
        }
    }
}

/// Creates the progress bar of a run with `turns` turns.
pub fn progress_bar(turns: u64) -> Result<ProgressBar> {
    let style = "{elapsed_precise} [{bar:40}] {pos}/{len} {msg} (about {eta} left)";
    let bar = ProgressBar::new(turns);
    bar.set_style(ProgressStyle::with_template(style)?.progress_chars("=> "));
    Ok(bar)
}
