//! Metrics for Prometheus.
//!
//! The stores of all nodes in a process share one recorder. Each node has a recorder of its own
//! for the latencies of its clients. The other metrics of a node are computed on request.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
    set_global_recorder, with_local_recorder,
};
use metrics_exporter_prometheus::{
    Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use raft_rocks::metrics::METRICS;

use crate::status::NodeStatus;
use crate::telemetry::latency::Latencies;

/// The store's metric of sync latencies.
const STORE_SYNC: &str = "raft_rocks_sync_seconds";
/// The server's name for the same latencies.
const SYNC: &str = "raft_rocks_server_wal_fsync_duration_seconds";

/// The latencies of the changes of clients.
const COMMIT: &str = "raft_rocks_server_commit_seconds";

/// Bounds of the latency buckets, from the time of a memory access to a client's timeout.
const BUCKET_SECONDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];

/// Metrics of all stores in this process.
pub struct ProcessMetrics {
    store: Option<PrometheusHandle>,
    syncs: Arc<Latencies>,
}

impl ProcessMetrics {
    /// Returns the sync latencies of all stores.
    pub fn syncs(&self) -> &Latencies {
        &self.syncs
    }

    /// Aggregates recorded values, which use memory until then. Call it regularly, because nothing
    /// guarantees requests for `/metrics`.
    pub fn upkeep(&self) {
        if let Some(store) = &self.store {
            store.run_upkeep();
        }
    }

    fn render(&self) -> String {
        self.upkeep();
        let store = self.store.as_ref();
        store.map(PrometheusHandle::render).unwrap_or_default()
    }
}

/// Returns the recorder of this process. The first call installs it and must precede the first open
/// of a store.
pub fn process() -> &'static ProcessMetrics {
    static PROCESS: OnceLock<ProcessMetrics> = OnceLock::new();
    PROCESS.get_or_init(install)
}

fn install() -> ProcessMetrics {
    let recorder = builder().build_recorder();
    let handle = recorder.handle();
    let exported = with_local_recorder(&recorder, || {
        let help = "Time that one sync of the WAL took.";
        describe_histogram!(SYNC, Unit::Seconds, help);
        histogram!(SYNC)
    });
    let syncs = Arc::new(Latencies::new(exported));

    let recorder = ProcessRecorder {
        exporter: recorder,
        syncs: Arc::clone(&syncs),
        counters: StoreHandles::default(),
        gauges: StoreHandles::default(),
        histograms: StoreHandles::default(),
    };
    let store = match set_global_recorder(recorder) {
        Ok(()) => Some(handle),
        Err(_) => {
            tracing::warn!("/metrics lacks store metrics: the process has another recorder");
            None
        }
    };

    raft_rocks::metrics::describe();
    ProcessMetrics { store, syncs }
}

/// Exports latencies as histograms, which can be aggregated over nodes.
fn builder() -> PrometheusBuilder {
    let times = Matcher::Suffix("_seconds".to_owned());
    let builder = PrometheusBuilder::new().set_buckets_for_metric(times, &BUCKET_SECONDS);
    // The call fails only for an empty list of buckets.
    builder.unwrap_or_default()
}

/// Passes all metrics to the exporter, and observes the stores' sync latencies.
struct ProcessRecorder {
    exporter: PrometheusRecorder,
    syncs: Arc<Latencies>,
    counters: StoreHandles<Counter>,
    gauges: StoreHandles<Gauge>,
    histograms: StoreHandles<Histogram>,
}

impl Recorder for ProcessRecorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_histogram(name, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let register = || self.exporter.register_counter(key, metadata);
        self.counters.get(key, register)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        let register = || self.exporter.register_gauge(key, metadata);
        self.gauges.get(key, register)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.histograms.get(key, || {
            let exported = self.exporter.register_histogram(key, metadata);
            if key.name() != STORE_SYNC {
                return exported;
            }
            let latencies = Arc::clone(&self.syncs);
            Histogram::from_arc(Arc::new(SyncHistogram {
                exported,
                latencies,
            }))
        })
    }
}

