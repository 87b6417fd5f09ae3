//! The metrics of real clusters, and the alerts and the dashboard that use them.
//!
//! A process has one recorder, so these tests have their own program, and run one at a time.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test stops at what it did not expect"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{LazyLock, mpsc};
use std::time::{Duration, UNIX_EPOCH};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_grpc::{Consistency, ErrorKind, Node, Options};
use raft_rocks_node::{Context, MachineResult, RowMachine};
use raft_rocks_testkit::{DEADLINE, memory_dir, small_files, until};
use tokio::sync::{Mutex, MutexGuard};

#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();

const ALERTS: &str = include_str!("../../../deploy/alerts.yml");
const DASHBOARD: &str = include_str!("../../../deploy/grafana.json");
const REFERENCE: &str = include_str!("../../../docs/store/metrics.md");

/// The words of PromQL, and the names that Prometheus adds.
const PROMQL: &str = "and avg by histogram_quantile increase instance job label_values max \
    max_over_time on or rate sum time unless up";

const ROWS: &str = "rows";
const MIB: f64 = (1 << 20) as f64;

static EXPORTER: LazyLock<PrometheusHandle> = LazyLock::new(|| {
    let times = Matcher::Suffix("_seconds".to_owned());
    let builder = PrometheusBuilder::new().set_buckets_for_metric(times, &[0.01, 0.25, 1.0]);
    builder.unwrap().install_recorder().unwrap()
});

/// Stores each command as a key. The command "diverge" makes another change on node 3.
struct Keys {
    number: u64,
}

impl RowMachine for Keys {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![ROWS]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        let diverges = command == b"diverge" && self.number == 3;
        context.put(ROWS, command, [u8::from(diverges)]);
        Ok(())
    }
}

/// Installs the recorder, and keeps other tests from using it until the result is dropped.
async fn exclusive_recorder() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::const_new(());

    LazyLock::force(&EXPORTER);
    TURN.lock().await
}

fn options(address: &str) -> Options {
    Options::new(address)
        .tick(Duration::from_millis(25))
        .timeout(DEADLINE)
        .store(small_files())
}

/// Voters with certificates, of which the first one leads.
struct Cluster {
    nodes: TestCluster<Keys>,
    _recorder: MutexGuard<'static, ()>,
}

impl Cluster {
    async fn of(size: u64) -> Cluster {
        let _recorder = exclusive_recorder().await;
        let mut nodes = TestCluster::new_in(memory_dir(), size, |_| Keys { number: 0 }).with_tls();

        for number in 1..=size {
            let mut options = nodes.options(number).timeout(DEADLINE);

            // A pause of a busy machine must not move the lead.
            if number != 1 {
                options = options.node_config(|config| {
                    config.raft.min_election_tick = 4 * config.raft.election_tick;
                    config.raft.max_election_tick = 5 * config.raft.election_tick;
                });
            }
            nodes
                .try_start(number, Keys { number }, options)
                .await
                .unwrap();
        }

        let nodes = nodes.formed().await;
        for node in nodes.nodes().values() {
            until("a ready node", async || node.check_ready().await.ok()).await;
        }
        nodes.node(1).hand_over_to(1).await.unwrap();
        Cluster { nodes, _recorder }
    }

    fn node(&self, number: u64) -> &Node<Keys> {
        self.nodes.node(number)
    }

    /// Waits for the end of all nodes, so that they report nothing during the next test.
    async fn stop(self) {
        for node in self.nodes.nodes().values() {
            node.stop().await.unwrap();
        }
    }
}

/// Returns the exported values by their name and labels.
fn scrape() -> BTreeMap<String, f64> {
    let text = EXPORTER.render();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let pairs = lines.filter_map(|line| line.rsplit_once(' '));
    BTreeMap::from_iter(pairs.map(|(series, value)| (series.to_owned(), value.parse().unwrap())))
}

fn raft_id(node: &Node<Keys>) -> u64 {
    node.status().raft.unwrap().id
}

/// Returns the name and the labels of one of the runtime's metrics of a node.
fn series(name: &str, node: &Node<Keys>) -> String {
    let id = raft_id(node);
    format!("raft_rocks_grpc_{name}{{group=\"0\",node=\"{id}\"}}")
}

fn with_label(series: &str, label: &str, value: &str) -> String {
    series.replace('}', &format!(",{label}=\"{value}\"}}"))
}

fn lag(leader: &Node<Keys>, member: &Node<Keys>) -> String {
    let series = series("member_lag_entries", leader);
    with_label(&series, "member", &raft_id(member).to_string())
}

fn count_proposals(node: &Node<Keys>, kind: &str) -> f64 {
    let series = with_label(&series("proposal_seconds_count", node), "kind", kind);
    scrape().get(&series).copied().unwrap_or(0.0)
}

async fn wait_for(series: &str, condition: impl Fn(f64) -> bool) {
    until(series, async || {
        scrape().remove(series).filter(|value| condition(*value))
    })
    .await;
}

