//! Leaders whose open has missed corruption. Node 1 is corrupt, and node 3 lags.

use std::io;

use raft::eraftpb::Entry;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::{RaftMachineStorage, RaftStore, keys};
use raft_rocks_driver::{BatchMachine, Command, NodeId, Origin, SnapshotSource, Writes};

use crate::cluster::{Cluster, address, node_options, prepare, retried, status_when, until};
use crate::machines::FAMILY;

const COMMANDS: usize = 20;
/// A value of `kept_entries` with which these tests compact no entry.
const KEEP_ALL: u64 = 1000;

/// Returns a cluster in which only nodes 1 and 2 run and have the commands.
async fn with_lagging_node(kept_entries: u64) -> Cluster {
    let mut cluster = Cluster::empty();
    // Only the reads of raft find the corruption.
    cluster.store_options.scrub_bytes_per_second = Some(0);
    cluster.adapt = Box::new(move |options| options.log.kept_entries = kept_entries);
    let mut cluster = cluster.start(&[1, 2, 3]).await;
    cluster.halt(3).await;
    for n in 0..COMMANDS {
        cluster.propose(&n.to_string()).await;
    }
    cluster.agreed(COMMANDS).await;
    cluster
}

/// Restarts node 1, and returns its store.
async fn restart(
    cluster: &mut Cluster,
    change: impl Fn(&RaftMachineStorage),
) -> RaftMachineStorage {
    cluster.halt(1).await;
    let store = cluster.store(1);
    change(&store);
    let builder = cluster.builder_on(1, store.clone(), cluster.network.endpoint(address(1)));
    cluster.nodes.insert(
        1,
        builder.expect_id(1).start(Origin::Existing).await.unwrap(),
    );
    store
}

fn lose_entry(store: &RaftMachineStorage, index: u64) {
    let database = store.store().raw_database();
    raft_rocks_testkit::Records(database)
        .delete(keys::entry(0, index))
        .unwrap();
}

fn corrupt_snapshots(cluster: &Cluster, id: u64) {
    for file in std::fs::read_dir(cluster.dir(id).join("snapshots")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|found| found == "snap") {
            let mut bytes = std::fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }
}

/// Restarts node 1, and deletes an entry once it has applied it again.
async fn restart_without_old_entry(cluster: &mut Cluster) {
    let store = restart(cluster, |_| {}).await;
    cluster.agreed(COMMANDS).await;
    lose_entry(&store, COMMANDS as u64);
}

