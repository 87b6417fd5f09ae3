//! Metrics and history.

use std::collections::{BTreeMap, BTreeSet};

use raft_rocks_server::settings::config::Durability;
use serde_json::Value;

use crate::common::{Cluster, Connect, until};
use crate::json;

/// Returns all metrics by name and labels.
async fn metrics(cluster: &Cluster, id: u64) -> BTreeMap<String, f64> {
    let answer = reqwest::get(cluster.url(id, "/metrics")).await.unwrap();
    let format = answer.headers()["content-type"].to_str().unwrap();
    assert!(format.starts_with("text/plain; version=0.0.4"), "{format}");
    let text = answer.text().await.unwrap();
    let mut found = BTreeMap::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        if line.starts_with('#') {
            continue;
        }
        let (name, value) = line.rsplit_once(' ').unwrap();
        let before = found.insert(name.to_owned(), value.parse().unwrap());
        assert_eq!(before, None, "twice: {name}");
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_cover_store_and_server() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.durability = Durability::High);
    cluster.start_all(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;

    let mut client = cluster.client(follower).await;
    for n in 0..20 {
        client.run::<()>(&format!("SET k{n} v")).await;
    }

    let of_follower = metrics(&cluster, follower).await;
    let get = |name: &str| of_follower[&format!("raft_rocks_server_{name}")];
    assert_eq!(get("without_leader"), 0.0);
    assert_eq!(get("is_leader"), 0.0);
    assert!(get("term") >= 1.0);
    let mut all = of_follower.iter();
    let changes = all.find(|(name, _)| name.starts_with("raft_rocks_node_leader_changes_total"));
    assert!(*changes.unwrap().1 >= 1.0);
    assert!(get("proposals_committed_total") >= 20.0);
    assert!(get("proposals_applied_total") >= 1.0);
    assert_eq!(get("proposals_failed_total"), 0.0);
    assert_eq!(get("proposals_pending"), 0.0);

    assert_eq!(get("commit_seconds_count"), 20.0);
    assert!(get("commit_seconds_bucket{le=\"5\"}") >= 1.0);
    assert!(get("wal_fsync_duration_seconds_count") >= 20.0);
    let status = cluster.nodes[&follower].node().status().raft.unwrap();
    assert_eq!(get("log_first_index"), status.first_index as f64);
    assert!(get("log_last_index") >= 20.0);
    assert_eq!(get("connections"), 1.0);
    assert!(get("commands_total") >= 20.0);

    assert!(of_follower["raft_rocks_appended_entries_total"] >= 20.0);
    assert!(of_follower["raft_rocks_sync_seconds_count"] >= 20.0);

    let lag = |metrics: &BTreeMap<String, f64>| {
        let lags = metrics.keys();
        lags.filter(|name| name.starts_with("raft_rocks_server_peer_lag_entries"))
            .count()
    };
    assert_eq!(lag(&of_follower), 0);

    let of_leader = metrics(&cluster, leader).await;
    assert_eq!(of_leader["raft_rocks_server_is_leader"], 1.0);
    assert_eq!(lag(&of_leader), 2);
    // Only the follower has received proposals of clients.
    assert_eq!(of_leader["raft_rocks_server_commit_seconds_count"], 0.0);
    drop(client);
    cluster.shutdown().await;
}

const ALERTS: &str = include_str!("../../deploy/alerts.yml");
const DASHBOARD: &str = include_str!("../../deploy/grafana.json");

/// Words of PromQL, and names that Prometheus adds.
const PROMQL: &str = "avg by changes histogram_quantile increase instance job label_values max max_over_time \
     or rate sum up";

/// Returns the names of metrics and labels and the words of PromQL in a query.
fn names(query: &str) -> impl Iterator<Item = &str> {
    let unquoted = query.split('"').step_by(2);
    // Variables of Grafana begin with a dollar, durations with a digit.
    let words = unquoted.flat_map(|text| {
        text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '$'))
    });
    words.filter(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()))
}

