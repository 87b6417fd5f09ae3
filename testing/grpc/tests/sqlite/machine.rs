//! The example's machine, alone and in a test cluster.

use std::cell::Cell;

use raft_rocks_grpc::node::{MachineTester, StateMachine as _};
use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_grpc::{Consistency, ErrorKind, NewMember, Node, Options, Phase};
use raft_rocks_testkit::scratch;
use rusqlite::Connection;

use crate::example::{Database, FILE};
use crate::{add_note, add_user, delete_user, tables};

#[test]
fn replicas_agree_whatever_their_batches_and_restores() {
    let commands = [
        add_user("ada"),
        add_note("bob", "no such user"),
        add_user("bob"),
        add_note("ada", "first"),
        add_user("ada"),
        delete_user("ada"),
        delete_user("bob"),
        add_note("ada", "second"),
    ];

    let root = scratch().unwrap();
    let count = Cell::new(0);
    let new_database = || {
        count.update(|count| count + 1);
        Database::open(&root.path().join(count.get().to_string())).unwrap()
    };

    // Each run of the check ends before the next one begins.
    MachineTester::check(new_database, &commands, |_, _| {
        Ok(tables(&root.path().join(count.get().to_string())))
    })
    .unwrap();
}

#[test]
fn violation_is_an_output_and_leaves_the_rest_of_its_batch() {
    let dir = scratch().unwrap();
    let mut tester = MachineTester::new(Database::open(dir.path()).unwrap());

    let batch = [
        add_user("ada"),
        add_note("ada", "x"),
        add_user("ada"),
        delete_user("ada"),
    ];
    let outputs = tester.apply_batch(&batch).unwrap();

    let successes = Vec::from_iter(outputs.iter().map(Result::is_ok));
    assert_eq!(successes, [true, true, false, false]);
    assert_eq!(
        tables(dir.path()),
        r#"{"User":"ada"}{"Note":[1,"ada","x"]}"#
    );

    // Regression: a second process read its index early, and repeated the first one's commands.
    assert!(Database::open(dir.path()).is_err());

    drop(tester);
    let location = Database::open(dir.path()).unwrap().location();
    assert_eq!(format!("{location:?}"), "External { applied_index: 4 }");
}

/// SQLite syncs only a commit that writes to its WAL.
#[test]
fn sync_writes_even_if_the_index_is_recorded_already() {
    let dir = scratch().unwrap();
    let mut database = Database::open(dir.path()).unwrap();
    let wal = dir.path().join(format!("{FILE}-wal"));
    let wal_bytes = || wal.metadata().unwrap().len();

    database.sync(7).unwrap();
    let earlier_bytes = wal_bytes();
    database.sync(7).unwrap();

    assert!(wal_bytes() > earlier_bytes);
}

fn new_cluster() -> TestCluster<Database> {
    TestCluster::new(3, |dir| Database::open(dir).unwrap())
}

#[tokio::test]
async fn database_in_the_directory_shares_the_fate_of_its_store() {
    let mut cluster = new_cluster().formed().await;
    cluster
        .node(3)
        .propose(add_user("ada"))
        .await
        .unwrap()
        .unwrap();
    cluster.force_snapshot().await;

    cluster.restart(2).await;
    cluster.wipe(3).await;
    cluster.start(3).await;
    cluster.wait_for_voters(&[1, 2, 3]).await;

    for (number, node) in cluster.nodes() {
        node.query(Consistency::Linearizable, |_, _| ())
            .await
            .unwrap();
        assert_eq!(tables(&cluster.dir(*number)), r#"{"User":"ada"}"#);
    }
}

/// The first case fails in `apply`, and the second one at the end of the batch.
#[tokio::test]
async fn local_error_stops_the_node_and_its_restart_applies_the_command() {
    for table in ["users", "raft"] {
        let mut cluster = new_cluster().formed().await;
        let intruder = Connection::open(cluster.dir(3).join(FILE)).unwrap();
        let rename =
            |from, to| intruder.execute_batch(&format!("ALTER TABLE {from} RENAME TO {to}"));
        rename(table, "hidden").unwrap();

        let node = cluster.take(3);
        let error = node.propose(add_user("ada")).await.unwrap_err();
        assert!(error.is_outcome_unknown(), "{error}");
        assert_eq!(node.stopped().await.unwrap_err().kind(), ErrorKind::Failed);

        rename("hidden", table).unwrap();
        assert_eq!(tables(&cluster.dir(3)), "");
        let node = cluster.start(3).await;
        node.query(Consistency::Linearizable, |_, _| ())
            .await
            .unwrap();
        assert_eq!(tables(&cluster.dir(3)), r#"{"User":"ada"}"#);
    }
}

/// The first database has never been in a cluster. The second is the copy of a member's, and its
/// tables are empty.
#[tokio::test]
async fn node_with_an_existing_database_changes_neither_it_nor_the_cluster() {
    for (statement, evidence) in [
        ("INSERT INTO users VALUES ('ada')", "it has data, which"),
        ("UPDATE raft SET applied = 7", "applied index 7"),
    ] {
        let mut cluster = TestCluster::new(1, |dir| Database::open(dir).unwrap())
            .formed()
            .await;
        let dir = cluster.dir(2);
        drop(Database::open(&dir).unwrap());
        Connection::open(dir.join(FILE))
            .unwrap()
            .execute_batch(statement)
            .unwrap();
        let before = tables(&dir);

        let node = cluster.start(2).await;
        let error = cluster
            .node(1)
            .add(NewMember::voter(cluster.address(2)))
            .await
            .unwrap_err();

        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        assert!(error.to_string().contains(evidence), "{error}");
        assert_eq!(node.status().phase, Phase::Empty);
        assert_eq!(cluster.node(1).status().members.len(), 1);
        assert_eq!(tables(&dir), before);
    }
}

/// The other cluster has fewer commands, so the index of its database lies within the log.
#[tokio::test]
async fn node_refuses_the_database_of_another_cluster_and_takes_that_of_a_member() {
    let mut cluster = new_cluster().formed().await;
    let mut other = new_cluster().formed().await;
    other
        .node(1)
        .propose(add_user("bob"))
        .await
        .unwrap()
        .unwrap();
    other.kill(1).await;
    for _ in 0..20 {
        cluster.node(1).propose(add_user("ada")).await.unwrap().ok();
    }
    until_applied(&cluster, 3).await;
    cluster.kill(1).await;
    cluster.kill(3).await;

    let dir = cluster.dir(3);
    std::fs::copy(other.dir(1).join(FILE), dir.join(FILE)).unwrap();
    let options = Options::new(cluster.address(3)).number(3);
    let start = Node::start(&dir, Database::open(&dir).unwrap(), options);
    let error = start.await.map(drop).unwrap_err();

    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert!(
        error.to_string().contains("belongs to another cluster"),
        "{error}"
    );
    assert_eq!(tables(&dir), r#"{"User":"bob"}"#);

    std::fs::copy(cluster.dir(1).join(FILE), dir.join(FILE)).unwrap();
    cluster.start(3).await;
    until_applied(&cluster, 3).await;
    assert_eq!(tables(&dir), r#"{"User":"ada"}"#);
}

async fn until_applied(cluster: &TestCluster<Database>, number: u64) {
    let query = cluster
        .node(number)
        .query(Consistency::Linearizable, |_, _| ());
    query.await.unwrap();
}
