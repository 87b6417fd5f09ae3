//! Metrics of the last five minutes, sampled every second.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};
use utoipa::ToSchema;

use crate::kv::now;
use crate::service::frontend::Frontend;
use crate::telemetry::latency::IntervalReader;
use crate::telemetry::metrics;

pub const INTERVAL: Duration = Duration::from_secs(1);
/// The number of samples in five minutes.
const SAMPLES_MAX: usize = 300;

/// Metrics of one second.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Sample {
    /// End of the second, in milliseconds since 1970.
    at_ms: u64,
    /// Committed changes of clients of this node.
    commits: u64,
    /// Median latency from the proposal to its result.
    commit_p50_ms: Option<f64>,
    commit_p99_ms: Option<f64>,
    /// Syncs of the log.
    syncs: u64,
    sync_p50_ms: Option<f64>,
    sync_p99_ms: Option<f64>,
    /// First index of the log.
    first_index: u64,
    /// Last index of the log.
    last_index: u64,
    commit: u64,
    applied: u64,
}

/// The latest samples.
#[derive(Default)]
pub struct History {
    samples: Mutex<VecDeque<Sample>>,
}

impl History {
    /// Returns the samples after `at_ms`, the oldest first.
    pub fn since(&self, at_ms: u64) -> Vec<Sample> {
        let samples = self.samples.lock();
        let later = samples.iter().filter(|sample| sample.at_ms > at_ms);
        later.cloned().collect()
    }

    fn push(&self, sample: Sample) {
        let mut samples = self.samples.lock();
        if samples.len() >= SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Adds a sample every second, until the future is dropped.
    pub async fn sample(&self, frontend: &Frontend) {
        let mut commits = IntervalReader::new(&frontend.proposals().latencies);
        let mut syncs = IntervalReader::new(metrics::process().syncs());

        let mut period = interval(INTERVAL);
        period.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // The first tick completes immediately.
        period.tick().await;

        loop {
            period.tick().await;
            metrics::process().upkeep();
            frontend.proposals().upkeep();

            let status = frontend.status();
            let commits = commits.take();
            let syncs = syncs.take();
            self.push(Sample {
                at_ms: now(),
                commits: commits.count,
                commit_p50_ms: commits.p50_ms,
                commit_p99_ms: commits.p99_ms,
                syncs: syncs.count,
                sync_p50_ms: syncs.p50_ms,
                sync_p99_ms: syncs.p99_ms,
                first_index: status.first_index,
                last_index: status.last_index,
                commit: status.commit,
                applied: status.applied,
            });
        }
    }
}
