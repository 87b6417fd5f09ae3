//! Opening and compacting long logs.

use std::collections::BTreeMap;

use anyhow::Result;
use raft_rocks_bench::harness::{take_turns, timed};
use raft_rocks_bench::statistics::{median, range};

use super::run::{Run, Scenario};
use crate::child::ENTRY_BYTES;
use crate::contenders::System;
use crate::entries::Source;
use crate::logs::{End, Logs};
use crate::outcome::Outcome;

/// Entries that remain after the compaction.
const KEPT: u64 = 1_000;

/// Measures the time from the open of an applied log to its first durable append. Only
/// [`System::RaftRocks`] verifies all its entries.
pub fn open(run: &mut Run, scenario: &Scenario, divisor: u64, end: End) -> Result<()> {
    let length = run.settings.log_entries / divisor;
    let mut next = Vec::new();
    Source::new(run.noise.clone(), 0)
        .after(length)
        .fill(&mut next, 1, ENTRY_BYTES);

    in_turns(run, scenario, |logs, system| {
        let dir = logs.copy(system, length, end)?;
        // The closure returns the contender, so that its drop is not timed.
        let (_contender, duration) = timed(|| {
            let contender = logs.open(system, dir.path())?;
            contender.append(0, &mut next.clone(), None)?;
            Ok(contender)
        })?;
        Ok(duration.as_secs_f64() * 1e3)
    })
}

/// Measures the call that deletes all but the newest entries, without later work in the background
/// or during a purge.
pub fn compact(run: &mut Run, scenario: &Scenario) -> Result<()> {
    let length = run.settings.log_entries;
    in_turns(run, scenario, |logs, system| {
        let dir = logs.copy(system, length, End::Closed)?;
        let contender = logs.open(system, dir.path())?;
        let ((), duration) = timed(|| contender.compact(0, length - KEPT + 1))?;
        Ok(duration.as_secs_f64() * 1e3)
    })
}

/// Adds the median of `measure`, in milliseconds, for each system.
fn in_turns(
    run: &mut Run,
    scenario: &Scenario,
    mut measure: impl FnMut(&mut Logs, System) -> Result<f64>,
) -> Result<()> {
    run.start(scenario);
    let mut systems = scenario.participants(&run.systems);
    let mut times: BTreeMap<System, Vec<f64>> = BTreeMap::new();
    let rounds = scenario.rounds(&run.settings);

    take_turns(&mut systems, rounds, run.settings.seed, |system| {
        let duration = measure(&mut run.logs, *system)?;
        times.entry(*system).or_default().push(duration);
        run.progress.inc(1);
        Ok(())
    })?;

    for (system, times) in times {
        let value = median(times.clone());
        run.add(Outcome {
            ranges: [("value".to_owned(), range(times))].into(),
            ..Outcome::value(scenario.name, system.name(), value, "ms", rounds)
        });
    }
    Ok(())
}
