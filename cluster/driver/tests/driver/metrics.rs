//! The metrics of hosts. The hosts of each test share a recorder, and so report their sums.

use std::collections::BTreeSet;

use metrics::set_default_local_recorder;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use raft_rocks_driver::Consistency;

use crate::cluster::{Cluster, until};

const PREFIX: &str = "raft_rocks_driver_";

fn value(metrics: &PrometheusHandle, name: &str) -> f64 {
    let text = metrics.render();
    let name = format!("{PREFIX}{name} ");
    let found = text.lines().find_map(|line| line.strip_prefix(&name));
    found.expect(&name).parse().unwrap()
}

async fn reaches(metrics: &PrometheusHandle, name: &str, is_so: impl Fn(f64) -> bool) {
    until(name, || async { is_so(value(metrics, name)).then_some(()) }).await;
}

#[tokio::test]
async fn metrics_follow_leaders_requests_and_snapshots() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = &recorder.handle();
    let _installed = set_default_local_recorder(&recorder);
    let mut cluster = Cluster::of(&[1]).await;
    cluster.propose("a").await;
    for name in [
        "groups",
        "leaders",
        "elections_total",
        "leader_changes_total",
        "commit_seconds_count",
    ] {
        assert_eq!(value(metrics, name), 1.0, "{name}");
    }
    assert_eq!(value(metrics, "groups_without_leader"), 0.0);

    let joined = cluster.join(2, 1).await;
    for name in ["made", "sent", "restored"] {
        reaches(metrics, &format!("snapshots_{name}_total"), |n| n >= 1.0).await;
    }
    assert_eq!(value(metrics, "groups"), 2.0);

    cluster.halt(1).await;
    reaches(metrics, "groups_without_leader", |n| n == 1.0).await;
    let refused = || value(metrics, "requests_failed_total{reason=\"not_leader\"}");
    let before = refused();
    joined.read(Consistency::Leader).await.unwrap_err();
    assert_eq!(refused(), before + 1.0);

    cluster.halt(2).await;
    for name in [
        "groups",
        "leaders",
        "groups_without_leader",
        "apply_lag_entries",
    ] {
        assert_eq!(value(metrics, name), 0.0, "{name}");
    }
}

#[tokio::test]
async fn apply_lag_shows_a_blocked_machine() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = &recorder.handle();
    let _installed = set_default_local_recorder(&recorder);
    let cluster = Cluster::of(&[1]).await;
    cluster.propose("a").await;
    reaches(metrics, "apply_lag_entries", |n| n == 0.0).await;

    let node = cluster.node(1);
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (block, blocked) = tokio::sync::oneshot::channel();
    let query = node.query(Consistency::Stale, move |_| {
        (block.send(()), released.recv())
    });
    let proposal = async {
        blocked.await.unwrap();
        node.propose("b").await
    };
    let lag = async {
        reaches(metrics, "apply_lag_entries", |n| n == 1.0).await;
        drop(release);
    };
    let _ = tokio::join!(query, proposal, lag);
    reaches(metrics, "apply_lag_entries", |n| n == 0.0).await;
}

#[test]
fn module_documentation_lists_exactly_the_registered_metrics() {
    let recorder = PrometheusBuilder::new()
        .set_buckets(&[1.0])
        .unwrap()
        .build_recorder();
    let _installed = set_default_local_recorder(&recorder);
    drop(Cluster::empty().builder(1));
    let text = recorder.handle().render();
    let lines: Vec<_> = text.lines().collect();
    let row = |pair: &[&str]| {
        let (name, help) = pair[0].strip_prefix("# HELP ")?.split_once(' ')?;
        let kind = pair[1].rsplit(' ').next()?;
        Some(format!("//! | `{name}` | {kind} | {help} |"))
    };
    let registered: BTreeSet<_> = lines.windows(2).filter_map(row).collect();

    let documented = include_str!("../../src/metrics.rs").lines();
    let documented = documented.filter(|line| line.starts_with("//! | `"));
    assert_eq!(registered, documented.map(str::to_owned).collect());
}
