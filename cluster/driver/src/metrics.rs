//! Metrics of the hosts in a process (feature `metrics`), reported through the crate [`metrics`].
//!
//! Install a recorder before you create a [`Host`](crate::Host). The host registers and describes
//! all its metrics at once, and keeps this recorder. The feature also enables the metrics of the
//! [store](raft_rocks::metrics).
//!
//! No metric has a label per group, so the number of series is constant. Use
//! [`Node::status`](crate::Node::status) to examine one group. Hosts that share a recorder report
//! their sums; to separate them, create each one within
//! [`with_local_recorder`](::metrics::with_local_recorder). Gauges are updated at least once per
//! tick, by increments, so the recorder must not reset them.
//!
//! | name | kind | meaning |
//! |---|---|---|
//! | `raft_rocks_driver_groups` | gauge | Groups whose nodes are running. |
//! | `raft_rocks_driver_leaders` | gauge | Groups whose node on this host is the leader. |
//! | `raft_rocks_driver_groups_without_leader` | gauge | Groups whose node knows no leader. |
//! | `raft_rocks_driver_groups_storage_full` | gauge | Groups whose node has no disk space for commands. |
//! | `raft_rocks_driver_elections_total` | counter | Elections that the nodes have started, not counting pre-votes. |
//! | `raft_rocks_driver_leader_changes_total` | counter | Terms in which a node has learned of a leader. |
//! | `raft_rocks_driver_commit_seconds` | histogram | Time from a proposal on this host to its successful result. |
//! | `raft_rocks_driver_apply_lag_entries` | gauge | Committed entries that the state machines have not applied. |
//! | `raft_rocks_driver_snapshots_made_total` | counter | Snapshots that were made of the state machines. |
//! | `raft_rocks_driver_snapshots_sent_total` | counter | Snapshots that were delivered to other nodes. |
//! | `raft_rocks_driver_snapshots_restored_total` | counter | Received snapshots that the state machines have restored. |
//! | `raft_rocks_driver_snapshot_failures` | gauge | Failures in a row to make or send a snapshot, summed over the groups. |
//! | `raft_rocks_driver_requests_failed_total` | counter | Requests on this host that were refused or have an unknown outcome. |
//! | `raft_rocks_driver_messages_dropped_total` | counter | Received messages that were dropped because a queue or the disk was full. |
//! | `raft_rocks_driver_packets_refused_total` | counter | Refused packets of other clusters, replaced stores or removed nodes. |
//! | `raft_rocks_driver_packets_dropped_total` | counter | Packets for groups that do not run on this host. |
//!
//! The time of a commit includes forwarding the command to the leader, and applying it there.
//!
//! Requests are proposals, reads, membership changes and transfers of the leadership. Each failed
//! attempt counts under one value of the label `reason`: `not_leader`, `busy`, `dropped`,
//! `outcome_unknown` or `other`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use ::metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use ::metrics::{describe_counter, describe_gauge, describe_histogram};

use crate::model::RequestError;

/// The recorder's handles of the metrics of a host.
pub(crate) struct Metrics {
    pub groups: Gauge,
    pub leaders: Gauge,
    pub groups_without_leader: Gauge,
    pub groups_storage_full: Gauge,
    pub elections: Counter,
    pub leader_changes: Counter,
    pub commit_seconds: Histogram,
    pub apply_lag_entries: Gauge,
    pub snapshots_made: Counter,
    pub snapshots_sent: Counter,
    pub snapshots_restored: Counter,
    pub snapshot_failures: Gauge,
    /// One counter for each value of the label `reason`.
    pub requests_failed: [Counter; 5],
    pub messages_dropped: Counter,
    pub packets_refused: Counter,
    pub packets_dropped: Counter,
}

/// The contribution of one group to the metrics. The default is that of a group that does not run.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sample {
    pub is_running: bool,
    pub is_leader: bool,
    pub lacks_leader: bool,
    pub storage_full: bool,
    /// The current term if the node is a candidate or the leader, or else 0.
    pub campaign_term: u64,
    /// The current term if the node knows its leader, or else 0.
    pub leader_term: u64,
    pub apply_lag: u64,
    pub snapshot_failures: u32,
    pub messages_dropped: u64,
    pub packets_refused: u64,
}

