//! Nodes with corrupt log entries: they copy these from the others and keep their id. Here the
//! start finds the corruption; in `known_corruption.rs` the scrub does.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::fs;
use std::path::{Path, PathBuf};

use common::{Cluster, Connect, FIRST_REPLACEMENT_OF_3, until, until_members_recorded};
use raft_rocks::tools::{Change, Locked};
use raft_rocks::{VerifyOnOpen, keys};
use raft_rocks_driver::{NodeId, NodeNumber};
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_driver_grpc::internal::{SupplyError, fetch_entries};
use raft_rocks_driver_grpc::{Party, Tls};
use raft_rocks_server::instance::Instance;
use raft_rocks_server::settings::config::Backend;

/// Writes 20 keys. Returns the directory of node 3, and the last index of its log.
async fn write_keys(cluster: &Cluster) -> (PathBuf, u64) {
    let mut client = cluster.client(1).await;
    for n in 0..20 {
        client.run::<()>(&format!("SET k{n} {n}")).await;
    }
    let dir = cluster.settings(3).config.dir;
    until_members_recorded(&dir).await;
    let last = until("all entries", || async {
        let own = cluster.nodes[&3].node().status().await.ok()?.raft;
        let other = cluster.nodes[&1].node().status().await.ok()?.raft;
        (own.applied >= other.commit).then_some(own.last_index)
    });
    (dir, last.await)
}

/// Corrupts these entries of a stopped node.
fn corrupt(dir: &Path, indexes: &[u64]) {
    let store = Locked::take(&dir.join("store")).unwrap();
    let corrupt = indexes
        .iter()
        .map(|index| Change::Put(keys::entry(0, *index), b"corrupt".to_vec()));
    let changes: Vec<_> = corrupt.collect();
    store.edit(None).unwrap().write(&changes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_entries_are_copied_from_others() {
    let authority = Authority::new("blue").unwrap();
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(move |settings| {
        let node = settings.config.id.unwrap();
        let ca = &authority.pem().certificate;
        let pem = authority.issue(&Party::Node(NodeNumber(node))).unwrap();
        settings.tls = Some(Tls::from_pem(ca, &pem.certificate, &pem.key).unwrap());
        settings.store.verify = VerifyOnOpen::Full;
    });
    cluster.start_all(3).await;

    let (dir, last) = write_keys(&cluster).await;
    cluster.kill(3).await;
    // Node 1 alone is no majority, which shows that healing needs no leader.
    cluster.kill(2).await;
    let editor = Locked::take(&dir.join("store"))
        .unwrap()
        .edit(None)
        .unwrap();
    let changes = [
        Change::Put(keys::entry(0, last - 2), b"corrupt".to_vec()),
        Change::Delete(keys::entry(0, last - 7)),
    ];
    editor.write(&changes).unwrap();
    drop(editor);

    cluster.start(3).await;
    assert_eq!(cluster.nodes[&3].node().id(), 3);
    assert!(!dir.join("store.corrupt").exists());
    cluster.start(2).await;
    cluster.until_voter(3).await;
    let mut client = cluster.client(3).await;
    for n in 0..20 {
        let found = client.run::<Option<String>>(&format!("GET k{n}")).await;
        assert_eq!(found, Some(n.to_string()));
    }
    cluster.shutdown().await;
}

/// The store is corrupt three times. The node repairs it twice, and then replaces it.
#[tokio::test(flavor = "multi_thread")]
async fn store_on_a_failing_disk_is_not_repaired_for_ever() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| {
        settings.replacements_max = 1;
        settings.store.verify = VerifyOnOpen::Full;
    });
    cluster.start_all(3).await;
    for repairs in 0..3 {
        let (dir, last) = write_keys(&cluster).await;
        cluster.kill(3).await;
        corrupt(&dir, &[last - 2]);
        cluster.start(3).await;
        let id = cluster.nodes[&3].node().id();
        assert_eq!(
            id,
            if repairs < 2 {
                3
            } else {
                FIRST_REPLACEMENT_OF_3
            }
        );
        cluster.until_voter(3).await;
    }
    cluster.shutdown().await;
}

