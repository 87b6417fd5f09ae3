//! Corrupt and lost stores, which an operator replaces.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use common::{Cluster, Server, free_address};
use raft_rocks_grpc::NewMember;
use raft_rocks_server::instance::Instance;
use raft_rocks_server::testing::change_value;
use raft_rocks_testkit::copy_dir;

const REMEDY: &str = "move the directory aside";

/// The content of an SST file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Table {
    /// The entries of the Raft log.
    Log,
    /// The data of the state machine.
    Data,
}

/// Corrupts the largest table of the log, or of the data.
fn corrupt_table(dir: &Path, kind: Table) {
    let tables = fs::read_dir(dir.join("store/db")).unwrap();
    let tables = tables.map(|file| file.unwrap().path());
    let tables = tables.filter(|path| path.extension().is_some_and(|found| found == "sst"));
    let read = tables.map(|path| (fs::read(&path).unwrap(), path));
    let key = b"/raft/entry/";
    let is_wanted =
        |bytes: &[u8]| bytes.windows(key.len()).any(|part| part == key) == (kind == Table::Log);
    let wanted = read.filter(|(bytes, _)| is_wanted(bytes));
    let (_, largest) = wanted.max_by_key(|(bytes, _)| bytes.len()).unwrap();

    let table = fs::File::options().write(true).open(&largest).unwrap();
    table.write_all_at(&[0; 100_000], 100_000).unwrap();
}

/// Starts a cluster with these flags. Its third node has tables with 100 keys of the returned
/// value.
fn cluster_with_tables(flags: &[&str]) -> (common::Servers, String) {
    let mut cluster = common::processes(flags);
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

#[test]
fn corrupt_store_is_refused_with_its_remedy() {
    let mut cluster = common::processes(&[]);
    cluster.nodes[2].kill();
    let current = cluster.nodes[2].dir.join("store/db/CURRENT");
    fs::write(&current, "nonsense").unwrap();

    cluster.restart(2);
    assert_eq!(cluster.nodes[2].wait().code(), Some(1));
    assert!(cluster.nodes[2].log().contains(REMEDY));
    assert_eq!(fs::read(&current).unwrap(), b"nonsense");

    cluster.replace(2);
    cluster.assert_serving();
}

#[test]
fn corrupt_table_ends_a_running_node_with_its_remedy() {
    for kind in [Table::Log, Table::Data] {
        let (mut cluster, value) = cluster_with_tables(&["--scrub-kib", "4000"]);
        corrupt_table(&cluster.nodes[2].dir, kind);
        assert_eq!(cluster.nodes[2].wait().code(), Some(1));
        assert!(cluster.nodes[2].log().contains(REMEDY));
        assert!(cluster.nodes[2].dir.join("corruption-found").exists());

        cluster.replace(2);
        cluster.nodes[2].until_reply("GET k15", &format!("$10000\r\n{value}\r\n"));
    }
}

/// No scrub runs in the background, so only the client's read can find the corruption.
#[test]
fn read_of_a_corrupt_table_fails_and_ends_the_node() {
    let (mut cluster, value) = cluster_with_tables(&["--scrub-kib", "0"]);
    let node = &mut cluster.nodes[2];
    corrupt_table(&node.dir, Table::Data);

    let intact = format!("$10000\r\n{value}\r\n");
    let mut replies = (0..100).map(|n| node.ask(&format!("GET k{n}")));
    let failed = replies.find(|reply| reply.as_ref() != Some(&intact));

    // The exit can overtake the error reply.
    let reply = failed.expect("all reads have succeeded");
    assert!(reply.is_none_or(|reply| reply.starts_with("-ERR")));
    assert_eq!(node.wait().code(), Some(1));
    assert!(node.log().contains(REMEDY));
}

/// Regression: the node only advised `init`, which would have replaced the data by an empty cluster.
#[test]
fn node_that_has_lost_its_store_says_so() {
    let mut cluster = common::processes(&[]);
    cluster.assert_serving();
    for node in &mut cluster.nodes {
        node.kill();
    }

    let dir = &cluster.nodes[2].dir;
    fs::remove_dir_all(dir.join("store")).unwrap();
    let mut command = cluster.command(&["--id", "3", "--join", &cluster.first().peers]);
    let node = Server::start_at(&mut command, dir, &free_address(), &free_address());
    node.wait_for_line("this node has lost its store", 1);
}

#[test]
fn node_with_a_wrong_value_is_reported() {
    let mut cluster = common::processes(&[]);
    cluster.first().until_reply("SET colour blue", "+OK\r\n");
    cluster.assert_serving();

    cluster.nodes[2].kill();
    change_value(&cluster.nodes[2].dir, "colour");
    cluster.restart(2);

    common::until_blocking("the difference", || {
        cluster.first().ask("APPEND colour s");
        let mut nodes = cluster.nodes.iter();
        nodes
            .any(|node| node.log().contains("differs from"))
            .then_some(())
    });
}

/// Regression: the copy learned of its removal, and became a writable cluster with stale data.
#[test]
fn older_copy_of_a_replaced_store_does_not_continue_alone() {
    let mut cluster = common::processes(&["--alone-when-removed"]);
    cluster.assert_serving();
    cluster.nodes[2].kill();

    let dir = cluster.nodes[2].dir.clone();
    let copy = dir.with_extension("copy");
    copy_dir(&dir, &copy).unwrap();
    cluster.replace(2);
    cluster.assert_serving();

    cluster.nodes[2].kill();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&copy, &dir).unwrap();
    cluster.restart(2);
    cluster.nodes[2].wait();
    assert!(cluster.nodes[2].log().contains("has replaced"));
}