async fn wait_for_value(series: &str, expected: f64) {
    wait_for(series, |value| value == expected).await;
}

/// Returns the names of metrics and labels, and the words of PromQL, in a query or a series.
fn names(query: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '$');
    let unquoted = query.split('"').step_by(2);
    let words = unquoted.flat_map(move |text| text.split(is_separator));

    // Grafana's variables begin with a dollar, and durations with a digit.
    words.filter(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()))
}

/// Returns the queries of the alerts and of the dashboard.
fn queries() -> Vec<String> {
    let mut queries = Vec::new();
    for rest in ALERTS.split(" expr: ").skip(1) {
        queries.push(rest.lines().next().unwrap().to_owned());
    }

    // The escaped quotes are hidden, so that the next quote ends a string of JSON.
    let dashboard = DASHBOARD.replace("\\\"", "'");
    for start in ["\"expr\": \"", "\"query\": \"label_values"] {
        assert!(dashboard.contains(start));
        for rest in dashboard.split(start).skip(1) {
            queries.push(rest.split('"').next().unwrap().replace('\'', "\""));
        }
    }
    queries
}

/// Prometheus returns nothing for an unknown name, so a misspelled alert would never fire.
#[tokio::test]
async fn alerts_dashboard_and_reference_agree_with_the_exported_metrics() {
    let cluster = Cluster::of(2).await;
    let leader = cluster.node(1);
    leader.propose("x").await.unwrap();
    wait_for_value(&lag(leader, cluster.node(2)), 0.0).await;
    wait_for(&series("data_bytes", leader), |bytes| bytes > 0.0).await;

    let exported = scrape();
    let mut known = BTreeSet::from_iter(exported.keys().flat_map(|series| names(series)));
    known.extend(names(PROMQL));
    for query in queries() {
        let unknown = names(&query).find(|name| !known.contains(name));
        assert_eq!(unknown, None, "{query}");
    }

    for line in EXPORTER.render().lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            let (name, _kind) = declaration.split_once(' ').unwrap();
            assert!(REFERENCE.contains(&format!("`{name}`")), "{name}");
        }
    }
    cluster.stop().await;
}

#[test]
fn each_alert_links_to_a_heading_of_the_runbook() {
    const RUNBOOK: &str = include_str!("../../../docs/cluster/runbook.md");
    let headings = RUNBOOK.lines().filter_map(|line| line.strip_prefix("### "));
    let anchors = Vec::from_iter(headings.map(|text| text.to_lowercase().replace(' ', "-")));

    for alert in ALERTS.split("- alert: ").skip(1) {
        let (_, rest) = alert
            .split_once("runbook: docs/cluster/runbook.md#")
            .unwrap();
        let anchor = rest.lines().next().unwrap();
        assert!(anchors.contains(&anchor.to_owned()), "{anchor}");
    }
}

#[tokio::test]
async fn only_the_current_leader_reports_the_lag_of_a_stopped_member() {
    let cluster = Cluster::of(3).await;
    let [first, second, stopped] = [1, 2, 3].map(|number| cluster.node(number));
    wait_for_value(&lag(first, stopped), 0.0).await;

    stopped.stop().await.unwrap();
    for _ in 0..5 {
        first.propose("x").await.unwrap();
    }
    wait_for(&lag(first, stopped), |entries| entries >= 5.0).await;
    wait_for_value(&lag(first, second), 0.0).await;

    first.hand_over_to(2).await.unwrap();
    wait_for(&lag(second, stopped), |entries| entries >= 5.0).await;
    wait_for(&lag(first, stopped), f64::is_nan).await;
    cluster.stop().await;
}

#[tokio::test]
async fn leader_reports_whether_a_voter_can_be_spared() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.node(1);
    wait_for_value(&series("spare_voters", leader), 1.0).await;

    cluster.node(3).stop().await.unwrap();

    wait_for_value(&series("spare_voters", leader), 0.0).await;
    wait_for_value(&series("voters", leader), 3.0).await;
    cluster.stop().await;
}

#[tokio::test]
async fn node_without_a_majority_reports_no_leader_and_failed_proposals() {
    let cluster = Cluster::of(2).await;
    let follower = cluster.node(2);
    let applied = count_proposals(follower, "applied");
    let failed = count_proposals(follower, "failed");

    // A redirection is no failure.
    follower.propose("x").await.unwrap();
    let redirection = follower.propose_or_redirect("x").await.unwrap_err();
    assert_eq!(redirection.kind(), ErrorKind::NotLeader);
    wait_for_value(&series("without_leader", follower), 0.0).await;

    cluster.node(1).stop().await.unwrap();
    wait_for_value(&series("without_leader", follower), 1.0).await;
    let impatient = follower.with_timeout(Duration::from_millis(50));
    impatient.propose("x").await.unwrap_err();
    impatient.propose_or_redirect("x").await.unwrap_err();

    assert_eq!(count_proposals(follower, "applied"), applied + 1.0);
    assert_eq!(count_proposals(follower, "failed"), failed + 2.0);
    cluster.stop().await;
}

