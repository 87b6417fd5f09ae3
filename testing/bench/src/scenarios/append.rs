//! Latency and throughput of appends.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use raft_rocks_bench::disk::{self, Pace};
use raft_rocks_bench::harness::{Samples, take_turns};
use tempfile::TempDir;

use super::run::{Kind, Run, Scenario};
use crate::clients::{self, Client, Model, Shape};
use crate::contenders::{self, Contender, Setup, Store};
use crate::logs::new_dir;

const WARM_UP: Shape = Shape::new(64, 1024, 1);

/// An open contender and its clients.
pub struct Instance {
    pub contender: Arc<dyn Contender>,
    pub clients: Vec<Client>,
    _dir: TempDir,
}

type Instances = BTreeMap<Store, Instance>;

/// Runs the append scenarios on the disk.
pub fn on_disk(run: &mut Run, scenarios: &[Scenario]) -> Result<()> {
    let settings = &run.settings;
    let pace = Pace::new(&settings.dir, settings.pause, settings.recovery)?;
    let dir = settings.dir.clone();
    let shape_of = |kind| match kind {
        Kind::Append(shape) => Some(shape),
        _ => None,
    };
    run_all(run, scenarios, &dir, pace, shape_of)
}

/// Runs the append scenarios in RAM.
pub fn in_ram(run: &mut Run, scenarios: &[Scenario]) -> Result<()> {
    let dir = run.settings.ram_dir.clone();
    let shape_of = |kind| match kind {
        Kind::AppendCpu(shape) => Some(shape),
        _ => None,
    };
    let settings = &run.settings;
    let pace = Pace::in_ram(&dir, settings.pause, settings.touched_bytes);
    run_all(run, scenarios, &dir, pace, shape_of)
}

/// Runs those scenarios for which `shape_of` returns a shape.
fn run_all(
    run: &mut Run,
    scenarios: &[Scenario],
    dir: &Path,
    mut pace: Pace,
    shape_of: impl Fn(Kind) -> Option<Shape>,
) -> Result<()> {
    let with_shape = |scenario: &Scenario| Some((*scenario, shape_of(scenario.kind)?));
    let scenarios: Vec<_> = scenarios.iter().filter_map(with_shape).collect();
    let mut instances = open_all(run, &scenarios, dir)?;

    for (scenario, shape) in scenarios {
        run.measure(&scenario, |run, scenario| {
            run_one(run, scenario, shape, &mut instances, &mut pace)
        })?;
    }
    run.note_wait(pace.waited());
    Ok(())
}

/// Opens and warms up all contenders of the scenarios.
fn open_all(run: &Run, scenarios: &[(Scenario, Shape)], dir: &Path) -> Result<Instances> {
    let groups = scenarios.iter().map(|(_, shape)| shape.groups).max();
    let mut instances = Instances::new();
    for (scenario, _) in scenarios {
        for system in scenario.participants(&run.systems) {
            let store = system.store();
            if let Entry::Vacant(place) = instances.entry(store) {
                let warming_up = format!("warming up {}", system.name());
                run.progress.set_message(warming_up.clone());
                let instance = open(run, store, dir, groups.unwrap_or(1) as u64);
                place.insert(instance.context(warming_up)?);
            }
        }
    }
    Ok(instances)
}

/// Opens and warms up a contender in a new directory within `dir`.
pub fn open(run: &Run, store: Store, dir: &Path, groups: u64) -> Result<Instance> {
    let settings = &run.settings;
    let setup = Setup {
        groups,
        synced: true,
        prefill: true,
        file_bytes: settings.file_bytes,
        ..Setup::default()
    };
    let dir = new_dir(dir)?;
    let contender = contenders::open(store, dir.path(), setup)?;

    let client = |group| Client::new(group, &run.noise).with_work(settings.work);
    let mut clients: Vec<_> = (0..groups).map(client).collect();
    if let Some(client) = clients.first_mut() {
        warm_up(&*contender, client, store, settings.file_bytes)?;
    }

    disk::sync_all(dir.path())?;
    Ok(Instance {
        contender,
        clients,
        _dir: dir,
    })
}

/// Fills the first files of contenders that reuse files, so that later writes go into reused ones.
/// Other contenders need only a first write.
fn warm_up(
    contender: &dyn Contender,
    client: &mut Client,
    store: Store,
    file_bytes: u64,
) -> Result<()> {
    let (shape, bytes) = match store {
        // The third WAL reuses the first one.
        Store::RaftRocks | Store::RocksdbTuned => (WARM_UP, file_bytes * 5 / 2),
        Store::RaftEngine | Store::RaftEngineWriter => (WARM_UP, file_bytes * 5 / 4),
        _ => (Shape::new(1, 256, 1), 0),
    };
    let bytes_per_append = (shape.batch * shape.bytes) as u64;

    for _ in 0..=bytes / bytes_per_append {
        client.append(contender, shape)?;
    }
    client.compact(contender)?;
    contender.purge()
}

/// A system in a scenario.
struct Participant {
    name: &'static str,
    store: Store,
    model: Model,
    samples: Samples,
}

fn run_one(
    run: &mut Run,
    scenario: &Scenario,
    shape: Shape,
    instances: &mut Instances,
    pace: &mut Pace,
) -> Result<()> {
    let mut participants = Vec::new();
    for system in scenario.participants(&run.systems) {
        if let Some(model) = Model::of(system, shape.groups) {
            let store = system.store();
            participants.push(Participant {
                name: system.name(),
                store,
                model,
                samples: Samples::default(),
            });
        }
    }

    let settings = &run.settings;
    take_turns(
        &mut participants,
        settings.rounds,
        settings.seed,
        |participant| {
            let instance = instances.get_mut(&participant.store);
            let instance = instance.context("the contender is not open")?;
            pace.wait()?;
            turn(participant, instance, shape, settings.burst)
                .with_context(|| participant.name.to_owned())?;
            run.progress.inc(1);
            Ok(())
        },
    )?;

    for participant in participants {
        let figures = participant.samples.figures();
        run.results.add(scenario.name, participant.name, figures);
    }
    Ok(())
}

fn turn(
    participant: &mut Participant,
    instance: &mut Instance,
    shape: Shape,
    duration: std::time::Duration,
) -> Result<()> {
    let contender = &*instance.contender;
    let clients = &mut instance.clients;
    let burst = clients::burst(contender, participant.model, clients, shape, duration)?;
    burst.add_to(&mut participant.samples, shape);

    // This compaction is not timed; `steady_paced_*` measure appends during compactions.
    for client in clients {
        client.compact(contender)?;
    }
    contender.purge()
}
