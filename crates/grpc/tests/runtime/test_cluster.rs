//! The faults of the public test cluster.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft_rocks_grpc::{Consistency, ErrorKind, Phase};
use raft_rocks_node::{Context, FrozenState, MachineResult, StateMachine};

use crate::cluster::prepared;
use crate::machine::count;
use crate::operator::{SHORT_TIMEOUT, assert_never, raft_id, write};
use crate::steady::{assert_fails, steady, steady_of};

/// Regression: a test that closed the proxy in front of a node could not keep that node from
/// writing.
#[tokio::test]
async fn isolated_node_neither_writes_nor_reads_until_it_is_healed() {
    let mut cluster = prepared(3).formed().await;
    let former = cluster.leader().await;

    cluster.isolate(former);
    let impatient = cluster.node(former).with_timeout(SHORT_TIMEOUT);
    impatient.propose("lost").await.unwrap_err();
    impatient.rows(Consistency::Linearizable).await.unwrap_err();

    let leader = cluster.leader().await;
    assert_ne!(leader, former);
    assert_ne!(cluster.follower().await, former);
    write(cluster.node(leader), "x").await;

    let restarted = cluster.restart(former).await;
    assert_never(&restarted, SHORT_TIMEOUT, |status| status.leader.is_some()).await;

    cluster.heal();
    assert!(count(&restarted, "x").await > 0);
    assert_eq!(count(&restarted, "lost").await, 0);
}

#[tokio::test]
async fn isolated_follower_forwards_nothing_and_an_isolated_empty_node_does_not_join() {
    let mut cluster = steady(3).formed().await;
    cluster.isolate(3);
    cluster.isolate(4);

    let impatient = cluster.node(3).with_timeout(SHORT_TIMEOUT);
    impatient.propose("x").await.unwrap_err();
    assert_fails(
        impatient.hand_over_to(2).await,
        ErrorKind::Unavailable,
        "isolated",
    );
    assert_eq!(count(cluster.node(1), "x").await, 0);

    let empty = cluster.start(4).await;
    assert_never(&empty, SHORT_TIMEOUT, |status| status.phase != Phase::Empty).await;

    cluster.heal();
    cluster.wait_for_voters(&[1, 2, 3, 4]).await;
}

#[tokio::test]
async fn wiped_node_replaces_its_member_and_each_start_calls_the_hook() {
    let starts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&starts);
    let cluster = steady(3).on_start(move |_| _ = counter.fetch_add(1, Ordering::SeqCst));
    let mut cluster = cluster.formed().await;
    cluster.node(3).propose("x").await.unwrap();
    let former_id = raft_id(cluster.node(3));

    cluster.wipe(3).await;
    let node = cluster.start(3).await;
    cluster.wait_for_voters(&[1, 2, 3]).await;

    assert_ne!(raft_id(&node), former_id);
    assert_eq!(count(&node, "x").await, 1);
    assert_eq!(starts.load(Ordering::SeqCst), 4);

    drop(cluster);
    node.stopped().await.unwrap();
}

/// Counts its restores. Its snapshots are written on another thread.
#[derive(Default)]
struct Restores(usize);

impl StateMachine for Restores {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        Ok(Some(Box::new(|_| Ok(()))))
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.0 += 1;
        Ok(())
    }
}

#[tokio::test]
async fn forced_snapshot_is_restored_only_by_the_node_that_has_missed_a_command() {
    let cluster = steady_of::<Restores>(3).formed().await;
    let restores = async |number| {
        let node = cluster.node(number);
        let query = node.query(Consistency::Linearizable, |restores, _| restores.0);
        query.await.unwrap()
    };
    let before = [restores(2).await, restores(3).await];

    cluster.isolate(3);
    cluster.node(1).propose("x").await.unwrap();
    cluster.force_snapshot().await;
    cluster.heal();

    assert_eq!(restores(2).await, before[0]);
    assert_eq!(restores(3).await, before[1] + 1);
}

#[tokio::test]
async fn forced_snapshot_skips_a_node_that_has_stopped() {
    let cluster = steady_of::<Restores>(3).formed().await;
    cluster.node(3).leave().await.unwrap();
    drop(cluster.node(3).stopped().await);

    cluster.force_snapshot().await;
}
