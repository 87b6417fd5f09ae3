//! Single figures of `steady`, for the summary.

use anyhow::Result;

use super::run::{Run, Scenario};
use crate::outcome::Outcome;

/// Runs a load with its default sizes, and reports the median of one figure.
pub fn steady(
    run: &mut Run,
    scenario: &Scenario,
    load: &str,
    figure: &str,
    unit: &'static str,
) -> Result<()> {
    run.start(scenario);
    let (systems, rounds) = (
        scenario.participants(&run.systems),
        scenario.rounds(&run.settings),
    );
    let medians = crate::steady::medians(&run.settings, &systems, load, figure)?;
    for (system, median) in systems.iter().zip(medians) {
        run.add(Outcome::value(
            scenario.name,
            system.name(),
            median,
            unit,
            rounds,
        ));
        run.progress.inc(rounds.into());
    }
    Ok(())
}
