//! Nodes whose disks are filled by another program, or by their own rows.

use raft_rocks::RaftStore;
use raft_rocks_grpc::{AdminClient, Consistency, ErrorKind, Node, Status};
use raft_rocks_node::{Context, MachineResult, RowMachine};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{scratch, small_files, until};

use crate::cluster::{fast_options, wait_for};
use crate::machine::count;
use crate::operator::{SHORT_TIMEOUT, kill_all, noise, small_disk};
use crate::steady::{form, steady};

const MIB: u64 = 1 << 20;
const VALUES: &str = "values";
const VALUE_BYTES: usize = 16 << 10;

/// A command is a key of eight bytes, followed by its value. An empty value deletes the key.
struct Map;

impl RowMachine for Map {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![VALUES]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        match command.split_at(size_of::<u64>()) {
            (key, []) => context.delete(VALUES, key),
            (key, value) => context.put(VALUES, key, value),
        }
        Ok(())
    }
}

fn put(key: u64) -> Vec<u8> {
    [&key.to_be_bytes(), noise(key, VALUE_BYTES).as_slice()].concat()
}

fn delete(key: u64) -> Vec<u8> {
    key.to_be_bytes().to_vec()
}

fn is_full(status: &Status) -> bool {
    status.raft.as_ref().unwrap().is_disk_full
}

/// Starts a sole node on a disk. A reserve of `None` has the default size.
async fn start(disk: &Disk, reserve_bytes: Option<u64>) -> Node<Map> {
    let mut store = small_files();
    store.reserve_bytes = reserve_bytes;

    let options = fast_options("127.0.0.1:0").store(store);
    Node::start(disk.store(), Map, options).await.unwrap()
}

/// Repeats a command until the node has the space for it.
async fn apply(node: &Node<Map>, command: Vec<u8>) {
    until("space", async || node.propose(command.clone()).await.ok()).await;
}

async fn assert_has(node: &Node<Map>, key: u64) {
    let rows = node.rows(Consistency::Linearizable).await.unwrap();
    let value = rows.get(VALUES, key.to_be_bytes()).unwrap();
    assert!(value == Some(noise(key, VALUE_BYTES)), "key {key}");
}

#[tokio::test]
async fn full_cluster_serves_queries_and_refuses_commands_until_space_returns() {
    let (Some(first), Some(second)) = (small_disk(), small_disk()) else {
        return;
    };
    let mut cluster = steady(2);
    for (number, disk) in [(1, &first), (2, &second)] {
        cluster.set_dir(number, disk.store());
        cluster.start(number).await;
    }
    form(&cluster).await;
    cluster.node(1).propose("x").await.unwrap();

    for (number, disk) in [(1, &first), (2, &second)] {
        disk.resize_to_leave(MIB).unwrap();
        wait_for(cluster.node(number), is_full).await;
    }
    for node in cluster.nodes().values() {
        let refusal = until("a refusal", async || {
            let error = node
                .with_timeout(SHORT_TIMEOUT)
                .propose("x")
                .await
                .unwrap_err();
            // A stall of the machine can hide the leader's reason.
            (error.kind() == ErrorKind::StorageFull).then_some(error)
        });
        assert!(!refusal.await.is_outcome_unknown());
        assert_eq!(count(node, "x").await, 1);
    }

    first.resize_to_leave(256 * MIB).unwrap();
    second.resize_to_leave(256 * MIB).unwrap();
    assert_eq!(cluster.node(2).propose("x").await.unwrap(), 2);
    kill_all(&mut cluster).await;
}

/// Regression: the snapshot stayed on the full disk, because only a later compaction deleted it.
#[tokio::test]
async fn full_node_deletes_its_redundant_snapshot_and_restarts_without_it() {
    let Some(disk) = small_disk() else { return };
    let has_snapshot_file = || {
        let files = std::fs::read_dir(disk.store().join("snapshots")).unwrap();
        let mut paths = files.map(|file| file.unwrap().path());
        paths.any(|path| path.extension() == Some("snap".as_ref()))
    };

    let node = start(&disk, Some(0)).await;
    node.init().await.unwrap();

    // A small snapshot would not be a file.
    for key in 0..10 {
        node.propose(put(key)).await.unwrap();
    }
    node.snapshot().await.unwrap();
    assert!(has_snapshot_file());

    disk.resize_to_leave(MIB).unwrap();
    until("the deletion", async || {
        (!has_snapshot_file()).then_some(())
    })
    .await;
    node.stop().await.unwrap();

    disk.resize_to_leave(256 * MIB).unwrap();
    let node = start(&disk, Some(0)).await;
    assert_has(&node, 0).await;
    node.stop().await.unwrap();
}

/// Regression: the node was not ready, and refused the backup although half of its disk was free.
#[tokio::test]
async fn node_that_its_rows_have_filled_is_ready_and_sends_a_backup() {
    let Some(disk) = small_disk() else { return };
    disk.resize_to_leave(64 * MIB).unwrap();
    let node = start(&disk, None).await;
    node.init().await.unwrap();
    let key_count = fill(&node, 0).await;

    node.check_ready().await.unwrap();
    let root = scratch().unwrap();
    let client = AdminClient::connect(&node.status().address, None).await;
    let backup = root.path().join("backup");
    client.unwrap().backup(&backup, |_| {}).await.unwrap();
    node.stop().await.unwrap();

    RaftStore::restore(backup, root.path().join("store")).unwrap();
    let node = start(&disk, None).await;
    assert_has(&node, key_count - 1).await;
    node.stop().await.unwrap();
}

/// A full node refuses deletions too. An operator restarts it without its reserve, deletes keys,
/// and restarts it with the reserve.
#[tokio::test]
async fn deletion_of_most_keys_frees_a_full_disk() {
    let Some(disk) = small_disk() else { return };
    disk.resize_to_leave(64 * MIB).unwrap();
    let has_reserve = || disk.store().join("reserve").exists();

    let node = start(&disk, None).await;
    node.init().await.unwrap();
    assert!(has_reserve());
    node.stop().await.unwrap();

    // A restart flushes the memtables, which can free some space.
    let mut key_count = 0;
    loop {
        let node = start(&disk, None).await;
        let added_count = fill(&node, key_count).await;
        node.stop().await.unwrap();

        if added_count == 0 {
            break;
        }
        key_count += added_count;
    }

    let node = start(&disk, Some(0)).await;
    for key in key_count / 10..key_count {
        apply(&node, delete(key)).await;
    }
    node.stop().await.unwrap();

    let node = start(&disk, None).await;
    until("the reserve", async || has_reserve().then_some(())).await;
    for key in key_count..key_count + key_count / 4 {
        apply(&node, put(key)).await;
    }
    assert_has(&node, 0).await;
    assert_has(&node, key_count).await;
    node.stop().await.unwrap();
}

/// Writes the keys from `first_key` on until the node refuses even a deletion. Returns their number.
async fn fill(node: &Node<Map>, first_key: u64) -> u64 {
    let node = node.with_timeout(SHORT_TIMEOUT);
    let mut key = first_key;

    until("a refused deletion", async || {
        while node.propose(put(key)).await.is_ok() {
            key += 1;
        }

        let error = node.propose(delete(key)).await.err()?;
        (error.kind() == ErrorKind::StorageFull).then_some(())
    })
    .await;
    key - first_key
}
