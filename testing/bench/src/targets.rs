//! The performance targets of this project, and whether a run meets them.

use std::fmt::Write as _;

use serde::Serialize;

use crate::outcome::Outcome;

/// The field of a result that a target is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Metric {
    P50,
    PerSecond,
    Value,
    Detail(&'static str),
}

/// A target: a limit for the ratio between raft-rocks and another system, or for the value itself.
struct Target {
    scenario: &'static str,
    metric: Metric,
    /// A maximum; for rates a minimum.
    limit: f64,
    against: Option<&'static str>,
    /// The condition under which the target applies, or empty.
    only: &'static str,
}

const fn target(
    scenario: &'static str,
    metric: Metric,
    limit: f64,
    against: Option<&'static str>,
) -> Target {
    Target {
        scenario,
        metric,
        limit,
        against,
        only: "",
    }
}

impl Target {
    const fn only(mut self, when: &'static str) -> Self {
        self.only = when;
        self
    }
}

const RAFT_ENGINE: Option<&str> = Some("raft-engine");
const WRITER: Option<&str> = Some("raft-engine-writer");
const BATCH: Option<&str> = Some("rocksdb-batch");
const MEMORY: Option<&str> = Some("mem-storage");
const RECYCLED: &str = "with recycled logs";
const UNRECYCLED: &str = "without recycled logs";
const QUICK: &str = "with a damage callback";

const TARGETS: [Target; 30] = [
    target(
        "append_sync_1x256_g1",
        Metric::P50,
        1.2,
        Some("raw-overwrite"),
    )
    .only(RECYCLED),
    target("append_sync_1x256_g1", Metric::P50, 1.15, RAFT_ENGINE).only(RECYCLED),
    target("append_sync_1x256_g1", Metric::P50, 1.1, Some("raw-append")).only(UNRECYCLED),
    target("append_sync_1x256_g1", Metric::P50, 1.4, RAFT_ENGINE).only(UNRECYCLED),
    target("append_sync_64x256_g1", Metric::P50, 1.25, RAFT_ENGINE),
    target("append_sync_1x4096_g1", Metric::P50, 1.1, RAFT_ENGINE),
    target("append_sync_1x256_g8", Metric::P50, 0.9, WRITER),
    target("append_sync_1x256_g32", Metric::P50, 1.0, WRITER),
    target("append_sync_1x256_g32", Metric::PerSecond, 1.0, WRITER),
    target("append_sync_1x256_g32", Metric::PerSecond, 1.5, RAFT_ENGINE),
    target("append_sync_1x256_g32", Metric::PerSecond, 2.5, BATCH),
    target("append_sync_1x256_g128", Metric::P50, 1.0, WRITER),
    target("append_sync_1x256_g128", Metric::PerSecond, 1.0, WRITER),
    target(
        "append_sync_1x256_g128",
        Metric::PerSecond,
        2.0,
        RAFT_ENGINE,
    ),
    target("append_sync_1x256_g128", Metric::PerSecond, 2.5, BATCH),
    target("append_cpu_64x256", Metric::P50, 2.5, RAFT_ENGINE),
    target("read_hot_64x256", Metric::P50, 1.2, MEMORY),
    target("term_hot", Metric::P50, 1.5, MEMORY),
    target("read_cold_1000x256", Metric::P50, 1.0, RAFT_ENGINE),
    target("open_1m_256", Metric::Value, 1.0, RAFT_ENGINE),
    target("open_1m_256", Metric::Value, 0.5, RAFT_ENGINE).only(QUICK),
    target("read_hot_8_of_10k", Metric::Value, 1.5, None),
    target("kept_1k_g1", Metric::Value, 2.3, None).only(QUICK),
    target("kept_1k_g64", Metric::Value, 2.6, None).only(QUICK),
    target("kept_1k_g64", Metric::Detail("open_read_mib"), 64.0, None).only(QUICK),
    target("kept_1k_g64", Metric::Detail("disk_per_live"), 2.0, None).only(QUICK),
    target("ram_per_million_entries", Metric::Value, 1.0, None),
    target("write_amp_keep10k", Metric::Value, 1.2, None),
    target("write_amp_keep100k", Metric::Value, 1.5, None),
    // The hard state of a Ready must not make appends slower than those of raft-engine.
    target("ready_sync_1x256_g32", Metric::PerSecond, 1.0, WRITER),
];

const SYSTEM: &str = "raft-rocks";
const SYSTEM_QUICK: &str = "raft-rocks-quick";
const SYSTEM_PLAIN: &str = "raft-rocks-plain";

/// A target and the measured value.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TargetResult {
    scenario: &'static str,
    metric: &'static str,
    against: Option<&'static str>,
    limit: String,
    only: &'static str,
    /// `None` if the run did not include the scenario.
    measured: Option<f64>,
    met: Option<bool>,
}