/// The handles of the stores' metrics, which have no labels. A put asks for sixteen of them, and a
/// lookup in the exporter takes much longer than the update.
struct StoreHandles<T>([OnceLock<T>; METRICS.len()]);

impl<T> Default for StoreHandles<T> {
    fn default() -> Self {
        StoreHandles([const { OnceLock::new() }; METRICS.len()])
    }
}

impl<T: Clone> StoreHandles<T> {
    /// Returns the result of `register`, which runs only once for a metric of the stores.
    fn get(&self, key: &Key, register: impl FnOnce() -> T) -> T {
        if key.labels().next().is_some() {
            return register();
        }

        let name = key.name();
        let mut handles = METRICS.iter().zip(&self.0);
        match handles.find(|(metric, _)| metric.name == name) {
            Some((_, handle)) => handle.get_or_init(register).clone(),
            None => register(),
        }
    }
}

/// Records the stores' sync latencies under their own name, and as those of the server.
struct SyncHistogram {
    exported: Histogram,
    latencies: Arc<Latencies>,
}

impl HistogramFn for SyncHistogram {
    fn record(&self, seconds: f64) {
        self.exported.record(seconds);
        let latency = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        self.latencies.observe(latency);
    }
}

/// Metrics of the changes that clients propose at one node.
pub struct Proposals {
    /// Latencies from the proposal to its successful result, with retries, for the status page.
    pub latencies: Latencies,
    /// The proposals in progress.
    pub pending: Pending,
    failed: AtomicU64,
    exporter: PrometheusHandle,
}

impl Proposals {
    /// Aggregates recorded values, like [`ProcessMetrics::upkeep`].
    pub fn upkeep(&self) {
        self.exporter.run_upkeep();
    }

    /// Counts a proposal that failed, or whose outcome is unknown.
    pub fn count_failure(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Default for Proposals {
    fn default() -> Self {
        let recorder = builder().build_recorder();
        let exported = with_local_recorder(&recorder, || {
            describe_histogram!(COMMIT, Unit::Seconds, "Time from a proposal to its result.");
            histogram!(COMMIT)
        });

        Proposals {
            latencies: Latencies::new(exported),
            pending: Pending::default(),
            failed: AtomicU64::new(0),
            exporter: recorder.handle(),
        }
    }
}

/// A count of requests in progress.
#[derive(Default)]
pub struct Pending(AtomicUsize);

impl Pending {
    /// Counts a request until the result is dropped.
    pub(crate) fn enter(&self) -> PendingGuard<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        PendingGuard(&self.0)
    }

    /// Returns the number of requests.
    pub fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

pub(crate) struct PendingGuard<'a>(&'a AtomicUsize);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Source of a node's metrics.
pub(crate) struct NodeMetrics<'a> {
    /// Status of the node.
    pub status: &'a NodeStatus,
    /// Its clients' changes.
    pub proposals: &'a Proposals,
    /// Number of completed commands of Redis clients.
    pub commands: u64,
    /// Open connections of Redis clients.
    pub connections: usize,
    /// Milliseconds by which the node's clock is ahead of the other members.
    pub clock_ahead_ms: i64,
    /// Whether no majority of the members agrees on the time.
    pub clocks_disagree: bool,
}

/// Renders all metrics in Prometheus' text format.
pub(crate) fn render(node: &NodeMetrics<'_>) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    with_local_recorder(&recorder, || {
        record_counters(node);
        record_gauges(node);
        record_peer_lag(node.status);
    });

    node.proposals.upkeep();
    let mut text = process().render();
    text.push_str(&node.proposals.exporter.render());
    text.push_str(&recorder.handle().render());
    text
}

