//! The loads of `steady` as scenarios.

use anyhow::Result;

use super::run::{Run, Scenario};
use crate::outcome::Outcome;

/// Runs a load, and reports the median and the range of each figure.
pub fn steady(run: &mut Run, scenario: &Scenario, load: &str) -> Result<()> {
    run.start(scenario);
    let systems = scenario.participants(&run.systems);
    let rounds = scenario.rounds(&run.settings);
    let dir = scenario.dir(&run.settings)?;
    let spreads = crate::steady::spreads(&run.settings, dir, &systems, load, rounds)?;

    for (system, [lowest, medians, highest]) in systems.iter().zip(spreads) {
        let ends = lowest.0.into_iter().zip(highest.0);
        run.add(Outcome {
            scenario: scenario.name,
            system: system.name(),
            rounds,
            details: medians.0.into_iter().collect(),
            ranges: ends
                .map(|((name, low), (_, high))| (name, [low, high]))
                .collect(),
            ..Outcome::default()
        });
        run.progress.inc(rounds.into());
    }
    Ok(())
}
