//! The loads of `steady` as scenarios.

use anyhow::Result;

use super::run::{Run, Scenario};

/// Runs a load, and reports the median and the range of each figure.
pub fn steady(run: &mut Run, scenario: &Scenario, load: &str) -> Result<()> {
    let systems = scenario.participants(&run.systems);
    let rounds = scenario.rounds(&run.settings);
    let dir = scenario.dir(&run.settings)?;

    for entrant in crate::steady::run_load(&run.settings, dir, &systems, load, rounds)? {
        run.results
            .add_runs(scenario.name, &entrant.name, &entrant.runs);
        run.progress.inc(rounds.into());
    }
    Ok(())
}