/// All nodes start at the same time, after a power cut for instance.
#[tokio::test(flavor = "multi_thread")]
async fn entries_are_copied_from_members_that_start_later() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.backend = Backend::Memory);
    cluster.start_all(3).await;
    let (dir, last) = write_keys(&cluster).await;
    for id in 1..=3 {
        cluster.kill(id).await;
    }

    corrupt(&dir, &[last - 2]);
    let first = cluster.settings(1).config.peer_listen;
    let first = tokio::net::TcpListener::bind(first).await.unwrap();
    let settings = cluster.settings(3);
    let corrupt = tokio::spawn(async move { Instance::start(settings).await.unwrap() });

    // The corrupt node asks node 1, and then node 2, whose address refuses.
    first.accept().await.unwrap();
    drop(first);
    cluster.start(1).await;
    cluster.start(2).await;

    let node = corrupt.await.unwrap();
    assert_eq!(node.node().id(), 3);
    node.shutdown().await.unwrap();
    cluster.shutdown().await;
}

/// Changes one bit of the value that consists of `fill`, in the file of a stopped node that has it.
fn flip(dir: &Path, extension: &str, fill: u8) {
    let files = fs::read_dir(dir.join("store/db")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let mut files = files.filter(|path| path.extension().is_some_and(|found| found == extension));
    let flipped = files.find_map(|path| {
        let mut bytes = fs::read(&path).unwrap();
        let at = bytes.windows(64).position(|part| part == [fill; 64])?;
        bytes[at] ^= 1;
        fs::write(path, bytes).ok()
    });
    flipped.unwrap();
}

/// Stops a cluster with the memory backend, whose keys `a` to `t` have long values of their letter.
async fn stopped_with_letters() -> Cluster {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.backend = Backend::Memory);
    cluster.start_all(3).await;
    let mut client = cluster.client(1).await;
    for letter in ('a'..='t').map(String::from) {
        client
            .run::<()>(&format!("SET {letter} {}", letter.repeat(20_000)))
            .await;
    }
    for id in 1..=3 {
        cluster.client(id).await.run::<String>("GET t").await;
        until_members_recorded(&cluster.settings(id).config.dir).await;
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    cluster
}

async fn assert_letters(cluster: &Cluster, id: u64) {
    let mut client = cluster.client(id).await;
    for letter in ('a'..='t').map(String::from) {
        let found = client.run::<String>(&format!("GET {letter}")).await;
        assert!(found == letter.repeat(20_000), "{letter} on node {id}");
    }
}

/// Regression: a corrupt node served no other, so that none of them started.
#[tokio::test(flavor = "multi_thread")]
async fn three_corrupt_nodes_heal_each_other() {
    let mut cluster = stopped_with_letters().await;
    let mut starts = tokio::task::JoinSet::new();
    for (id, fill) in [(1, b'd'), (2, b'j'), (3, b'p')] {
        let mut settings = cluster.settings(id);
        // The open writes the tables.
        let store = Locked::take(&settings.config.dir.join("store")).unwrap();
        drop(store.edit(None).unwrap());
        flip(&settings.config.dir, "sst", fill);
        // The nodes wait for each other for 100 ticks.
        settings.config.tick_ms = 200;
        starts.spawn(async move { (id, Instance::start(settings).await.unwrap()) });
    }
    cluster.nodes.extend(starts.join_all().await);

    for id in 1..=3 {
        assert_eq!(cluster.nodes[&id].node().id(), id);
        assert_letters(&cluster, id).await;
    }
    cluster.shutdown().await;
}

/// Regression: the error named no way back. A corrupt write-ahead log may have lost a vote, so the
/// nodes have to stay down.
#[tokio::test(flavor = "multi_thread")]
async fn error_of_a_corrupt_majority_names_the_way_back() {
    let mut cluster = stopped_with_letters().await;
    cluster.start(1).await;
    let mut error = String::new();
    for (id, fill) in [(2, b'd'), (3, b'j')] {
        let settings = cluster.settings(id);
        let dir = settings.config.dir.clone();
        flip(&dir, "log", fill);
        error = Instance::start(settings)
            .await
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(dir.join("store/sync-marker").exists());
    }

    let (_, rest) = error.split_once("`--force-new-cluster ").unwrap();
    let (old, rest) = rest.split_once('`').unwrap();
    assert!(
        rest.contains("an empty directory, a new `--id` and `--join`"),
        "{error}"
    );

    cluster.kill(1).await;
    let mut settings = cluster.settings(1);
    settings.config.force_new_cluster = Some(u128::from_str_radix(old, 16).unwrap().to_be_bytes());
    cluster
        .nodes
        .insert(1, Instance::start(settings).await.unwrap());
    for id in [4, 5] {
        cluster.start(id).await;
        cluster.until_voter(id).await;
        assert_letters(&cluster, id).await;
    }
    cluster.shutdown().await;
}

/// Regression: a corrupt `member.toml` prevented all repairs, because it counts them for their
/// limit.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_record_does_not_prevent_a_repair() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| {
        settings.store.verify = VerifyOnOpen::Full;
        settings.config.backend = Backend::Memory;
    });
    cluster.start_all(3).await;

    let (dir, last) = write_keys(&cluster).await;
    cluster.kill(3).await;
    corrupt(&dir, &[last - 2]);
    fs::write(dir.join("member.toml"), "corrupt").unwrap();

    cluster.start(3).await;
    assert_eq!(cluster.nodes[&3].node().id(), 3);
    until_members_recorded(&dir).await;
    cluster.shutdown().await;
}