/// The survivor has replaced its store before, so its Raft id is not its `--id`.
#[test]
fn replaced_node_forces_a_new_cluster_after_the_corruption_of_a_majority() {
    let mut cluster = common::processes(&[]);
    cluster.first().until_reply("SET k v", "+OK\r\n");
    cluster.assert_serving();
    cluster.nodes[2].kill();
    cluster.replace(2);
    cluster.assert_serving();

    for at in 0..2 {
        cluster.nodes[at].kill();
        fs::write(cluster.nodes[at].dir.join("store/db/CURRENT"), "nonsense").unwrap();
        cluster.restart(at);
        assert_eq!(cluster.nodes[at].wait().code(), Some(1));
        assert!(cluster.nodes[at].log().contains("otherwise keep it"));
    }

    cluster.nodes[2].kill();
    cluster.restart(2);
    let line = cluster.nodes[2].wait_for_line("is already a member of cluster", 1);
    let survivor = format!("{}/3", line.rsplit(' ').next().unwrap());
    let dir = cluster.nodes[2].dir.clone();
    cluster.nodes.clear();

    let mut forced = cluster.command(&["--id", "3", "--force-new-cluster", &survivor]);
    cluster.add_voter(Server::start(&mut forced, &dir));
    cluster.add_voter(cluster.join(4, &[""; 0]));
    cluster.nodes[1].until_reply("GET k", "$1\r\nv\r\n");
}

/// A removal is the only way to lock a certificate out.
#[tokio::test(flavor = "multi_thread")]
async fn removed_node_returns_only_by_an_invitation() {
    let mut cluster = Cluster::of(3).await;
    cluster.kill(3).await;
    cluster.nodes[&1].node().remove(3).await.unwrap();

    let mut settings = cluster.settings(3);
    fs::remove_dir_all(&settings.config.dir).unwrap();
    settings.config.id = Some(3);
    let address = free_address();
    settings.config.peer_listen = address.clone();

    let inviting = cluster.nodes[&1].node().add(NewMember::voter(address));
    let (started, added) = tokio::join!(Instance::start(settings), inviting);
    assert_eq!(added.unwrap(), 3);
    started.unwrap().halt().await;
    cluster.shutdown().await;
}
