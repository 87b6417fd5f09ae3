//! The indexes of reads and commands, and commands that are bound to a term.

use raft_rocks_grpc::{Consistency, ErrorKind};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{customize, prepared, wait_for};
use crate::machine::{COUNTS, count, decode};
use crate::steady::{SHORT, assert_fails, begin, steady};

/// Each entry after the first command is a further one, so an index determines the count.
///
/// Regression: a client that took the index from the status missed changes.
#[tokio::test]
async fn index_of_a_read_is_that_of_its_rows_while_commands_are_applied() {
    let cluster = steady(2).formed().await;
    let first = cluster.node(2).propose_with_index("x").await.unwrap();
    assert_eq!(first.output, 1);

    let writer = cluster.node(1).clone();
    let _writing = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok(applied) = writer.propose_with_index("x").await {
            assert_eq!(applied.index - first.index + 1, applied.output);
        }
    }));

    let reader = cluster.node(2);
    for _ in 0..100 {
        let rows = reader.rows(Consistency::Local).await.unwrap();
        reader.wait_for_index(rows.index() + 1).await.unwrap();
        let count = decode(rows.get(COUNTS, "x").unwrap());
        assert_eq!(rows.index() - first.index + 1, count);

        let query = reader.query(Consistency::Local, |_, rows| {
            (rows.index(), decode(rows.get(COUNTS, "x").unwrap()))
        });
        let (index, count) = query.await.unwrap();
        assert!(index > rows.index());
        assert_eq!(index - first.index + 1, count);
    }
}

#[tokio::test]
async fn wait_for_an_index_ends_with_its_command_the_timeout_or_the_stop() {
    let cluster = steady(3).formed().await;
    cluster.isolate(3);
    let applied = cluster.node(2).propose_with_index("x").await.unwrap();

    let lagging = cluster.node(3);
    let early = lagging
        .with_timeout(SHORT)
        .wait_for_index(applied.index)
        .await;
    assert_fails(early, ErrorKind::Unavailable, "timed out");

    cluster.heal();
    lagging.wait_for_index(applied.index).await.unwrap();
    let rows = lagging.rows(Consistency::Local).await.unwrap();
    assert_eq!(decode(rows.get(COUNTS, "x").unwrap()), 1);

    let waiting = begin(lagging.wait_for_index(u64::MAX));
    lagging.stop().await.unwrap();
    assert_fails(waiting.await, ErrorKind::Stopped, "stopped");
}

#[tokio::test]
async fn only_the_leader_of_a_term_takes_its_commands() {
    let cluster = steady(2).formed().await;
    let first = cluster.node(1);
    let second = cluster.node(2);
    let term = first.status().leading_term.unwrap();

    assert_eq!(first.propose_in_term(term, "x").await.unwrap(), 1);
    for (node, term) in [(first, term - 1), (first, term + 1), (second, term)] {
        let result = node.propose_in_term(term, "x").await;
        assert_fails(result, ErrorKind::NotLeader, "does not lead term");
    }

    // The node leads again, but others have led in between.
    first.hand_over_to(2).await.unwrap();
    first.hand_over_to(1).await.unwrap();
    wait_for(first, |status| status.leading_term.is_some()).await;

    assert_fails(
        first.propose_in_term(term, "x").await,
        ErrorKind::NotLeader,
        "",
    );
    assert_eq!(count(first, "x").await, 1);
}

/// Regression: the command of a timer was repeated under the next leader, and ended a renewed
/// lease.
#[tokio::test]
async fn command_of_a_deposed_leader_is_repeated_unless_it_is_bound_to_its_term() {
    let mut cluster = prepared(3);
    customize(&mut cluster, |options| {
        options.node_config(|config| config.raft.election_tick = 60)
    });
    let cluster = cluster.formed().await;
    let number = cluster.leader().await;
    let deposed = cluster.node(number);
    let term = deposed.status().leading_term.unwrap();

    cluster.isolate(number);
    let healing = async {
        cluster.leader().await;
        cluster.heal();
    };
    let (bound, unbound, ()) = tokio::join!(
        deposed.propose_in_term(term, "bound"),
        deposed.propose("unbound"),
        healing
    );

    // On a busy machine, the node can give up both commands before it returns.
    let error = bound.unwrap_err();
    assert!(error.kind() == ErrorKind::NotLeader || error.is_outcome_unknown());
    assert_eq!(count(deposed, "bound").await, 0);
    assert_eq!(count(deposed, "unbound").await, unbound.unwrap_or(0));
}
