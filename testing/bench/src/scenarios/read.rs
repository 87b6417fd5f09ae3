//! Reads from memory, compared with `MemStorage`, and from disk.

use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_rocks::raft::storage::MemStorage;
use raft_rocks::raft::{GetEntriesContext, Storage};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_bench::harness::{Samples, take_turns};

use super::run::{Run, Scenario};
use crate::child::{BATCH, ENTRY_BYTES};
use crate::contenders::System;
use crate::entries::Source;
use crate::logs::End;
use crate::outcome::Outcome;

/// Length of the log in memory.
const HOT_LOG: u64 = 50_000;
const TERM_LENGTH: u64 = 5_000;
const BUSY_GROUPS: u64 = 8;
const COLD_ENTRIES: u64 = 1_000;
/// The number of random positions through which the cold reads cycle.
const COLD_POSITIONS: usize = 4_096;
/// Calls that are timed together: one is shorter than the resolution of the clock.
const CALLS: usize = 1_000;

/// A system and its samples.
struct Reader<'a> {
    system: System,
    /// Reads once, and returns the nanoseconds that it took.
    read: Box<dyn FnMut() -> Result<f64> + 'a>,
    samples: Samples,
}

/// Measures reads of the newest entries, which the leader sends to followers, through
/// `raft::Storage`.
pub fn hot(run: &mut Run, scenario: &Scenario) -> Result<()> {
    in_memory(run, scenario, &read_newest, &read_newest)
}

/// Measures reads of the newest entries of [`BUSY_GROUPS`]. The value is their time in a store with
/// many idle groups, whose entries have filled the cache before, divided by that in a store without
/// them.
pub fn crowded(run: &mut Run, scenario: &Scenario) -> Result<()> {
    run.start(scenario);
    for system in scenario.participants(&run.systems) {
        let mut dirs = Vec::new();
        let mut readers = Vec::new();
        for groups in [BUSY_GROUPS, run.settings.crowd] {
            let dir = run.logs.empty()?;
            let busy = fill_crowded(run, dir.path(), groups)?;
            let mut busy = busy.into_iter().cycle();
            let read = move || read_newest(&busy.next().context("no group to read")?);
            readers.push(Reader {
                system,
                read: Box::new(read),
                samples: Samples::default(),
            });
            dirs.push(dir);
        }

        run.progress.inc_length(run.settings.rounds.into());
        measure(run, &mut readers)?;

        let mut times = readers.into_iter().map(|reader| reader.samples.summary());
        let (alone, crowded) = times.next().zip(times.next()).context("no reads")?;
        let ratio = crowded.p50_us / alone.p50_us;
        run.add(Outcome::timed(scenario.name, system.name(), crowded).with_value(ratio, "x"));
    }
    Ok(())
}

/// Creates a store of `groups` and returns the busy ones.
fn fill_crowded(run: &Run, dir: &Path, groups: u64) -> Result<Vec<RaftMachineStorage>> {
    let options = StoreOptions::default().with_fsync(FsyncPolicy::Never);
    let store = RaftStore::open_or_create(dir, options.with_reserve_bytes(0))?;

    // The busy groups have the lowest ids, and append last.
    let mut entries = Vec::new();
    let mut busy = Vec::new();
    for id in (0..groups).rev() {
        let group = store.group(id)?;
        let mut source = Source::new(run.noise.clone(), id);
        let is_busy = id < BUSY_GROUPS;
        let appends = if is_busy { 16 } else { 1 };
        let count = if is_busy { BATCH } else { 16 };

        for _ in 0..appends {
            source.fill(&mut entries, count, ENTRY_BYTES);
            group.append(&entries)?;
        }
        if is_busy {
            busy.push(group);
        }
    }
    Ok(busy)
}

/// Measures `raft::Storage::term` at random indexes; raft-rs calls it for each message.
pub fn terms(run: &mut Run, scenario: &Scenario) -> Result<()> {
    let indexes = random_indexes(run.settings.seed, HOT_LOG, CALLS);
    let rocks_indexes = indexes.clone();
    in_memory(
        run,
        scenario,
        &move |storage| read_terms(storage, &rocks_indexes),
        &move |storage| read_terms(storage, &indexes),
    )
}

/// Reads the last [`BATCH`] entries, and returns the nanoseconds that it took.
fn read_newest(storage: &impl Storage) -> Result<f64> {
    let last = storage.last_index()?;
    let low = last + 1 - BATCH as u64;
    let start = Instant::now();
    let entries = storage.entries(low, last + 1, None, GetEntriesContext::empty(false))?;
    let nanos = start.elapsed().as_nanos() as f64;
    black_box(entries);
    Ok(nanos)
}

