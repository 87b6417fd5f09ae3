//! Memory and write amplification of logs, each measured in a child process.

use anyhow::Result;

use super::run::{Run, Scenario};
use crate::child;
use crate::logs::End;
use crate::outcome::Outcome;

const KIB_PER_MIB: f64 = 1024.0;

/// Measures the resident memory of an open log beyond that of an empty one.
pub fn resident(run: &mut Run, scenario: &Scenario) -> Result<()> {
    run.start(scenario);
    let entries = run.settings.log_entries;
    for system in scenario.participants(&run.systems) {
        let empty = run.logs.empty()?;
        let base = child::resident_kib(&run.settings, system, empty.path())?;
        let full = run.logs.copy(system, entries, End::Closed)?;
        let resident = child::resident_kib(&run.settings, system, full.path())?;

        let mib = resident.saturating_sub(base) as f64 / KIB_PER_MIB;
        run.add(Outcome::value(scenario.name, system.name(), mib, "MiB", 1));
        run.progress.inc(1);
    }
    Ok(())
}

/// Measures stores that append at the same time. The value is the peak of the resident memory that
/// they add to the process; rate and CPU time include the last flush.
pub fn budget(run: &mut Run, scenario: &Scenario) -> Result<()> {
    run.start(scenario);
    for system in scenario.participants(&run.systems) {
        let dir = run.logs.empty()?;
        let measured = child::stores(&run.settings, system, dir.path())?;

        let peak = measured.resident_kib as f64 / KIB_PER_MIB;
        let entries = measured.entry_bytes as f64 / child::ENTRY_BYTES as f64;
        let appends = entries / child::BATCH as f64;
        let mut outcome = Outcome::value(scenario.name, system.name(), peak, "MiB", 1)
            .with_detail("cpu_us_per_append", measured.cpu_seconds * 1e6 / appends);
        outcome.per_s = Some(entries / measured.seconds);
        run.add(outcome);
        run.progress.inc(1);
    }
    Ok(())
}

/// Measures the written bytes per byte of data, with a log that is compacted as it grows. The CPU
/// time is that of the whole process, with the last flush.
pub fn written(run: &mut Run, scenario: &Scenario, keep: u64) -> Result<()> {
    run.start(scenario);
    let entries = run.settings.counted_entries;
    // Otherwise a short run would never compact the log.
    let keep = keep.min(entries / 4);

    for system in scenario.participants(&run.systems) {
        let dir = run.logs.empty()?;
        let measured = child::written(&run.settings, system, dir.path(), entries, keep)?;

        let value = measured.written as f64 / measured.entry_bytes as f64;
        let appends = (entries / child::BATCH as u64) as f64;
        let outcome = Outcome::value(scenario.name, system.name(), value, "x", 1)
            .with_detail("cpu_us_per_append", measured.cpu_seconds * 1e6 / appends)
            .with_detail(
                "page_faults_per_append",
                measured.page_faults as f64 / appends,
            );
        run.add(outcome);
        run.progress.inc(1);
    }
    Ok(())
}
