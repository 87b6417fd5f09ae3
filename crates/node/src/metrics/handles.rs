//! The metrics of one `DurableNode`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};

use ::metrics::{Counter, Gauge, Key, Label, Level, Metadata, counter, gauge, with_recorder};
use raft_rocks::metrics::Metric;

use super::{
    APPLIED_INDEX, COMMIT_INDEX, COMPARED_INTERVALS, DIFFERENCE_END, DIFFERENCE_START, DIFFERENCES,
    LEADER_CHANGES, OUTCOMES, REFUSALS, ROLE, SNAPSHOTS, TERM,
};

/// The value of [`ROLE`] for a node that does not run.
const ROLE_STOPPED: f64 = 0.0;

static METADATA: Metadata<'_> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// The recorder's handles, which are kept because a lookup has to hash the labels.
pub(crate) struct NodeMetrics {
    labels: Vec<Label>,
    role: Gauge,
    term: Gauge,
    commit_index: Gauge,
    applied_index: Gauge,
    /// The counters by name and kind.
    counters: BTreeMap<(&'static str, Option<&'static str>), Counter>,
    /// The last term whose leader the node has known.
    leader_term: u64,
}

impl NodeMetrics {
    /// Registers the gauges of a node. Each counter is registered at its first use.
    pub(crate) fn new(group: u64, node: u64) -> Self {
        let labels = vec![
            Label::new("group", group.to_string()),
            Label::new("node", node.to_string()),
        ];
        let register = |metric: Metric| {
            let key = Key::from_parts(metric.name, labels.clone());
            with_recorder(|recorder| recorder.register_gauge(&key, &METADATA))
        };

        NodeMetrics {
            role: register(ROLE),
            term: register(TERM),
            commit_index: register(COMMIT_INDEX),
            applied_index: register(APPLIED_INDEX),
            labels,
            counters: BTreeMap::new(),
            leader_term: 0,
        }
    }

    /// Sets the gauges of the node. `role` is one of the numbers that [`ROLE`] lists.
    pub(crate) fn set_state(&self, role: u64, term: u64, commit_index: u64, applied_index: u64) {
        catch_recorder_panic(|| {
            self.role.set(role as f64);
            self.term.set(term as f64);
            self.commit_index.set(commit_index as f64);
            self.applied_index.set(applied_index as f64);
        });
    }

    /// Records that the node knows the leader of `term`. Each term counts as one change of the
    /// leader.
    pub(crate) fn saw_leader(&mut self, term: u64) {
        if term > self.leader_term {
            self.leader_term = term;
            self.count(LEADER_CHANGES, None);
        }
    }

    /// Counts a request that has ended. `OUTCOMES` lists the values of `kind`.
    pub(crate) fn count_outcome(&mut self, kind: &'static str) {
        self.count(OUTCOMES, Some(kind));
    }

    /// Counts a refused request. `REFUSALS` lists the values of `kind`.
    pub(crate) fn count_refusal(&mut self, kind: &'static str) {
        self.count(REFUSALS, Some(kind));
    }

    /// Counts a snapshot that was created, sent or restored, as `kind` says.
    pub(crate) fn count_snapshot(&mut self, kind: &'static str) {
        self.count(SNAPSHOTS, Some(kind));
    }

    /// Counts intervals of the log whose digests this node has compared with another member's.
    pub(crate) fn count_compared_intervals(&mut self, intervals: u64) {
        self.add(COMPARED_INTERVALS, None, intervals);
    }

    /// Counts a comparison in which the digest of `member` differed from this node's. Also sets two
    /// gauges to `first`, the log indexes of the earliest such comparison with that member.
    pub(crate) fn count_difference(&self, member: u64, first: &RangeInclusive<u64>) {
        let mut labels = self.labels.clone();
        labels.push(Label::new("member", member.to_string()));

        catch_recorder_panic(|| {
            counter!(DIFFERENCES.name, labels.iter()).increment(1);
            gauge!(DIFFERENCE_START.name, labels.iter()).set(*first.start() as f64);
            gauge!(DIFFERENCE_END.name, labels.iter()).set(*first.end() as f64);
        });
    }

    fn count(&mut self, metric: Metric, kind: Option<&'static str>) {
        self.add(metric, kind, 1);
    }

    /// Adds `amount` to a counter. If `kind` is given, it is a further label of the counter. The
    /// first use registers the counter.
    fn add(&mut self, metric: Metric, kind: Option<&'static str>, amount: u64) {
        let register = || {
            let mut labels = self.labels.clone();
            labels.extend(kind.map(|kind| Label::new("kind", kind)));
            let key = Key::from_parts(metric.name, labels);
            with_recorder(|recorder| recorder.register_counter(&key, &METADATA))
        };

        catch_recorder_panic(|| {
            self.counters
                .entry((metric.name, kind))
                .or_insert_with(register)
                .increment(amount);
        });
    }
}

/// Shows a dropped node as stopped.
impl Drop for NodeMetrics {
    fn drop(&mut self) {
        catch_recorder_panic(|| self.role.set(ROLE_STOPPED));
    }
}

/// Runs `record` and catches its panics, because the application's recorder must not stop the node.
fn catch_recorder_panic(record: impl FnOnce()) {
    // The panic hook has reported the panic.
    let _ = catch_unwind(AssertUnwindSafe(record));
}
