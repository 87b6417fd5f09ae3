//! Nodes that know of a corrupt table or entry: they serve as long as their cluster needs them.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use common::{Cluster, Connect, FIRST_REPLACEMENT_OF_3, Table, until, until_members_recorded};
use raft_rocks::tools::{Change, Locked};
use raft_rocks::{CorruptionCallback, keys};
use raft_rocks_driver_grpc::ClusterClient;
use raft_rocks_driver_grpc::proto::StatusResponse;
use raft_rocks_server::cli::{Stop, run_until};
use raft_rocks_server::settings::config::Settings;
use raft_rocks_testkit::until_blocking;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const MEMTABLE_BYTES: usize = 256 << 10;
/// The value of the key `k10` repeats these bytes. Compression leaves their first copy as it is.
const MARK: &str = "QzJpWvKy";
/// The values that cause flushes repeat these bytes.
const HOT_MARK: &str = "GbXmRfLu";

/// A node that runs as in the program, with its remedies.
struct Program {
    settings: Settings,
    stop: oneshot::Sender<Stop>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Program {
    fn start(settings: Settings) -> Self {
        let (stop, stopped) = oneshot::channel();
        let stopped = async { stopped.await.unwrap_or(Stop::Halt) };
        let task = tokio::spawn(run_until(settings.clone(), stopped));
        Program {
            settings,
            stop,
            task,
        }
    }

    async fn halt(self) -> Settings {
        drop(self.stop);
        self.task.await.unwrap().unwrap();
        self.settings
    }

    async fn client(&self) -> Option<ClusterClient> {
        ClusterClient::connect(&self.settings.config.peer_listen, None)
            .await
            .ok()
    }

    async fn until(&self, what: &str, is_true: impl Fn(&StatusResponse) -> bool) -> StatusResponse {
        until(what, || async {
            assert!(!self.task.is_finished(), "the node exited before {what}");
            self.client().await?.status().await.ok().filter(&is_true)
        })
        .await
    }

    /// Returns the tables of the log or of the data that contain `part`.
    fn tables(&self, kind: Table, part: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(self.settings.config.dir.join("store/db")).unwrap();
        let files = files.map(|file| file.unwrap().path());
        let tables = files.filter(|path| path.extension().is_some_and(|end| end == "sst"));
        let is_wanted = |path: &PathBuf| {
            let bytes = fs::read(path).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            text.contains("/raft/entry/") == (kind == Table::Log) && text.contains(part)
        };
        tables.filter(is_wanted).collect()
    }

    /// Changes 8 bytes of the value of the key `k10`, whose block no start reads into the cache.
    fn corrupt(&self, kind: Table) {
        let table = &self.tables(kind, MARK)[0];
        let bytes = fs::read(table).unwrap();
        let at = bytes.windows(8).position(|part| part == MARK.as_bytes());
        let table = fs::File::options().write(true).open(table).unwrap();
        table.write_all_at(&[0; 8], at.unwrap() as u64).unwrap();
    }
}

/// Starts three nodes. Node 3 leads, and has the key `k10` in its tables.
async fn start() -> (Cluster, Program) {
    start_keeping(10).await
}

/// Like [`start`], with this value of `--keep-entries`.
async fn start_keeping(entries: u64) -> (Cluster, Program) {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(move |settings| {
        settings.store.memtable_bytes = Some(MEMTABLE_BYTES);
        settings.config.snapshot_entries = Some(100);
        settings.config.keep_entries = entries;
        settings.config.scrub_kib = 0;
        settings.config.tick_ms = 60;
    });
    cluster.start_all(3).await;

    let mut client = cluster.client(3).await;
    for n in 0..21 {
        let fill = if n == 10 { MARK } else { "xxxxxxxx" };
        client
            .run::<()>(&format!("SET k{n} {}", fill.repeat(625)))
            .await;
    }
    client.run::<String>("GET k20").await;
    until_members_recorded(&cluster.settings(3).config.dir).await;

    // A restart writes the tables.
    cluster.kill(3).await;
    let node = Program::start(cluster.settings(3));
    let first = cluster.nodes[&1].node();
    until("the transfer", || async {
        first.transfer_leader(3).await.ok()
    })
    .await;
    node.until("its start", |_| true).await;
    (cluster, node)
}

/// Writes `count` quarters of a memtable through node 1.
async fn write(cluster: &Cluster, count: usize) {
    let mut client = cluster.client(1).await;
    let value = HOT_MARK.repeat(MEMTABLE_BYTES / 4 / HOT_MARK.len());
    for n in 0..count {
        client.run::<()>(&format!("SET hot{} {value}", n % 4)).await;
    }
}

/// Corrupts a table of node 3 while node 2 is down, and writes through 30 flushes and a log
/// compaction. A corrupt log is not compacted, because that would drop its table.
async fn serve_with_corruption(kind: Table) -> (Cluster, Program) {
    let (mut cluster, node) = start_keeping(if kind == Table::Log { 1000 } else { 10 }).await;
    cluster.kill(2).await;
    node.corrupt(kind);
    node.client().await.unwrap().scrub().await.unwrap();
    let before = node
        .until("the handover", |status| {
            status.corrupt && status.leader == 1
        })
        .await;

    write(&cluster, 150).await;
    node.until("a log compaction", |status| {
        kind == Table::Log || status.first_index > before.last_index
    })
    .await;
    until("30 flushes", || async {
        (node.tables(kind, HOT_MARK).len() >= 30).then_some(())
    })
    .await;
    (cluster, node)
}

/// Regression: the node counted itself for the majority that it left, and exited.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_corrupt_data_serves_until_a_majority_is_intact() {
    let (mut cluster, node) = serve_with_corruption(Table::Data).await;
    let node = Program::start(node.halt().await);
    assert!(node.until("its restart", |_| true).await.corrupt);
    node.until("the handover", |status| status.leader == 1)
        .await;
    write(&cluster, 20).await;

