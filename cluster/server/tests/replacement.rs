//! Nodes with corrupt or lost stores: they return without an operator.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use common::{
    Cluster, Connect, FIRST_REPLACEMENT_OF_3, SECOND_REPLACEMENT_OF_3, Table, has_recorded_members,
    until, until_members_recorded,
};
use raft_rocks_driver::{NodeId, NodeNumber, StartError};
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_driver_grpc::{Party, Tls};
use raft_rocks_server::instance::Instance;
use raft_rocks_server::settings::config::OnCorruption;
use raft_rocks_server::testing::change_value;
use sha2::{Digest, Sha256};

type Text = Option<String>;
type Corruption = fn(&Path);

/// Each replacement of a store adds this to the id of its node.
const ID_STEP: u64 = 1_000_000_000;

/// Waits until three voters remain, and returns their ids.
async fn voters(cluster: &Cluster, asked: u64) -> Vec<u64> {
    until("three voters", || async {
        let status = cluster.nodes[&asked].node().status().await.unwrap().raft;
        let mut voters = status.conf_state.get_voters().to_vec();
        voters.sort_unstable();
        let is_final = voters.len() == 3 && status.membership.nodes.len() == 3;
        is_final.then_some(voters)
    })
    .await
}

fn corrupt_current(dir: &Path) {
    fs::write(dir.join("store/db/CURRENT"), "MANIFEST-000000\n").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_replaces_corrupt_or_lost_store() {
    let authority = Authority::new("blue").unwrap();
    let mut cluster = Cluster::default();
    let has_new_disk = Arc::new(AtomicBool::new(false));
    let replace = Arc::clone(&has_new_disk);
    // The certificate stays valid under the new ids.
    cluster.configure = Box::new(move |settings| {
        let node = settings.config.id.unwrap();
        let ca = &authority.pem().certificate;
        let pem = authority.issue(&Party::Node(NodeNumber(node))).unwrap();
        settings.tls = Some(Tls::from_pem(ca, &pem.certificate, &pem.key).unwrap());
        settings.config.replace = replace.load(Ordering::Relaxed);
    });
    cluster.start_all(3).await;

    let mut ids: Vec<u64> = vec![1, 2, 3];
    let corruptions: [(Corruption, &str); 5] = [
        (corrupt_current, "a corrupt database"),
        (
            |dir| fs::remove_file(dir.join("store/sync-marker")).unwrap(),
            "no sync marker",
        ),
        (
            |dir| fs::remove_dir_all(dir.join("store")).unwrap(),
            "no store",
        ),
        (|dir| fs::remove_dir_all(dir).unwrap(), "a new disk"),
        (|dir| fs::remove_dir_all(dir).unwrap(), "another new disk"),
    ];

    for (round, (corruption, what)) in (1..).zip(corruptions) {
        let leader = cluster.leader().await;
        // Only nodes with --join can return to the cluster without any file.
        let corrupt = [leader, 3, 1, 2, 2][round - 1];
        let other = corrupt % 3 + 1;
        let dir = cluster.settings(corrupt).config.dir;
        let mut client = cluster.client(other).await;
        client.run::<()>(&format!("SET round {round}")).await;
        until_members_recorded(&dir).await;

        cluster.kill(corrupt).await;
        corruption(&dir);
        has_new_disk.store(!dir.exists(), Ordering::Relaxed);
        cluster.start(corrupt).await;
        has_new_disk.store(false, Ordering::Relaxed);

        let new = cluster.nodes[&corrupt].node().id();
        assert!(
            new > NodeId(ID_STEP) && new.number() == corrupt,
            "{what}: {new}"
        );
        cluster.until_voter(corrupt).await;
        ids.retain(|id| id % ID_STEP != corrupt);
        ids.push(new.0);
        ids.sort_unstable();
        assert_eq!(voters(&cluster, other).await, ids, "{what}");

        let mut client = cluster.client(corrupt).await;
        let found = client.run::<Text>("GET round").await;
        assert_eq!(found, Some(round.to_string()), "{what}");
    }

    assert!(
        cluster
            .settings(3)
            .config
            .dir
            .join("store.corrupt")
            .exists()
    );

    // The new id is in the store, so the node can restart with its old flags.
    cluster.kill(3).await;
    cluster.start(3).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_store_stays_without_others_or_on_request() {
    let mut cluster = Cluster::of(3).await;
    for id in 1..=3 {
        until_members_recorded(&cluster.settings(id).config.dir).await;
    }
    let start_refused = async |cluster: &Cluster, on_corruption: OnCorruption| {
        let mut settings = cluster.settings(3);
        settings.config.on_corruption = on_corruption;
        let dir = settings.config.dir.clone();
        let refused = Instance::start(settings).await.map(drop).unwrap_err();
        let corruption = refused.downcast_ref::<raft_rocks::Error>().unwrap();
        assert!(corruption.is_corruption(), "{refused:#}");
        assert!(!dir.join("store.corrupt").exists());
    };

    cluster.kill(3).await;
    corrupt_current(&cluster.settings(3).config.dir);
    start_refused(&cluster, OnCorruption::Refuse).await;

    cluster.kill(2).await;
    start_refused(&cluster, OnCorruption::Heal).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_that_was_set_aside_is_not_opened_again() {
    let mut cluster = Cluster::of(3).await;
    let dir = cluster.settings(3).config.dir;
    until_members_recorded(&dir).await;
    cluster.kill(3).await;
    let current = fs::read(dir.join("store/db/CURRENT")).unwrap();
    corrupt_current(&dir);
    cluster.start(3).await;
    cluster.until_voter(3).await;
    until("the new id in the record", || async {
        let record = fs::read_to_string(dir.join("member.toml")).unwrap();
        record.contains("id = 1000000003").then_some(())
    })
    .await;

    cluster.kill(3).await;
    fs::remove_dir_all(dir.join("store")).unwrap();
    fs::rename(dir.join("store.corrupt"), dir.join("store")).unwrap();
    fs::write(dir.join("store/db/CURRENT"), current).unwrap();

    let mut settings = cluster.settings(3);
    settings.config.on_corruption = OnCorruption::Refuse;
    let refused = Instance::start(settings).await.map(drop).unwrap_err();
    assert!(
        refused.to_string().contains("has replaced this store"),
        "{refused:#}"
    );
    assert!(refused.downcast_ref::<StartError>().is_none());

    cluster.start(3).await;
    assert_eq!(cluster.nodes[&3].node().id(), SECOND_REPLACEMENT_OF_3);
    cluster.until_voter(3).await;
    cluster.shutdown().await;
}

/// Regression: a wrong id in the record condemned an intact store.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_record_leaves_intact_store() {
    let mut cluster = Cluster::of(3).await;
    let dir = cluster.settings(3).config.dir;
    until_members_recorded(&dir).await;
    cluster.kill(3).await;

    let record = fs::read_to_string(dir.join("member.toml")).unwrap();
    let changed = record.replace("id = 3", "id = 3000000003");
    assert_ne!(changed, record);
    fs::write(dir.join("member.toml"), changed).unwrap();

    cluster.start(3).await;
    assert_eq!(cluster.nodes[&3].node().id(), 3);
    until_members_recorded(&dir).await;
    cluster.shutdown().await;
}

/// Regression: the corrupt store was deleted, and then no cluster accepted the node.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_store_of_removed_node_stays() {
    let mut cluster = Cluster::of(3).await;
    let dir = cluster.settings(3).config.dir;
    until_members_recorded(&dir).await;
    cluster.kill(3).await;
    until("the removal of node 3", || async {
        let first = cluster.nodes[&1].node();
        let _ = first.remove(3).await;
        first.membership().is_retired(3).then_some(())
    })
    .await;

    fs::create_dir(dir.join("store.corrupt")).unwrap();
    corrupt_current(&dir);
    let refused = Instance::start(cluster.settings(3)).await.map(drop);
    let refused = refused.unwrap_err();
    assert!(
        refused.downcast_ref::<raft_rocks::Error>().is_some(),
        "{refused:#}"
    );
    assert!(dir.join("store/sync-marker").exists());
    cluster.shutdown().await;
}

/// Regression: the record still had the id of the store that was set aside, so that this store was
/// deleted.
#[tokio::test(flavor = "multi_thread")]
async fn incomplete_store_does_not_replace_the_one_set_aside() {
    let mut cluster = Cluster::of(3).await;
    let dir = cluster.settings(3).config.dir;
    until_members_recorded(&dir).await;
    cluster.kill(3).await;
    corrupt_current(&dir);
    fs::write(dir.join("store/original"), "").unwrap();

    let path = dir.join("member.toml");
    let set_aside = std::thread::spawn(move || {
        loop {
            // The record has the old id only until the node has joined again.
            let record = fs::read_to_string(&path).unwrap();
            if !record.contains("replaced_at = []") {
                return record;
            }
        }
    });

    cluster.start(3).await;
    let record = set_aside.join().unwrap();
    assert!(record.contains("\nid = 3\n"), "{record}");
    cluster.until_voter(3).await;

    // Restoring that record simulates a crash before its first update.
    cluster.kill(3).await;
    fs::write(dir.join("member.toml"), record).unwrap();
    corrupt_current(&dir);
    cluster.start(3).await;
    assert_eq!(cluster.nodes[&3].node().id(), SECOND_REPLACEMENT_OF_3);
    assert!(dir.join("store.corrupt/original").exists());
    cluster.shutdown().await;
}

/// Regression: the record kept the higher id of a former cluster, so that the store counted as
/// incomplete and was deleted.
#[tokio::test(flavor = "multi_thread")]
async fn store_of_a_lower_id_than_recorded_is_kept() {
    let mut cluster = Cluster::of(3).await;
    let dir = cluster.settings(3).config.dir;
    cluster.kill(3).await;

    let former = "replaced_at = []\nrepaired_at = []\n[groups.0]\nid = 1000000003\npeers = [\"former:1\"]\ncluster = \"00\"\nvoter_id = 1000000003\n";
    let hash: String = Sha256::digest(former)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    fs::write(
        dir.join("member.toml"),
        format!("# sha256 {hash}\n{former}"),
    )
    .unwrap();
    fs::create_dir(dir.join("store.corrupt")).unwrap();

    cluster.start(3).await;
    until("the lower id in the record", || async {
        let record = fs::read_to_string(dir.join("member.toml")).unwrap();
        record.contains("\nvoter_id = 3\n").then_some(())
    })
    .await;

    cluster.kill(3).await;
    corrupt_current(&dir);
    fs::write(dir.join("store/current"), "").unwrap();
    cluster.start(3).await;
    assert!(dir.join("store.corrupt/current").exists());
    cluster.shutdown().await;
}

/// The certificate and `--id` have the node's number, not its new id.
#[tokio::test(flavor = "multi_thread")]
async fn replaced_node_can_force_new_cluster() {
    let mut cluster = Cluster::of(3).await;
    let dir = cluster.settings(3).config.dir;
    until_members_recorded(&dir).await;
    cluster.kill(3).await;
    fs::remove_dir_all(dir.join("store")).unwrap();
    cluster.start(3).await;
    cluster.until_voter(3).await;
    voters(&cluster, 3).await;

    let id = cluster.nodes[&3].node().cluster_id();
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    let mut settings = cluster.settings(3);
    settings.config.force_new_cluster = Some(id.as_slice().try_into().unwrap());
    let alone = Instance::start(settings).await.unwrap();
    assert_eq!(alone.node().id(), FIRST_REPLACEMENT_OF_3);
    alone.shutdown().await.unwrap();
}

/// Corrupts the largest table of the log, or of the data. Returns its path and the original
/// content.
fn corrupt_table(dir: &Path, kind: Table) -> (PathBuf, Vec<u8>) {
    let tables = fs::read_dir(dir.join("store/db")).unwrap();
    let tables = tables.map(|file| file.unwrap().path());
    let tables = tables.filter(|path| path.extension().is_some_and(|found| found == "sst"));
    let read = tables.map(|path| (fs::read(&path).unwrap(), path));
    let key = b"/raft/entry/";
    let is_wanted =
        |bytes: &[u8]| bytes.windows(key.len()).any(|part| part == key) == (kind == Table::Log);
    let wanted = read.filter(|(bytes, _)| is_wanted(bytes));
    let (bytes, largest) = wanted.max_by_key(|(bytes, _)| bytes.len()).unwrap();

    let table = fs::File::options().write(true).open(&largest).unwrap();
    table.write_all_at(&[0; 100_000], 100_000).unwrap();
    (largest, bytes)
}

/// Starts a cluster that checks its stores all the time. The third node has tables with 100 keys of
/// the returned value.
fn cluster_with_tables() -> (common::Servers, String) {
    let mut cluster = common::processes(&["--scrub-kib", "4000"]);
    // Random letters keep their size in a compressed table.
    let mut rng = fastrand::Rng::with_seed(1);
    let value = String::from_iter((0..10_000).map(|_| rng.alphanumeric()));
    for n in 0..100 {
        let written = cluster.first().ask(&format!("SET k{n} {value}"));
        assert_eq!(written.as_deref(), Some("+OK\r\n"));
    }
    cluster.assert_serving();

    // A restart writes the data to tables.
    cluster.nodes[2].kill();
    cluster.restart(2);
    cluster.assert_serving();
    (cluster, value)
}

/// A fault of the memory, for instance, corrupts what is read and not the disk.
#[test]
fn store_that_is_intact_again_is_not_replaced() {
    let (mut cluster, _) = cluster_with_tables();

    // Without a leader the node waits.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let (table, original) = corrupt_table(&cluster.nodes[2].dir, Table::Data);
    let line = cluster.nodes[2].wait_for_line("it is not replaced", 1);
    // No restart repairs the data of the state machine.
    assert!(
        line.ends_with("have no leader; start or add other members"),
        "{line}"
    );

    let table = fs::File::options().write(true).open(table).unwrap();
    table.write_all_at(&original, 0).unwrap();
    cluster.restart(0);
    cluster.restart(1);
    cluster.nodes[2].wait_for_line("the store is intact on the disk", 1);
    cluster.assert_serving();
    let stats = cluster.nodes[2].ask("RAFTSTATS").unwrap();
    assert!(stats.contains("$2\r\nid\r\n$1\r\n3\r\n"), "{stats}");
}

/// Regression: both nodes left at once, and the third had no majority.
#[test]
fn two_corrupt_nodes_of_three_keep_serving() {
    let (mut cluster, _) = cluster_with_tables();
    cluster.nodes[1].kill();
    cluster.restart(1);
    cluster.assert_serving();

    // Otherwise the first one could leave before the second is corrupt.
    cluster.nodes[0].kill();
    for node in &cluster.nodes[1..] {
        corrupt_table(&node.dir, Table::Log);
        node.wait_for_line("it is not replaced", 1);
    }

    cluster.restart(0);
    for node in &cluster.nodes[1..] {
        node.wait_for_line("intact voters [1] are no majority", 1);
        let log = node.log();
        assert!(
            log.contains("restart the corrupt hosts one at a time"),
            "{log}"
        );
        assert!(!log.contains("do not start"), "{log}");
        assert!(!node.log_of_all_starts().contains("the node has stopped"));
    }
    cluster.assert_serving();

    // A restart repairs one log, and then the other node can leave.
    cluster.nodes[1].kill();
    cluster.restart(1);
    cluster.nodes[2].wait_for_line("the store was corrupt: copied entries", 1);
    cluster.assert_serving();
}

/// A mount point, for instance, cannot be renamed.
#[test]
fn node_whose_store_cannot_be_set_aside_serves_again() {
    let (cluster, _) = cluster_with_tables();
    let node = &cluster.nodes[2];
    std::os::unix::fs::symlink("missing", node.dir.join("store.corrupt")).unwrap();
    corrupt_table(&node.dir, Table::Data);
    node.wait_for_line("the node continues with its corrupt store", 1);
    cluster.assert_serving();
}

/// Waits until node 3 votes under its new id and the old one is no member.
fn until_replaced(cluster: &common::Servers, id: u64) {
    common::until_blocking("the new id", || {
        let own = cluster.nodes[2].ask("RAFTSTATS")?;
        let others = cluster.nodes[0].ask("RAFTSTATS")?;
        let has = |stats: &str, name: &str, value| {
            stats.contains(&format!("{name}\r\n$1\r\n{value}\r\n"))
        };
        let is_done = own.contains(&id.to_string())
            && has(&others, "num_peers", 2)
            && has(&others, "voters", 3);
        is_done.then_some(())
    });
}

#[test]
fn corrupt_table_is_found_while_node_runs() {
    let (cluster, value) = cluster_with_tables();
    corrupt_table(&cluster.nodes[2].dir, Table::Log);
    cluster.nodes[2].wait_for_line("the store was corrupt: copied entries", 1);
    common::until_blocking("the old id", || {
        let stats = cluster.nodes[2].ask("RAFTSTATS")?;
        stats.contains("$2\r\nid\r\n$1\r\n3\r\n").then_some(())
    });
    cluster.assert_serving();

    corrupt_table(&cluster.nodes[2].dir, Table::Data);
    cluster.nodes[2].wait_for_line("joins its cluster again as a replacement of node 3", 1);
    until_replaced(&cluster, FIRST_REPLACEMENT_OF_3);
    cluster.assert_serving();
    assert_eq!(
        cluster.nodes[2].ask("GET k50"),
        Some(format!("$10000\r\n{value}\r\n"))
    );
}

#[test]
fn node_with_a_wrong_value_is_replaced() {
    let mut cluster = common::processes(&["--digest-entries", "20"]);
    let set = |cluster: &common::Servers, line: &str| {
        common::until_blocking(line, || {
            (cluster.first().ask(line)? == "+OK\r\n").then_some(())
        });
    };
    set(&cluster, "SET colour blue");
    cluster.assert_serving();
    let dir = cluster.nodes[2].dir.clone();
    common::until_blocking("a record of the members", || {
        has_recorded_members(&dir).then_some(())
    });

    cluster.nodes[2].kill();
    change_value(&dir, "colour");
    cluster.restart(2);

    // The interval of the restart is not compared.
    for n in 0..60 {
        let key = if n == 30 { "colour" } else { "other" };
        set(&cluster, &format!("SET {key} green"));
    }

    cluster.nodes[2].wait_for_line("joins its cluster again as a replacement of node 3", 1);
    until_replaced(&cluster, FIRST_REPLACEMENT_OF_3);
    cluster.assert_serving();
    let found = cluster.nodes[2].ask("GET colour");
    assert_eq!(found.as_deref(), Some("$5\r\ngreen\r\n"));
    for other in &cluster.nodes[..2] {
        assert!(!other.log_of_all_starts().contains("the node has stopped"));
    }
}

/// A copy of the whole directory does not know that its store was replaced since.
#[test]
fn older_copy_of_a_replaced_store_is_replaced() {
    start_older_copy(&[]);
}

/// Regression: the copy learned of its removal, and became a writable cluster with stale data.
#[test]
fn older_copy_of_a_replaced_store_does_not_continue_alone() {
    start_older_copy(&["--alone-when-removed"]);
}

fn start_older_copy(flags: &[&str]) {
    let mut cluster = common::processes(flags);
    cluster.assert_serving();
    let dir = cluster.nodes[2].dir.clone();
    common::until_blocking("a record of the members", || {
        has_recorded_members(&dir).then_some(())
    });

    cluster.nodes[2].kill();
    let copy = dir.with_extension("copy");
    let copied = Command::new("cp").arg("-r").args([&dir, &copy]).status();
    assert!(copied.unwrap().success());
    corrupt_current(&dir);

    for id in [FIRST_REPLACEMENT_OF_3, SECOND_REPLACEMENT_OF_3] {
        cluster.restart(2);
        until_replaced(&cluster, id);
        cluster.assert_serving();
        cluster.nodes[2].kill();
        fs::remove_dir_all(&dir).unwrap();
        let copied = Command::new("cp").arg("-r").args([&copy, &dir]).status();
        assert!(copied.unwrap().success());
    }
}

/// A removal is the only way to lock a certificate out.
#[tokio::test(flavor = "multi_thread")]
async fn removed_node_joins_only_under_another_number() {
    let mut cluster = Cluster::of(3).await;
    cluster.kill(3).await;
    until("the removal of node 3", || async {
        let first = cluster.nodes[&1].node();
        let _ = first.remove(3).await;
        first.membership().is_retired(3).then_some(())
    })
    .await;

    let mut settings = cluster.settings(3);
    fs::remove_dir_all(&settings.config.dir).unwrap();
    settings.config.id = Some(3);
    let refused = Instance::start(settings.clone())
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        format!("{refused:#}").ends_with("join with a new id"),
        "{refused:#}"
    );

    settings.config.id = Some(4);
    Instance::start(settings).await.unwrap().halt().await;
    cluster.shutdown().await;
}
