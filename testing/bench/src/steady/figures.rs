//! The results of runs, and their table.

use std::path::Path;
use std::time::Duration;

use raft_rocks_bench::disk;
use raft_rocks_bench::statistics::{per_mille, percentile};
use serde::{Deserialize, Serialize};

/// The named results of one run, in the order of the table.
#[derive(Default, Serialize, Deserialize)]
pub struct Figures(pub Vec<(String, f64)>);

impl Figures {
    pub fn add(&mut self, name: &str, value: f64) {
        self.0.push((name.to_owned(), value));
    }

    pub fn add_mib(&mut self, name: &str, bytes: u64) {
        self.add(&format!("{name}, MiB"), bytes as f64 / f64::from(1 << 20));
    }

    /// Adds the requests that the disk of `dir` has completed since `before`, divided by `count`.
    /// Adds nothing if `dir` is on no block device.
    pub fn add_requests(&mut self, name: &str, dir: &Path, before: Option<u64>, count: f64) {
        if let Some((before, after)) = before.zip(disk::requests(dir)) {
            self.add(name, (after - before) as f64 / count);
        }
    }

    /// Combines the values of each figure in several runs. `combine` gets them in ascending order.
    pub fn combined(runs: &[Figures], combine: impl Fn(&[f64]) -> f64) -> Figures {
        let mut combined = Figures::default();
        if let Some(Figures(first_run)) = runs.first() {
            for (name, _) in first_run {
                combined.add(name, combine(&sorted(name, runs)));
            }
        }
        combined
    }

    /// Adds percentiles by nearest rank, and the maximum.
    pub fn add_latencies(&mut self, latencies: Vec<Duration>) {
        let mut millis = Vec::from_iter(latencies.iter().map(|time| time.as_secs_f64() * 1e3));
        millis.sort_unstable_by(f64::total_cmp);

        for (name, thousandths) in [
            ("p50", 500),
            ("p99", 990),
            ("p99.9", 999),
            ("maximum", 1000),
        ] {
            self.add(&format!("{name}, ms"), per_mille(&millis, thousandths));
        }
    }
}

/// Returns a Markdown table with a row for each figure, and a column for each contender.
pub fn table(columns: &[(String, Vec<Figures>)]) -> String {
    let names: Vec<_> = columns.iter().map(|(name, _)| name.as_str()).collect();
    let mut text = format!(
        "| | {} |\n|---|{}\n",
        names.join(" | "),
        "---|".repeat(names.len())
    );

    let first = columns.first().and_then(|(_, runs)| runs.first());
    for (name, _) in first.iter().flat_map(|run| &run.0) {
        let cells: Vec<_> = columns.iter().map(|(_, runs)| cell(name, runs)).collect();
        text += &format!("| {name} | {} |\n", cells.join(" | "));
    }
    text
}

/// Returns the values of one figure in ascending order.
fn sorted(name: &str, runs: &[Figures]) -> Vec<f64> {
    let figures = runs
        .iter()
        .flat_map(|run| &run.0)
        .filter(|(other, _)| other == name);
    let mut values: Vec<f64> = figures.map(|(_, value)| *value).collect();
    values.sort_unstable_by(f64::total_cmp);
    values
}

/// Formats the median of a figure, with its range if there are several runs.
fn cell(name: &str, runs: &[Figures]) -> String {
    let values = sorted(name, runs);
    let [low, median, high] = [0, 50, 100].map(|percent| percentile(&values, percent));
    let digits = match median {
        ..1.0 => 3,
        1.0..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };

    match values.len() {
        0 => String::new(),
        1 => format!("{median:.digits$}"),
        _ => format!("{median:.digits$} ({low:.digits$} to {high:.digits$})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each run has the latencies 1 to 1,000 ms times a factor, so its p99.9 is 999 times that
    /// factor.
    #[test]
    fn table_has_median_and_range_of_each_percentile() {
        let run = |factor: u64| {
            let mut figures = Figures::default();
            figures.add_latencies(
                (1..=1000)
                    .rev()
                    .map(|ms| Duration::from_millis(ms * factor))
                    .collect(),
            );
            figures
        };

        let text = table(&[
            ("a".to_owned(), [9, 1, 2].map(run).into()),
            ("b".to_owned(), vec![run(1)]),
        ]);

        assert!(
            text.contains("| p99.9, ms | 1998 (999 to 8991) | 999 |\n"),
            "{text}"
        );
    }
}