/// Compares the results with all targets.
pub fn check(results: &[Outcome]) -> Vec<TargetResult> {
    let targets = TARGETS.iter();
    targets.map(|target| target.check(results)).collect()
}

impl Target {
    fn check(&self, results: &[Outcome]) -> TargetResult {
        let value = |system: &str| {
            let same = |o: &&Outcome| o.scenario == self.scenario && o.system == system;
            let outcome = results.iter().find(same)?;
            match self.metric {
                Metric::P50 => outcome.p50_us,
                Metric::PerSecond => outcome.per_s,
                Metric::Value => outcome.value,
                Metric::Detail(name) => outcome.details.get(name).copied(),
            }
        };
        let system = match self.only {
            UNRECYCLED => SYSTEM_PLAIN,
            QUICK => SYSTEM_QUICK,
            _ => SYSTEM,
        };
        let measured = match self.against {
            None => value(system),
            Some(other) => value(system)
                .zip(value(other))
                .map(|(ours, theirs)| ours / theirs),
        };
        let higher_is_better = self.metric == Metric::PerSecond;
        let met = measured.map(|measured| {
            if higher_is_better {
                measured >= self.limit
            } else {
                measured <= self.limit
            }
        });
        TargetResult {
            scenario: self.scenario,
            metric: match self.metric {
                Metric::P50 => "p50",
                Metric::PerSecond => "per_s",
                Metric::Value => "value",
                Metric::Detail(name) => name,
            },
            against: self.against,
            limit: format!(
                "{} {}",
                if higher_is_better { ">=" } else { "<=" },
                self.limit
            ),
            only: self.only,
            measured,
            met,
        }
    }
}

/// Formats the measured targets as an aligned Markdown table.
pub fn table(targets: &[TargetResult]) -> String {
    let mut rows =
        vec![["scenario", "metric", "against", "target", "measured", ""].map(str::to_owned)];
    for target in targets {
        let Some(measured) = target.measured else {
            continue;
        };
        let condition = match target.only {
            "" => String::new(),
            only => format!(" ({only})"),
        };
        let is_met = target.met == Some(true);
        rows.push([
            target.scenario.to_owned(),
            target.metric.to_owned(),
            target.against.unwrap_or("-").to_owned(),
            format!("{}{condition}", target.limit),
            format!("{measured:.2}"),
            if is_met { "met" } else { "MISSED" }.to_owned(),
        ]);
    }
    if rows.len() == 1 {
        return "The run measured none of the targets.\n".to_owned();
    }
    align(&rows)
}

fn align(rows: &[[String; 6]]) -> String {
    let mut widths = [0; 6];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.len().max(*width);
        }
    }
    let mut text = String::new();
    for (number, row) in rows.iter().enumerate() {
        for (cell, width) in row.iter().zip(widths) {
            let _ = write!(text, "| {cell:width$} ");
        }
        text.push_str("|\n");
        if number == 0 {
            for width in widths {
                let _ = write!(text, "|{}", "-".repeat(width + 2));
            }
            text.push_str("|\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Samples;

    fn timed(system: &'static str, nanos: f64, per_s: f64) -> Outcome {
        let mut samples = Samples::default();
        samples.add([nanos], Some(per_s));
        Outcome::timed("append_sync_1x256_g32", system, samples.summary())
    }

    #[test]
    fn latency_has_maximum_and_rate_minimum() {
        let results = [
            timed("raft-rocks", 100.0, 300.0),
            timed("raft-engine-writer", 125.0, 200.0),
            timed("raft-engine", 400.0, 250.0),
        ];
        let targets = check(&results);
        let measured: Vec<_> = targets.iter().filter(|t| t.measured.is_some()).collect();
        let found = |metric, against| {
            let same = |t: &&&TargetResult| t.metric == metric && t.against == against;
            let target = measured.iter().find(same).unwrap();
            (target.measured.unwrap(), target.met.unwrap())
        };
        assert_eq!(measured.len(), 3);
        assert_eq!(found("p50", WRITER), (0.8, true));
        assert_eq!(found("per_s", WRITER), (1.5, true));
        assert_eq!(found("per_s", RAFT_ENGINE), (1.2, false));
        let table = table(&targets);
        assert_eq!(table.matches("MISSED").count(), 1, "{table}");
    }

    #[test]
    fn target_without_other_system_limits_value() {
        let results = [Outcome::value("write_amp_keep10k", SYSTEM, 1.3, "x", 1)];
        let targets = check(&results);
        let met: Vec<_> = targets.iter().filter_map(|t| t.met).collect();
        assert_eq!(met, [false]);
    }
}
