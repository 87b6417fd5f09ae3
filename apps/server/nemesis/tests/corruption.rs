//! Some cases of corruption, and a loss and a difference that the harness must find.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use raft_rocks_nemesis::admin;
use raft_rocks_nemesis::checker::check;
use raft_rocks_nemesis::cluster::{Cluster, Preload};
use raft_rocks_nemesis::corruption::{Arguments, cases, finds_rollback};
use raft_rocks_nemesis::history::Recorder;
use raft_rocks_nemesis::node::Flags;
use raft_rocks_nemesis::process::Program;
use raft_rocks_server::testing::change_value;
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::{scratch, until};

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_nodes_return_with_all_data() {
    // About half of the cases are harmless, and the seed does not fix the files of a live cluster.
    for attempt in 0..5 {
        let arguments = Arguments {
            cases: 10,
            seed: Some(seed().wrapping_add(attempt)),
            processes: false,
            clusters: 2,
            only: None,
            dir: None,
            program: None,
        };
        let table = cases(&arguments).await.unwrap();
        assert!(table.is_clean(), "{table}");
        assert_eq!(table.cases(), 10);
        if table.healed() > 0 {
            return;
        }
    }
    panic!("no case has needed a recovery");
}

/// Tests the harness itself: all nodes go back to older copies, which its checks must notice.
#[tokio::test(flavor = "multi_thread")]
async fn lost_writes_are_found() {
    assert!(finds_rollback(7).await.unwrap());
}

/// Tests the harness itself: one member has another value of a key that is in no history.
#[tokio::test(flavor = "multi_thread")]
async fn differing_replicas_are_found() {
    let home = scratch().unwrap();
    let mut flags = Flags::new(50, 100);
    flags.has_small_files = true;
    let started = Cluster::start(&Program::Here, home.path(), 3, &flags, Preload::Nothing);
    let mut cluster = started.await.unwrap();

    let nodes = cluster.clients();
    let findings = async || {
        check(&Recorder::default(), "", &nodes)
            .await
            .unwrap()
            .lines()
    };
    let first = *nodes.first().unwrap();
    // With NX, an attempt that takes effect late cannot undo the change below.
    let set = async || {
        admin::execute(first, &["SET", "colour", "blue", "NX"])
            .await
            .ok()
    };
    until("a write", set).await;
    assert_eq!(findings().await, [""; 0]);

    cluster.terminate(2).await.unwrap();
    change_value(cluster.node(2).unwrap().dir(), "colour");
    cluster.restart(2).unwrap();

    let found = findings().await;
    assert!(
        matches!(&found[..], [line] if line.contains("bluf")),
        "{found:?}"
    );
    for at in 0..3 {
        cluster.kill(at).await.unwrap();
    }
}
