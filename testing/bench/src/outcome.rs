//! The result of one system in one scenario.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use raft_rocks_bench::harness::Summary;
use serde::Serialize;

/// The result of one system in one scenario. A field that does not apply is `None`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// Name of the scenario.
    pub scenario: &'static str,
    /// Name of the system.
    pub system: &'static str,
    /// Median latency in microseconds.
    pub p50_us: Option<f64>,
    /// 99th percentile of the latency in microseconds.
    pub p99_us: Option<f64>,
    /// Entries per second; the median of the turns.
    pub per_s: Option<f64>,
    /// The result of a scenario that measures a single number.
    pub value: Option<f64>,
    /// The unit of `value`.
    pub unit: Option<&'static str>,
    /// Number of turns.
    pub rounds: u32,
    /// The lowest and the highest result of a turn, by the name of the figure.
    pub ranges: BTreeMap<String, [f64; 2]>,
    /// Further figures by name.
    #[serde(flatten)]
    pub details: BTreeMap<String, f64>,
    /// Percentiles 0 to 99 of the latency in microseconds.
    #[serde(skip)]
    pub percentiles: Vec<f64>,
}

impl Outcome {
    /// Creates the result of many timed calls.
    pub fn timed(scenario: &'static str, system: &'static str, summary: Summary) -> Self {
        Outcome {
            scenario,
            system,
            p50_us: Some(summary.p50_us),
            p99_us: Some(summary.p99_us),
            per_s: summary.per_s,
            value: None,
            unit: None,
            rounds: summary.rounds,
            ranges: [("p50_us".to_owned(), summary.p50_range_us)].into(),
            details: BTreeMap::new(),
            percentiles: summary.percentiles,
        }
    }

    /// Creates a result with a single value.
    pub fn value(
        scenario: &'static str,
        system: &'static str,
        value: f64,
        unit: &'static str,
        rounds: u32,
    ) -> Self {
        Outcome {
            scenario,
            system,
            value: Some(value),
            unit: Some(unit),
            rounds,
            ..Outcome::default()
        }
    }

    /// Returns the result of a system in a scenario.
    pub fn find<'a>(results: &'a [Outcome], scenario: &str, system: &str) -> Option<&'a Outcome> {
        results
            .iter()
            .find(|outcome| outcome.scenario == scenario && outcome.system == system)
    }

    /// Adds a detail of the value.
    pub fn with_detail(mut self, name: &'static str, detail: f64) -> Self {
        self.details.insert(name.to_owned(), detail);
        self
    }

    /// Formats the result as one line.
    pub fn line(&self) -> String {
        let mut line = format!("{:24} {:27}", self.scenario, self.system);
        let [p50, p99, per_s, value] = self.cells();
        for (name, cell) in [("p50", p50), ("p99", p99), ("per_s", per_s), ("", value)] {
            if !cell.is_empty() {
                let _ = write!(line, " {name:>5} {cell:>10}");
            }
        }
        line + &self.detail_text()
    }

    /// Formats the details, each after a semicolon.
    pub fn detail_text(&self) -> String {
        let text = |(name, value): (_, &f64)| format!("; {name}: {}", format_number(*value));
        self.details.iter().map(text).collect()
    }

    /// Formats p50, p99, rate and value; those that do not apply are empty.
    pub fn cells(&self) -> [String; 4] {
        let cell = |value: Option<f64>| value.map(format_number).unwrap_or_default();
        let value = match (self.value, self.unit) {
            (Some(value), Some(unit)) => format!("{} {unit}", format_number(value)),
            _ => String::new(),
        };
        [
            cell(self.p50_us),
            cell(self.p99_us),
            cell(self.per_s),
            value,
        ]
    }
}

/// Formats a number with fewer decimals the larger it is.
fn format_number(value: f64) -> String {
    match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.3}"),
    }
}