/// Reads the terms at `indexes`, and returns the nanoseconds per call.
fn read_terms(storage: &impl Storage, indexes: &[u64]) -> Result<f64> {
    let start = Instant::now();
    for index in indexes {
        black_box(storage.term(*index)?);
    }
    Ok(start.elapsed().as_nanos() as f64 / indexes.len() as f64)
}

fn random_indexes(seed: u64, last: u64, count: usize) -> Vec<u64> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..count).map(|_| random.u64(1..=last)).collect()
}

/// Reads the same log from raft-rocks and from `MemStorage`.
fn in_memory(
    run: &mut Run,
    scenario: &Scenario,
    read_rocks: &dyn Fn(&RaftMachineStorage) -> Result<f64>,
    read_memory: &dyn Fn(&MemStorage) -> Result<f64>,
) -> Result<()> {
    run.start(scenario);
    let dir = run.logs.empty()?;
    let mut options = StoreOptions::default();
    options.fsync = FsyncPolicy::Never;
    options.reserve_bytes = Some(0);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options)?;
    let memory = MemStorage::new();

    let mut source = Source::new(run.noise.clone(), 0).with_terms(TERM_LENGTH);
    let mut entries = Vec::new();
    while source.last_index() < HOT_LOG {
        let count = (HOT_LOG - source.last_index()).min(BATCH as u64);
        source.fill(&mut entries, count as usize, ENTRY_BYTES);
        storage.append(&entries)?;
        memory.wl().append(&entries)?;
    }

    let reader = |system| Reader {
        system,
        read: match system {
            System::MemStorage => Box::new(|| read_memory(&memory)),
            _ => Box::new(|| read_rocks(&storage)),
        },
        samples: Samples::default(),
    };
    let systems = scenario.participants(&run.systems);
    let mut readers: Vec<_> = systems.into_iter().map(reader).collect();
    measure(run, &mut readers)?;
    report(run, scenario, readers);
    Ok(())
}

/// Measures reads of [`COLD_ENTRIES`] entries at random indexes of a reopened log, whose entry
/// cache is empty. The page cache of the kernel stays warm for all contenders.
pub fn cold(run: &mut Run, scenario: &Scenario) -> Result<()> {
    run.start(scenario);
    let length = run.settings.log_entries;
    let mut opened = Vec::new();
    for system in scenario.participants(&run.systems) {
        let dir = run.logs.copy(system, length, End::Closed)?;
        let contender = run.logs.open(system, dir.path())?;
        opened.push((system, contender, dir));
    }

    let lows = random_indexes(run.settings.seed, length - COLD_ENTRIES, COLD_POSITIONS);
    let mut readers = Vec::new();
    for (system, contender, _) in &opened {
        let mut lows = lows.iter().copied().cycle();
        let read = move || {
            let low = lows.next().context("no index to read")?;
            let start = Instant::now();
            let entries = contender.fetch(0, low, low + COLD_ENTRIES, None)?;
            let nanos = start.elapsed().as_nanos() as f64;

            let ends = (
                entries.first().map(|entry| entry.index),
                entries.last().map(|entry| entry.index),
            );
            let expected = (Some(low), Some(low + COLD_ENTRIES - 1));
            anyhow::ensure!(
                ends == expected,
                "read the entries {ends:?}, expected {expected:?}"
            );
            Ok(nanos)
        };

        readers.push(Reader {
            system: *system,
            read: Box::new(read),
            samples: Samples::default(),
        });
    }

    measure(run, &mut readers)?;
    report(run, scenario, readers);
    Ok(())
}

fn measure(run: &Run, readers: &mut [Reader<'_>]) -> Result<()> {
    let settings = &run.settings;
    take_turns(readers, settings.rounds, settings.seed, |reader| {
        let nanos = read_for(&mut reader.read, settings.burst);
        let nanos = nanos.with_context(|| reader.system.name().to_owned())?;
        reader.samples.add(nanos, None);
        run.progress.inc(1);
        Ok(())
    })
}

fn read_for(read: &mut dyn FnMut() -> Result<f64>, duration: Duration) -> Result<Vec<f64>> {
    let start = Instant::now();
    let mut nanos = vec![read()?];
    while start.elapsed() < duration {
        nanos.push(read()?);
    }
    Ok(nanos)
}

fn report(run: &mut Run, scenario: &Scenario, readers: Vec<Reader<'_>>) {
    for reader in readers {
        let summary = reader.samples.summary();
        run.add(Outcome::timed(scenario.name, reader.system.name(), summary));
    }
}