    cluster.start(2).await;
    let replaced = node.until("its replacement", |status| {
        status.voters.contains(&FIRST_REPLACEMENT_OF_3)
    });
    assert!(!replaced.await.corrupt);
    node.halt().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_corrupt_log_serves_until_a_majority_is_intact() {
    let (mut cluster, node) = serve_with_corruption(Table::Log).await;
    cluster.start(2).await;
    assert_eq!(
        node.until("its repair", |status| !status.corrupt).await.id,
        3
    );
    node.halt().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_repairs_corrupt_log_while_a_node_is_down() {
    let (mut cluster, node) = start().await;
    cluster.kill(2).await;
    node.corrupt(Table::Log);
    node.client().await.unwrap().scrub().await.unwrap();
    let before = node
        .until("the handover", |status| {
            status.corrupt && status.leader == 1
        })
        .await;

    write(&cluster, 150).await;
    node.until("a log compaction", |status| {
        status.first_index > before.last_index
    })
    .await;
    until("the drop", || async {
        node.tables(Table::Log, MARK).is_empty().then_some(())
    })
    .await;

    until("the end of the corruption", || async {
        let mut client = node.client().await?;
        client.scrub().await.ok()?;
        client.status().await.ok().filter(|status| !status.corrupt)
    })
    .await;
    node.halt().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_repairs_corrupt_log_while_a_node_is_down() {
    let (cluster, node) = serve_with_corruption(Table::Log).await;
    let node = Program::start(node.halt().await);
    assert!(!node.until("its restart", |_| true).await.corrupt);
    write(&cluster, 20).await;
    node.halt().await;
    cluster.shutdown().await;
}

/// A client's read meets a corrupt table while node 2 is down. Node 3 reports the corruption at
/// once, and is replaced when node 2 returns.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_that_a_client_finds_is_repaired() {
    let (mut cluster, node) = start().await;
    cluster.kill(2).await;
    node.corrupt(Table::Data);

    let url = format!("redis://{}/", node.settings.config.listen);
    common::Client::connect(&url)
        .await
        .unwrap()
        .fails("GET k10")
        .await;
    // Regression: the node reported itself as intact until its scrub had confirmed the corruption,
    // so another corrupt node could count on it.
    assert!(node.until("its status", |_| true).await.corrupt);

    cluster.start(2).await;
    node.until("its replacement", |status| {
        status.voters.contains(&FIRST_REPLACEMENT_OF_3)
    })
    .await;
    node.halt().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn applied_entry_that_the_start_skips_is_repaired_after_the_scrub() {
    let (mut cluster, node) = start().await;
    let applied = node.until("its status", |_| true).await.applied;
    let settings = node.halt().await;
    let dir = settings.config.dir.join("store");
    // The open reads only the first entry, the last one, and some in between, but not this one.
    let lost = [Change::Delete(keys::entry(0, applied - 7))];
    let editor = Locked::take(&dir).unwrap().edit(None).unwrap();
    editor.write(&lost).unwrap();
    drop(editor);

    cluster.kill(2).await;
    let node = Program::start(settings);
    assert!(!node.until("its restart", |_| true).await.corrupt);
    node.client().await.unwrap().scrub().await.unwrap();
    node.until("the corruption", |status| status.corrupt).await;

    cluster.start(2).await;
    assert_eq!(
        node.until("its repair", |status| !status.corrupt).await.id,
        3
    );
    node.halt().await;

    let editor = Locked::take(&dir).unwrap().edit(None).unwrap();
    assert!(editor.corrupt_entries(0).unwrap().is_empty());
    cluster.shutdown().await;
}

/// Regression: the thread of the remedy still had the store, so a restart within the process found
/// it locked.
#[tokio::test(flavor = "multi_thread")]
async fn stop_during_a_remedy_releases_the_store() {
    let (cluster, node) = start().await;
    let mut settings = node.halt().await;

    // The scrub reports the corruption first, and the verification of the closed store second.
    let reports = Arc::new(AtomicUsize::new(0));
    let is_stopped = Arc::new(AtomicBool::new(false));
    let count = Arc::clone(&reports);
    let may_continue = Arc::clone(&is_stopped);
    settings.store.on_corruption = Some(CorruptionCallback::new(move |_| {
        if count.fetch_add(1, Ordering::SeqCst) == 1 {
            until_blocking("the stop", || {
                may_continue.load(Ordering::SeqCst).then_some(())
            });
        }
    }));

    let node = Program::start(settings);
    node.until("its restart", |_| true).await;
    node.corrupt(Table::Data);
    node.client().await.unwrap().scrub().await.unwrap();
    until("the verification", || async {
        (reports.load(Ordering::SeqCst) > 1).then_some(())
    })
    .await;

    let dir = node.settings.config.dir.join("store");
    assert!(Locked::take(&dir).is_err());
    node.stop.send(Stop::Halt).unwrap();
    is_stopped.store(true, Ordering::SeqCst);
    node.task.await.unwrap().unwrap();
    Locked::take(&dir).unwrap();
    cluster.shutdown().await;
}

/// The server's messages advise a restart for every corrupt entry, so a restart must also repair
/// one in an intact table.
#[tokio::test(flavor = "multi_thread")]
async fn restart_repairs_missing_entry_while_a_node_is_down() {
    let (mut cluster, node) = start().await;
    let applied = node.until("its status", |_| true).await.applied;
    let settings = node.halt().await;
    let editor = Locked::take(&settings.config.dir.join("store"))
        .unwrap()
        .edit(None)
        .unwrap();
    editor
        .write(&[Change::Delete(keys::entry(0, applied - 7))])
        .unwrap();
    drop(editor);

    cluster.kill(2).await;
    let node = Program::start(settings);
    node.until("its restart", |_| true).await;
    node.client().await.unwrap().scrub().await.unwrap();
    node.until("the corruption", |status| status.corrupt).await;

    let node = Program::start(node.halt().await);
    assert_eq!(
        node.until("its repair", |status| !status.corrupt).await.id,
        3
    );
    let dir = node.halt().await.config.dir.join("store");
    let editor = Locked::take(&dir).unwrap().edit(None).unwrap();
    assert!(editor.corrupt_entries(0).unwrap().is_empty());
    cluster.shutdown().await;
}
