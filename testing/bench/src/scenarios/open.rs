//! The open of a long log.

use std::collections::BTreeMap;

use anyhow::Result;
use raft_rocks_bench::harness::{take_turns, timed};
use raft_rocks_bench::results::Spread;

use super::run::{Run, Scenario};
use crate::child::ENTRY_BYTES;
use crate::contenders::System;
use crate::entries::Source;
use crate::logs::End;

/// Measures the time from the open of an applied log to its first durable append. Only
/// [`System::RaftRocks`] verifies all its entries.
pub fn open(run: &mut Run, scenario: &Scenario, end: End) -> Result<()> {
    let length = run.settings.log_entries;
    let mut next = Vec::new();
    Source::new(run.noise.clone(), 0)
        .after(length)
        .fill(&mut next, 1, ENTRY_BYTES);

    let mut systems = scenario.participants(&run.systems);
    let mut times: BTreeMap<System, Vec<f64>> = BTreeMap::new();
    let rounds = scenario.rounds(&run.settings);

    take_turns(&mut systems, rounds, run.settings.seed, |system| {
        let dir = run.logs.copy(*system, length, end)?;
        // The closure returns the contender, so that its drop is not timed.
        let (_contender, duration) = timed(|| {
            let contender = run.logs.open(*system, dir.path())?;
            contender.append(0, &mut next.clone(), None)?;
            Ok(contender)
        })?;

        times
            .entry(*system)
            .or_default()
            .push(duration.as_secs_f64() * 1e3);
        run.progress.inc(1);
        Ok(())
    })?;

    for (system, times) in times {
        let figure = ("first durable append, ms", Spread::of(times));
        run.results.add(scenario.name, system.name(), [figure]);
    }
    Ok(())
}