#[tokio::test]
async fn stop_clears_all_gauges_of_that_node_alone() {
    let cluster = Cluster::of(2).await;
    for node in cluster.nodes.nodes().values() {
        let expiry = node.status().certificate_expiry.unwrap();
        let unix_time = expiry.duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let gauge = series("certificate_expiry_timestamp_seconds", node);
        wait_for_value(&gauge, unix_time).await;
        wait_for(&series("disk_free_bytes", node), |bytes| bytes > 0.0).await;
    }

    cluster.node(1).stop().await.unwrap();

    let exported = scrape();
    let label = format!("node=\"{}\"", raft_id(cluster.node(1)));
    for (series, value) in &exported {
        let is_gauge = series.starts_with("raft_rocks_grpc_") && !series.contains("proposal");
        if is_gauge && series.contains(&label) {
            assert!(value.is_nan(), "{series} {value}");
        }
    }
    assert!(exported[&series("disk_free_bytes", cluster.node(2))] > 0.0);
    cluster.stop().await;
}

/// The query blocks the node's thread, as a hanging disk does.
#[tokio::test]
async fn disk_wait_grows_while_the_thread_hangs() {
    let cluster = Cluster::of(1).await;
    let node = cluster.node(1);
    let disk_wait = series("disk_wait_seconds", node);

    let (release, released) = mpsc::channel::<()>();
    let hanging = node.query(Consistency::Local, move |_, _| released.recv().is_err());
    let watching = async {
        wait_for(&disk_wait, |seconds| seconds >= 1.0).await;
        drop(release);
    };
    let (result, ()) = tokio::join!(hanging, watching);
    result.unwrap();

    wait_for(&disk_wait, |seconds| seconds < 1.0).await;
    cluster.stop().await;
}

#[tokio::test]
async fn leader_reports_a_differing_member_until_its_removal() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.node(1);
    let differing = series("differing_members", leader);
    wait_for_value(&differing, 0.0).await;

    // A digest covers 16 entries, and a new member has none for its first interval.
    for _ in 0..48 {
        leader.propose("diverge").await.unwrap();
    }
    wait_for_value(&differing, 1.0).await;
    wait_for(&series("log_entries", leader), |entries| entries >= 48.0).await;

    cluster.node(3).stop().await.unwrap();
    leader.remove(3).await.unwrap();
    wait_for_value(&differing, 0.0).await;
    wait_for(&lag(leader, cluster.node(3)), f64::is_nan).await;
    cluster.stop().await;
}

#[tokio::test]
async fn node_reports_a_corrupt_row() {
    let cluster = Cluster::of(1).await;
    let node = cluster.node(1);
    node.propose("x").await.unwrap();
    wait_for_value(&series("store_corrupt", node), 0.0).await;

    let store = node.store().unwrap();
    let database = store.raw_database();
    let family = database.cf_handle(ROWS).unwrap();
    database.flush_cf(&family).unwrap();
    for table in database.live_files().unwrap() {
        if table.column_family_name == ROWS {
            let path = database.path().join(table.name.trim_start_matches('/'));
            let file = File::options().write(true).open(path).unwrap();
            file.write_all_at(&[0xff; 8], 0).unwrap();
        }
    }
    store.database().get(ROWS, "x").unwrap_err();

    wait_for_value(&series("store_corrupt", node), 1.0).await;
    cluster.stop().await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn node_reports_the_space_of_its_two_disks() {
    use raft_rocks_testkit::disk::Disk;
    use raft_rocks_testkit::environment::skip;

    let _recorder = exclusive_recorder().await;
    let disk = match Disk::tmpfs(256 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip("a small disk needs root", &error),
    };
    let wal_disk = Disk::tmpfs(512 << 20).unwrap();

    // The short tick makes the measurements frequent.
    let options = options("127.0.0.1:0")
        .tick(Duration::from_millis(5))
        .store(small_files().with_wal_dir(wal_disk.store()));
    let machine = Keys { number: 1 };
    let node = Node::start(disk.store(), machine, options).await.unwrap();
    node.init().await.unwrap();
    wait_for_value(&series("disk_full", &node), 0.0).await;

    // The node's directory is alone on its disk.
    let data = series("data_bytes", &node);
    let free = series("disk_free_bytes", &node);
    until("the sizes to add up", async || {
        let exported = scrape();
        let total = exported.get(&data)? + exported.get(&free)?;
        (total == 256.0 * MIB).then_some(())
    })
    .await;

    disk.resize_to_leave(1 << 20).unwrap();
    wait_for_value(&series("disk_full", &node), 1.0).await;
    wait_for(&free, |bytes| bytes < 64.0 * MIB).await;
    assert!(scrape()[&series("wal_disk_free_bytes", &node)] > 256.0 * MIB);
    node.stop().await.unwrap();
}