/// Prometheus returns nothing for an unknown name, so a misspelled alert would never fire.
#[tokio::test(flavor = "multi_thread")]
async fn dashboard_and_alerts_use_existing_metrics() {
    let cluster = Cluster::of(2).await;
    let found = until("the slowest metrics", || async {
        let found = metrics(&cluster, cluster.leader().await).await;
        let has = |name: &str| found.keys().any(|metric| metric.starts_with(name));
        let has_all =
            has("raft_rocks_server_disk_free_bytes") && has("raft_rocks_server_peer_lag_entries");
        has_all.then_some(found)
    })
    .await;

    let mut known: BTreeSet<&str> = found.keys().flat_map(|metric| names(metric)).collect();
    known.extend(names(PROMQL));

    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = targets.map(|target| &target["expr"]);
    let queries = queries.chain([&dashboard["templating"]["list"][1]["query"]]);
    let alerts = ALERTS.lines();
    let alerts = alerts.filter_map(|line| line.trim().strip_prefix("expr: "));

    for query in queries.map(|query| query.as_str().unwrap()).chain(alerts) {
        let mut unknown = names(query).filter(|name| !known.contains(name));
        assert_eq!(unknown.next(), None, "{query}");
    }
    cluster.shutdown().await;
}

#[test]
fn alerts_refer_to_existing_sections() {
    for runbook in ALERTS.split("runbook: ").skip(1) {
        let runbook = runbook.lines().next().unwrap();
        let (page, section) = runbook.split_once('#').unwrap();
        let page = format!("{}/../../{page}", env!("CARGO_MANIFEST_DIR"));
        let page = std::fs::read_to_string(page).unwrap();
        let headings = page.lines().filter(|line| line.starts_with('#'));
        let headings = headings.map(|line| line.trim_matches(['#', ' ']).to_lowercase());
        let sections: BTreeSet<String> = headings.map(|text| text.replace(' ', "-")).collect();
        assert!(sections.contains(section), "{runbook}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_has_sample_per_second() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.durability = Durability::High);
    cluster.start(1).await;
    let mut client = cluster.client(1).await;
    for n in 0..30 {
        client.run::<()>(&format!("SET k{n} v")).await;
    }

    let url = cluster.url(1, "/cluster/history");
    let commits = |history: &Value| -> u64 {
        let samples = history["samples"].as_array().unwrap().iter();
        samples
            .map(|sample| sample["commits"].as_u64().unwrap())
            .sum()
    };
    let history = until("all commits", || async {
        let history = json(&url).await;
        (commits(&history) == 30).then_some(history)
    })
    .await;

    assert_eq!(history["interval_s"], 1);
    let samples = history["samples"].as_array().unwrap();
    let busy = samples
        .iter()
        .find(|sample| sample["commits"] != 0)
        .unwrap();
    let p50 = &busy["commit_p50_ms"];
    let p99 = &busy["commit_p99_ms"];
    assert!(
        p50.as_f64().unwrap() > 0.0 && p50.as_f64() <= p99.as_f64(),
        "{busy}"
    );
    assert!(busy["syncs"].as_u64().unwrap() > 0, "{busy}");
    assert!(busy["sync_p50_ms"].is_f64(), "{busy}");

    let last = samples.last().unwrap();
    let status = cluster.nodes[&1].node().status().raft.unwrap();
    assert_eq!(last["first_index"], status.first_index);
    assert!(last["last_index"].as_u64().unwrap() >= 30);

    let since = last["at_ms"].as_u64().unwrap();
    let quiet = until("the next sample", || async {
        let later = json(&format!("{url}?since={since}")).await;
        later["samples"].as_array().unwrap().first().cloned()
    })
    .await;
    assert!(quiet["at_ms"].as_u64().unwrap() > since);
    assert_eq!(quiet["commits"], 0);
    assert_eq!(quiet["commit_p50_ms"], Value::Null);

    let wrong = reqwest::get(format!("{url}?since=x")).await.unwrap();
    crate::refused(wrong, reqwest::StatusCode::BAD_REQUEST).await;
    drop(client);
    cluster.shutdown().await;
}
