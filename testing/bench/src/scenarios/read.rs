//! Reads of entries that are not cached.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_rocks_bench::harness::{Samples, take_turns};

use super::run::{Run, Scenario};
use crate::contenders::System;
use crate::logs::End;
use crate::outcome::Outcome;

const COLD_ENTRIES: u64 = 1_000;
/// The number of random positions through which the cold reads cycle.
const COLD_POSITIONS: usize = 4_096;

/// A system and its samples.
struct Reader<'a> {
    system: System,
    /// Reads once, and returns the nanoseconds that it took.
    read: Box<dyn FnMut() -> Result<f64> + 'a>,
    samples: Samples,
}

fn random_indexes(seed: u64, last: u64, count: usize) -> Vec<u64> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..count).map(|_| random.u64(1..=last)).collect()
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