fn record_counters(node: &NodeMetrics<'_>) {
    let raft = node.status;
    let failed = node.proposals.failed.load(Ordering::Relaxed);
    for (name, value, help) in [
        (
            "raft_rocks_server_proposals_committed_total",
            raft.commit,
            "Committed entries: the commit index.",
        ),
        (
            "raft_rocks_server_proposals_applied_total",
            raft.applied,
            "Applied entries: the applied index.",
        ),
        (
            "raft_rocks_server_proposals_failed_total",
            failed,
            "Clients' proposals at this node that failed or have an unknown outcome.",
        ),
        (
            "raft_rocks_server_commands_total",
            node.commands,
            "Completed commands of Redis clients.",
        ),
    ] {
        describe_counter!(name, Unit::Count, help);
        counter!(name).absolute(value);
    }
}

fn record_gauges(node: &NodeMetrics<'_>) {
    let raft = node.status;

    let stall = "raft_rocks_server_disk_stall_seconds";
    describe_gauge!(
        stall,
        "Time for which the oldest unfinished write has waited for the disk."
    );
    gauge!(stall).set(node.status.disk_stall.as_secs_f64());

    let ahead = "raft_rocks_server_clock_ahead_seconds";
    let help = "Time by which the node's clock is ahead of the other members; 0 if it is small.";
    describe_gauge!(ahead, Unit::Seconds, help);
    gauge!(ahead).set(node.clock_ahead_ms as f64 / 1_000.0);

    for (name, value, help) in [
        (
            "raft_rocks_server_clocks_disagree",
            u64::from(node.clocks_disagree),
            "1 if no majority of the members agrees on the time, otherwise 0.",
        ),
        (
            "raft_rocks_server_proposals_pending",
            node.proposals.pending.count() as u64,
            "Proposals in progress.",
        ),
        (
            "raft_rocks_server_without_leader",
            u64::from(raft.leader.is_none()),
            "1 if the node knows no leader, otherwise 0.",
        ),
        (
            "raft_rocks_server_is_leader",
            u64::from(raft.is_leader()),
            "1 if the node leads, otherwise 0.",
        ),
        (
            "raft_rocks_server_disk_full",
            u64::from(raft.is_disk_full),
            "1 if the disk is too full for changes or for a snapshot, otherwise 0.",
        ),
        (
            "raft_rocks_server_apply_lag_entries",
            raft.commit.saturating_sub(raft.applied),
            "Committed entries that the node has not applied yet.",
        ),
        (
            "raft_rocks_server_state_too_large",
            u64::from(raft.is_state_too_large),
            "1 if a member with an equal disk could soon not restore the data, otherwise 0.",
        ),
        (
            "raft_rocks_server_peers_awaiting_snapshot",
            raft.count_awaiting_snapshot() as u64,
            "Live members that need a snapshot from this leader, and have not restored it yet.",
        ),
        ("raft_rocks_server_term", raft.term, "Raft term."),
        (
            "raft_rocks_server_log_first_index",
            raft.first_index,
            "First index of the log.",
        ),
        (
            "raft_rocks_server_log_last_index",
            raft.last_index,
            "Last index of the log.",
        ),
        (
            "raft_rocks_server_snapshot_index",
            raft.snapshot_index,
            "Index of the last snapshot, or 0.",
        ),
        (
            "raft_rocks_server_differing_members",
            node.status.differing_members().len() as u64,
            "Members whose changes have differed from those of this node while it led.",
        ),
        (
            "raft_rocks_server_connections",
            node.connections as u64,
            "Open connections of Redis clients.",
        ),
    ] {
        describe_gauge!(name, help);
        gauge!(name).set(value as f64);
    }
}

/// Adds the lag of the other nodes; only the leader knows it.
fn record_peer_lag(status: &NodeStatus) {
    let name = "raft_rocks_server_peer_lag_entries";
    describe_gauge!(name, "Entries by which a node lags behind this leader.");
    for peer in &status.members {
        if let Some(progress) = &peer.progress {
            gauge!(name, "peer" => peer.id.to_string()).set(progress.lag as f64);
        }
    }
}