#[tokio::test]
async fn corrupt_leader_hands_over() {
    let mut cluster = with_lagging_node(KEEP_ALL).await;
    restart_without_old_entry(&mut cluster).await;
    retried("a transfer", || async {
        cluster.leader().await.transfer_leader(1).await
    })
    .await;

    cluster.reopen(3).await;
    cluster.agreed(COMMANDS).await;
    until("another leader", || async {
        (cluster.leader().await.id() != 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn corrupt_leader_without_successor_sends_a_snapshot() {
    let mut cluster = with_lagging_node(KEEP_ALL).await;
    restart_without_old_entry(&mut cluster).await;

    cluster.halt(2).await;
    cluster.reopen(3).await;
    cluster.agreed(COMMANDS).await;
    cluster.propose("with nodes 1 and 3").await;
}

#[tokio::test]
async fn leader_without_successor_replaces_its_corrupt_snapshot() {
    let mut cluster = with_lagging_node(0).await;
    until("a compaction", || async {
        cluster.propose("before the snapshot").await;
        cluster.node(1).snapshot_now();
        let status = cluster.node(1).status().await.unwrap().raft;
        (status.first_index > COMMANDS as u64).then_some(())
    })
    .await;

    // Ends the snapshot that may be under way.
    restart(&mut cluster, |_| {}).await;
    cluster.propose("after the snapshot").await;
    let commands = cluster.agreed(COMMANDS + 2).await.len();

    cluster.halt(2).await;
    corrupt_snapshots(&cluster, 1);
    cluster.reopen(3).await;
    cluster.agreed(commands).await;
}

#[tokio::test]
async fn leader_stops_at_a_corrupt_entry_that_is_not_committed() {
    let mut cluster = with_lagging_node(KEEP_ALL).await;
    cluster.store_options.entry_cache_bytes = Some(0);
    cluster.reopen(3).await;
    let commit = cluster.node(1).status().await.unwrap().raft.commit;
    status_when(&cluster.node(3), "its entries", |status| {
        status.raft.commit >= commit
    })
    .await;

    cluster.halt(2).await;
    cluster.halt(3).await;
    restart(&mut cluster, |store| {
        let mut entry = Entry::default();
        entry.index = store.log_range().end;
        entry.term = store.hard_state().term;
        store.append(&[entry.clone()]).unwrap();
        lose_entry(store, entry.index);
    })
    .await;

    cluster.reopen(3).await;
    let node = cluster.node(1);
    until("the stop", || async { node.stop_cause() }).await;
    assert!(node.stopped().await.is_corruption());
}

const KEY: &[u8] = b"key";

type ReadValue = fn(&RaftStore) -> raft_rocks::Result<Option<Vec<u8>>>;

/// A machine whose snapshot is a value in the store.
struct StoredValue(RaftStore, ReadValue);

impl BatchMachine for StoredValue {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        _: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        Ok(vec![Vec::new(); commands.len()])
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let store = self.0.clone();
        let read = self.1;
        Ok(Box::new(move |out| {
            out.write_all(&read(&store).map_err(io::Error::other)?.unwrap_or_default())
        }))
    }

    fn restore_from(&mut self, _index: u64, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the value to a table, and flips a bit in its block.
fn store_corrupt_value(storage: &RaftMachineStorage) {
    storage.batch().put(FAMILY, KEY, [7; 100]).write().unwrap();
    let database = storage.store().raw_database();
    database
        .flush_cf(&database.cf_handle(FAMILY).unwrap())
        .unwrap();

    let mut tables = database.live_files().unwrap().into_iter();
    let table = tables
        .find(|table| table.column_family_name == FAMILY)
        .unwrap();
    let path = database.path().join(table.name.trim_start_matches('/'));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[10] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

/// Checks that a failed snapshot leads to the status on which the remedies act.
async fn assert_snapshot_starts_the_scrub(read: ReadValue) {
    let mut cluster = Cluster::empty();
    // The scrub runs only after a report.
    cluster.store_options.scrub_bytes_per_second = Some(0);
    let storage = cluster.store(1);
    let transport = cluster.network.endpoint(address(1));
    let store = storage.store();
    let machine = StoredValue(store.clone(), read);
    let builder = prepare(storage.clone(), machine, transport, node_options(1));
    let node = builder
        .unwrap()
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    retried("a proposal", || node.propose("before the snapshot")).await;
    store_corrupt_value(&storage);
    assert!(store.health().is_ok() && store.health().scrub_passes == 0);

    node.snapshot_now();
    status_when(&node, "a failed snapshot", |status| {
        status.raft.snapshot_failures > 0
    })
    .await;
    until("confirmed corruption", || async {
        store.health().confirmed_corruption
    })
    .await;
    assert_eq!(store.sst_corruption()[0].family.as_deref(), Some(FAMILY));
    retried("a proposal", || node.propose("after the snapshot")).await;
}

#[tokio::test]
async fn snapshot_of_a_corrupt_table_starts_the_scrub() {
    assert_snapshot_starts_the_scrub(|store| store.database().get(FAMILY, KEY)).await;
}

/// The store does not see this read fail, so it depends on the report of the driver.
#[tokio::test]
async fn snapshot_of_a_corrupt_table_starts_the_scrub_after_a_raw_read() {
    assert_snapshot_starts_the_scrub(|store| {
        let database = store.raw_database();
        let value = database.get_cf(&database.cf_handle(FAMILY).unwrap(), KEY);
        value.map_err(|e| {
            raft_rocks::Error(Reason::Corruption {
                group: None,
                index: None,
                kind: CorruptionKind::Database,
                key: FAMILY.to_owned(),
                expected: "a value".to_owned(),
                found: e.to_string(),
            })
        })
    })
    .await;
}

/// Regression: the error said that another program had written the store, and did not count as
/// corruption.
#[tokio::test]
async fn snapshot_that_is_corrupt_after_the_open_is_reported_as_corruption() {
    let mut cluster = Cluster::empty();
    cluster.store_options.scrub_bytes_per_second = Some(0);
    cluster.store_options.snapshot_inline_bytes_max = 0;
    let mut cluster = cluster.start(&[1]).await;
    cluster.halt(1).await;

    let builder = cluster.builder(1);
    corrupt_snapshots(&cluster, 1);
    let error = builder.start(Origin::Existing).await.err().unwrap();
    assert!(error.is_corruption(), "{error}");
}
