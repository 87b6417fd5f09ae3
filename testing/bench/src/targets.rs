//! The performance targets of this project, and whether a run meets them.

use std::fmt::Write as _;

use serde::Serialize;

use self::Metric::{Detail, P50, Value};
use crate::contenders::System::{self, RaftEngine, RaftEngineWriter, RaftRocks, RaftRocksQuick};
use crate::outcome::Outcome;

/// The field of a result that a target is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Metric {
    P50,
    Value,
    Detail(&'static str),
}

/// Upper bounds for a result of a system, or for its ratio to that of another system.
struct Target {
    scenario: &'static str,
    metric: Metric,
    system: System,
    against: Option<System>,
    required: Option<f64>,
    aim: Option<f64>,
}

const fn target(
    scenario: &'static str,
    metric: Metric,
    system: System,
    against: Option<System>,
    required: Option<f64>,
    aim: Option<f64>,
) -> Target {
    Target {
        scenario,
        metric,
        system,
        against,
        required,
        aim,
    }
}

#[rustfmt::skip]
const TARGETS: [Target; 11] = [
    target("steady_paced_g1", Detail("p99, ms"), RaftRocks, Some(RaftEngine), None, Some(1.0)),
    target("steady_paced_g64", Detail("p99, ms"), RaftRocks, Some(RaftEngine), None, Some(1.0)),
    target("steady_short_log", Detail("peak disk use, MiB"), RaftRocks, None, Some(120.0), Some(60.0)),
    target("steady_short_log", Detail("written per byte"), RaftRocks, None, Some(2.0), None),
    target("steady_short_killed", Detail("read per byte of single entries"), RaftRocks, None, Some(3.0), Some(1.3)),
    // The quick open.
    target("open_1m_256", Value, RaftRocksQuick, Some(RaftEngine), Some(0.5), Some(0.1)),
    // The open with full verification, whose cost grows with the log.
    target("open_1m_256", Value, RaftRocks, Some(RaftEngine), None, None),
    target("append_sync_1x256_g1", P50, RaftRocks, Some(RaftEngine), None, Some(1.0)),
    target("append_sync_1x256_g32", P50, RaftRocks, Some(RaftEngineWriter), None, Some(0.6)),
    target("append_sync_1x256_g128", P50, RaftRocks, Some(RaftEngineWriter), None, Some(0.85)),
    target("read_cold_1000x256", P50, RaftRocks, Some(RaftEngine), None, Some(1.0)),
];

/// A target and the measured value.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TargetResult {
    scenario: &'static str,
    metric: &'static str,
    system: &'static str,
    against: Option<&'static str>,
    /// `None` if the run did not include the scenario or one of the systems.
    measured: Option<f64>,
    required: Option<Bound>,
    aim: Option<Bound>,
}

/// An upper bound, and whether the measured value meets it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Bound {
    max: f64,
    /// `None` without a measured value.
    met: Option<bool>,
}

/// Compares the results with all targets.
pub fn check(results: &[Outcome]) -> Vec<TargetResult> {
    TARGETS.iter().map(|target| target.check(results)).collect()
}

impl Target {
    fn check(&self, results: &[Outcome]) -> TargetResult {
        let value = |system: System| {
            let outcome = Outcome::find(results, self.scenario, system.name())?;
            match self.metric {
                P50 => outcome.p50_us,
                Value => outcome.value,
                Detail(name) => outcome.details.get(name).copied(),
            }
        };

        let ours = value(self.system);
        let measured = match self.against {
            Some(peer) => ours.zip(value(peer)).map(|(ours, theirs)| ours / theirs),
            None => ours,
        };

        let bound = |max: f64| Bound {
            max,
            met: measured.map(|measured| measured <= max),
        };
        TargetResult {
            scenario: self.scenario,
            metric: match self.metric {
                P50 => "p50",
                Value => "value",
                Detail(name) => name,
            },
            system: self.system.name(),
            against: self.against.map(System::name),
            measured,
            required: self.required.map(bound),
            aim: self.aim.map(bound),
        }
    }
}

impl Bound {
    fn cell(self) -> String {
        let status = match self.met {
            Some(true) => " met",
            Some(false) => " MISSED",
            None => "",
        };
        format!("<= {}{status}", self.max)
    }
}

/// Formats all targets as an aligned Markdown table.
pub fn table(targets: &[TargetResult]) -> String {
    let header = [
        "scenario", "metric", "system", "measured", "required", "aim",
    ];
    let mut rows = vec![header.map(str::to_owned)];

    let cell = |bound: Option<Bound>| bound.map_or_else(|| "-".to_owned(), Bound::cell);
    for target in targets {
        rows.push([
            target.scenario.to_owned(),
            target.metric.to_owned(),
            match target.against {
                Some(other) => format!("{} / {other}", target.system),
                None => target.system.to_owned(),
            },
            match target.measured {
                Some(measured) => format!("{measured:.3}"),
                None => "not measured".to_owned(),
            },
            cell(target.required),
            cell(target.aim),
        ]);
    }
    align(&rows)
}

/// Formats a header and further rows as a Markdown table whose columns line up.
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

    /// Returns the measured rows of the table, from the measured value on.
    fn measured(results: &[Outcome]) -> Vec<String> {
        let table = table(&check(results));
        let rows = table.lines().skip(2);
        let rows = rows.filter(|row| !row.contains("not measured"));
        let cells = |row: &str| {
            let cells: Vec<_> = row.split('|').map(str::trim).collect();
            cells[4..7].join("; ")
        };
        rows.map(cells).collect()
    }

    #[test]
    fn ratio_is_checked_against_each_bound() {
        let open = |system: System, ms| Outcome::value("open_1m_256", system.name(), ms, "ms", 1);
        let results = [
            open(RaftRocksQuick, 25.0),
            open(RaftRocks, 400.0),
            open(RaftEngine, 100.0),
        ];

        let expected = ["0.250; <= 0.5 met; <= 0.1 MISSED", "4.000; -; -"];
        assert_eq!(measured(&results), expected);

        // Without the result of the peer, there is no ratio.
        assert!(measured(&results[..2]).is_empty());
    }

    #[test]
    fn target_without_other_system_limits_value() {
        let outcome = Outcome {
            scenario: "steady_short_log",
            system: RaftRocks.name(),
            ..Outcome::default()
        };
        let results = [outcome
            .with_detail("peak disk use, MiB", 60.0)
            .with_detail("written per byte", 2.5)];

        let expected = ["60.000; <= 120 met; <= 60 met", "2.500; <= 2 MISSED; -"];
        assert_eq!(measured(&results), expected);
    }
}
