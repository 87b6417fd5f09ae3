//! The loads of `steady` as scenarios.

use anyhow::Result;

use super::run::{Run, Scenario};
use crate::outcome::Outcome;

/// Runs a load, and reports the median of each figure.
pub fn steady(run: &mut Run, scenario: &Scenario, load: &str) -> Result<()> {
    run.start(scenario);
    let (systems, rounds) = (
        scenario.participants(&run.systems),
        scenario.rounds(&run.settings),
    );
    let medians = crate::steady::medians(&run.settings, &systems, load, rounds)?;
    for (system, figures) in systems.iter().zip(medians) {
        run.add(Outcome {
            scenario: scenario.name,
            system: system.name(),
            rounds,
            details: figures.0.into_iter().collect(),
            ..Outcome::default()
        });
        run.progress.inc(rounds.into());
    }
    Ok(())
}