impl Metrics {
    /// Registers and describes all metrics with the current recorder.
    pub(crate) fn register() -> Self {
        let counter = |name: &'static str, help: &'static str| {
            describe_counter!(name, help);
            counter!(name)
        };
        let gauge = |name: &'static str, help: &'static str| {
            describe_gauge!(name, help);
            gauge!(name)
        };
        let histogram = |name: &'static str, help: &'static str| {
            describe_histogram!(name, ::metrics::Unit::Seconds, help);
            histogram!(name)
        };
        let by_reason = |name: &'static str, help: &'static str| {
            describe_counter!(name, help);
            ["not_leader", "busy", "dropped", "outcome_unknown", "other"]
                .map(|reason| counter!(name, "reason" => reason))
        };

        Metrics {
            groups: gauge(
                "raft_rocks_driver_groups",
                "Groups whose nodes are running.",
            ),
            leaders: gauge(
                "raft_rocks_driver_leaders",
                "Groups whose node on this host is the leader.",
            ),
            groups_without_leader: gauge(
                "raft_rocks_driver_groups_without_leader",
                "Groups whose node knows no leader.",
            ),
            groups_storage_full: gauge(
                "raft_rocks_driver_groups_storage_full",
                "Groups whose node has no disk space for commands.",
            ),
            elections: counter(
                "raft_rocks_driver_elections_total",
                "Elections that the nodes have started, not counting pre-votes.",
            ),
            leader_changes: counter(
                "raft_rocks_driver_leader_changes_total",
                "Terms in which a node has learned of a leader.",
            ),
            commit_seconds: histogram(
                "raft_rocks_driver_commit_seconds",
                "Time from a proposal on this host to its successful result.",
            ),
            apply_lag_entries: gauge(
                "raft_rocks_driver_apply_lag_entries",
                "Committed entries that the state machines have not applied.",
            ),
            snapshots_made: counter(
                "raft_rocks_driver_snapshots_made_total",
                "Snapshots that were made of the state machines.",
            ),
            snapshots_sent: counter(
                "raft_rocks_driver_snapshots_sent_total",
                "Snapshots that were delivered to other nodes.",
            ),
            snapshots_restored: counter(
                "raft_rocks_driver_snapshots_restored_total",
                "Received snapshots that the state machines have restored.",
            ),
            snapshot_failures: gauge(
                "raft_rocks_driver_snapshot_failures",
                "Failures in a row to make or send a snapshot, summed over the groups.",
            ),
            requests_failed: by_reason(
                "raft_rocks_driver_requests_failed_total",
                "Requests on this host that were refused or have an unknown outcome.",
            ),
            messages_dropped: counter(
                "raft_rocks_driver_messages_dropped_total",
                "Received messages that were dropped because a queue or the disk was full.",
            ),
            packets_refused: counter(
                "raft_rocks_driver_packets_refused_total",
                "Refused packets of other clusters, replaced stores or removed nodes.",
            ),
            packets_dropped: counter(
                "raft_rocks_driver_packets_dropped_total",
                "Packets for groups that do not run on this host.",
            ),
        }
    }

    /// Runs `record` and catches its panics, so that the application's recorder cannot stop a node.
    pub(crate) fn record(&self, record: impl FnOnce(&Self)) {
        // The panic hook has reported the panic.
        let _ = catch_unwind(AssertUnwindSafe(|| record(self)));
    }

    /// Counts a failed request under its reason.
    pub(crate) fn count_failure(&self, error: &RequestError) {
        let [not_leader, busy, dropped, outcome_unknown, other] = &self.requests_failed;
        let counter = match error {
            RequestError::NotLeader { .. } => not_leader,
            RequestError::Busy => busy,
            RequestError::Dropped => dropped,
            RequestError::OutcomeUnknown => outcome_unknown,
            _ => other,
        };
        self.record(|_| counter.increment(1));
    }

    /// Replaces the last contribution of a group.
    pub(crate) fn update(&self, last: &mut Sample, mut new: Sample) {
        // A node can lose its leader and find it again within a term.
        new.leader_term = new.leader_term.max(last.leader_term);
        let old = std::mem::replace(last, new);
        if old != new {
            self.record(|metrics| metrics.add_difference(&old, &new));
        }
    }

    /// Adds the change between two samples of a group to the gauges and counters of the host.
    fn add_difference(&self, old: &Sample, new: &Sample) {
        let adjust = |gauge: &Gauge, value: fn(&Sample) -> u64| {
            if value(new) != value(old) {
                gauge.increment(value(new) as f64 - value(old) as f64);
            }
        };
        adjust(&self.groups, |group| group.is_running.into());
        adjust(&self.leaders, |group| group.is_leader.into());
        adjust(&self.groups_without_leader, |group| {
            group.lacks_leader.into()
        });
        adjust(&self.groups_storage_full, |group| group.storage_full.into());
        adjust(&self.apply_lag_entries, |group| group.apply_lag);
        adjust(&self.snapshot_failures, |group| {
            group.snapshot_failures.into()
        });

        // A higher term is one event, however many terms the node has skipped.
        let growth = |value: fn(&Sample) -> u64| value(new).saturating_sub(value(old));
        let elections = growth(|group| group.campaign_term).min(1);
        let leader_changes = growth(|group| group.leader_term).min(1);
        let messages_dropped = growth(|group| group.messages_dropped);
        let packets_refused = growth(|group| group.packets_refused);
        for (counter, events) in [
            (&self.elections, elections),
            (&self.leader_changes, leader_changes),
            (&self.messages_dropped, messages_dropped),
            (&self.packets_refused, packets_refused),
        ] {
            if events > 0 {
                counter.increment(events);
            }
        }
    }
}
