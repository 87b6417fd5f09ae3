//! The results of one run, which its process prints as JSON.

use std::path::Path;
use std::time::Duration;

use raft_rocks_bench::disk;
use raft_rocks_bench::results::values_by_figure;
use raft_rocks_bench::statistics::per_mille;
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

    /// Returns the mean of each figure in several runs.
    pub fn means(runs: &[Vec<(String, f64)>]) -> Figures {
        let mut means = Figures::default();
        for (name, values) in values_by_figure(runs) {
            means.add(name, values.iter().sum::<f64>() / values.len() as f64);
        }
        means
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_latencies_have_the_nearest_rank() {
        let mut figures = Figures::default();

        figures.add_latencies((1..=1000).rev().map(Duration::from_millis).collect());

        assert_eq!(figures.0[2], ("p99.9, ms".to_owned(), 999.0));
    }
}
