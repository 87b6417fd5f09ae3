//! Restarts, empty directories and `init`.

use std::io::{Read, Write};

use raft_rocks_grpc::{ErrorKind, Node, Phase};
use raft_rocks_node::{Context, DataLocation, MachineResult, StateMachine};

use crate::cluster::{customize, fast_options, prepared};
use crate::logging::warning;
use crate::machine::Counter;
use crate::operator::{SHORT_TIMEOUT, bare_options, has, quick_elections, raft_id, write};
use crate::steady::assert_fails;

/// Regression: the first node created a second cluster on its new volume, and the others joined
/// that one when their volumes were replaced.
#[tokio::test]
async fn unchanged_options_keep_the_data_when_all_volumes_are_replaced() {
    let mut cluster = prepared(3).with_tls();
    customize(&mut cluster, quick_elections);
    let mut cluster = cluster.formed().await;
    write(cluster.node(1), "x").await;

    for number in 1..=3 {
        cluster.wipe(number).await;
        let node = cluster.start(number).await;
        cluster.wait_for_voters(&[1, 2, 3]).await;
        assert_eq!(raft_id(&node), 3 + number);
    }

    assert!(has(cluster.node(1), "x").await);
}

#[tokio::test]
async fn restart_needs_no_seeds_or_number_but_refuses_another_number() {
    let mut cluster = prepared(2).formed().await;
    write(cluster.node(1), "x").await;
    cluster.kill(1).await;
    cluster.kill(2).await;

    let mistaken = Node::start(cluster.dir(1), Counter, cluster.options(2)).await;
    assert_fails(mistaken, ErrorKind::InvalidInput, "belongs to node 1");

    for number in 1..=2 {
        let node = cluster
            .start_with(number, bare_options(&cluster, number))
            .await;
        assert_eq!(node.status().number, Some(number));
        assert_fails(
            node.init().await,
            ErrorKind::AlreadyExists,
            "already belongs",
        );
    }
    assert!(has(cluster.node(2), "x").await);
}

#[tokio::test]
async fn empty_node_logs_its_wait_and_init_needs_every_seed() {
    let mut cluster = prepared(3);
    cluster.start(2).await;
    let node = cluster.start(1).await;

    let line = warning(&format!("{} waits", cluster.address(1)), "cannot connect").await;
    assert!(!line.contains("run init"), "{line}");
    assert!(line.contains(&cluster.address(2)) && line.contains(&cluster.address(3)));

    let error = node.with_timeout(SHORT_TIMEOUT).init().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(node.status().phase, Phase::Empty);

    cluster.start(3).await;
    node.init().await.unwrap();
    cluster.wait_for_voters(&[1, 2, 3]).await;
}

#[tokio::test]
async fn empty_node_neither_joins_nor_creates_a_cluster_if_its_seeds_have_two() {
    let mut cluster = prepared(3);
    for number in 1..=2 {
        let options = bare_options(&cluster, number).number(number);
        cluster
            .start_with(number, options)
            .await
            .init()
            .await
            .unwrap();
    }

    let node = cluster.start(3).await;
    warning(&cluster.address(3), "different clusters").await;
    assert_fails(
        node.init().await,
        ErrorKind::AlreadyExists,
        "already belongs",
    );
    assert_eq!(node.status().phase, Phase::Empty);
}

#[tokio::test]
async fn concurrent_inits_create_one_cluster() {
    let mut cluster = prepared(3);
    for number in 1..=3 {
        cluster.start(number).await;
    }

    let init = |number| cluster.node(number).init();
    let results: [_; 4] = tokio::join!(init(1), init(1), init(2), init(3)).into();
    let errors = results.into_iter().filter_map(Result::err);
    assert_eq!(
        Vec::from_iter(errors.map(|error| error.kind())),
        [ErrorKind::AlreadyExists; 3]
    );
    cluster.wait_for_voters(&[1, 2, 3]).await;
}

#[tokio::test]
async fn init_recognises_its_own_alias_among_the_seeds() {
    let mut cluster = prepared(1);
    cluster.set_seeds(vec![cluster.address(1).replace("127.0.0.1", "localhost")]);
    cluster.start(1).await.init().await.unwrap();
}

#[tokio::test]
async fn joiner_announces_the_port_that_the_system_has_chosen() {
    let mut cluster = prepared(1).formed().await;
    cluster
        .start_with(2, fast_options("127.0.0.1:0").seeds(cluster.seeds()))
        .await;
    cluster.wait_for_voters(&[1, 2]).await;
}

/// Regression: nodes that were each tried alone ran as three clusters with a common list, and
/// nothing said so. They cannot stop, because a forced cluster looks the same.
#[tokio::test]
async fn clusters_of_one_with_common_seeds_report_each_other() {
    let mut cluster = prepared(3);
    for number in 1..=3 {
        let alone = bare_options(&cluster, number).number(number);
        cluster
            .start_with(number, alone)
            .await
            .init()
            .await
            .unwrap();
        cluster.kill(number).await;
    }
    for number in 1..=3 {
        cluster.start(number).await;
    }

    for (number, node) in cluster.nodes() {
        warning(
            &format!("{} waits", cluster.address(*number)),
            "another cluster",
        )
        .await;
        assert_eq!(node.status().voters(), [*number]);
    }
}

/// An empty node would otherwise wait for `init` or for a cluster, although neither can start it.
#[tokio::test]
async fn empty_node_refuses_a_durable_machine_without_has_data_at_once() {
    struct Incomplete;

    impl StateMachine for Incomplete {
        type Output = ();

        fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
            Ok(())
        }

        fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
            Ok(())
        }

        fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
            Ok(())
        }

        fn location(&self) -> DataLocation {
            DataLocation::Store
        }
    }

    let cluster = prepared(1);

    let started = Node::start(cluster.dir(1), Incomplete, cluster.options(1)).await;

    assert_fails(started, ErrorKind::InvalidInput, "StateMachine::has_data");
    let corrected = Node::start(cluster.dir(1), Counter, cluster.options(1)).await;
    corrected.unwrap().shutdown().await.unwrap();
}