/// The node's data is in the store, so it does not need the entries that it has applied.
#[tokio::test(flavor = "multi_thread")]
async fn node_without_others_deletes_corrupt_entries() {
    let mut cluster = Cluster::of(1).await;
    cluster.configure = Box::new(|settings| settings.store.verify = VerifyOnOpen::Full);
    let mut client = cluster.client(1).await;
    for n in 0..20 {
        client.run::<()>(&format!("SET k{n} {n}")).await;
    }

    cluster.kill(1).await;
    let dir = cluster.settings(1).config.dir;
    corrupt(&dir, &[5, 9]);
    let snapshots = fs::read_dir(dir.join("store/snapshots")).unwrap();
    let files = snapshots.map(|file| file.unwrap().path());
    let mut files = files.filter(|path| path.extension().is_some_and(|found| found == "snap"));
    fs::write(files.next().unwrap(), "corrupt").unwrap();

    cluster.start(1).await;
    let status = cluster.nodes[&1].node().status().await.unwrap().raft;
    assert_eq!((status.id, status.first_index), (NodeId(1), 11));
    let metrics = reqwest::get(cluster.url(1, "/metrics")).await.unwrap();
    let metrics = metrics.text().await.unwrap();
    assert!(metrics.contains("\nraft_rocks_server_store_repairs_total "));

    let mut client = cluster.client(1).await;
    for n in 0..20 {
        let found = client.run::<Option<String>>(&format!("GET k{n}")).await;
        assert_eq!(found, Some(n.to_string()));
    }
    cluster.shutdown().await;
}

/// Logs of different clusters can have the same indexes and terms.
#[tokio::test(flavor = "multi_thread")]
async fn entries_of_other_cluster_are_refused() {
    let mut own = Cluster::of(1).await;
    let other = Cluster::of(1).await;
    for cluster in [&own, &other] {
        let mut client = cluster.client(1).await;
        for n in 0..9 {
            client.run::<()>(&format!("SET k{n} {n}")).await;
        }
    }
    let own_id = own.nodes[&1].node().cluster_id();
    let other_id = other.nodes[&1].node().cluster_id();

    let dir = own.settings(1).config.dir;
    own.kill(1).await;
    corrupt(&dir, &[5]);
    let store = Locked::take(&dir.join("store")).unwrap();
    let corrupt = store.edit(None).unwrap().corrupt_entries(0).unwrap();

    let address = [other.peer_address(1)];
    for (id, missing) in [(&own_id, vec![5]), (&other_id, vec![])] {
        let mut errors = Vec::new();
        let on_error = |error: &SupplyError| errors.push(error.to_string());
        let fetched = fetch_entries(&address, None, Some(id), corrupt.clone(), on_error).await;
        assert_eq!(fetched.missing, missing, "{errors:?}");
        assert_eq!(errors.len(), missing.len(), "{errors:?}");
    }
    other.shutdown().await;
}
