//! The votes of nodes whose stores are new, or older than they should be.

use std::fs;

use raft_rocks::ErrorKind::Corruption;

use crate::common::{assert_refused, copy_store};
use crate::harness::counters::Place;
use crate::harness::{Cluster, HEARTBEAT_TICKS, Node};

/// Node 2 returns on a copy from before the second command, and a heartbeat exposes that.
///
/// Regression: a supervisor could restart the node, whose vote then elected a lagging member.
#[test]
fn exposed_older_copy_refuses_to_restart_but_can_be_recovered() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let copy = cluster.root.path().join("copy");
    cluster.propose(1);
    cluster.stop(2);
    copy_store(&cluster.dir(2), &copy);
    cluster.start(2, Node::restart).unwrap();
    cluster.propose(1);

    cluster.lose_store(2);
    fs::rename(copy, cluster.dir(2)).unwrap();
    cluster.start(2, Node::restart).unwrap();

    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let heartbeat = cluster.output(1).remove(0);
    let syncs = cluster.node(2).storage().store().stats().syncs;
    assert_refused(cluster.node(2).step(heartbeat), Corruption, "older copy");
    assert!(cluster.node(2).storage().store().stats().syncs > syncs);
    assert_refused(cluster.start(2, Node::restart), Corruption, "older copy");

    cluster.setup.config.cluster = "new".to_owned();
    cluster.start(2, Node::recover).unwrap();
    cluster.start(2, Node::restart).unwrap();
    assert_eq!(cluster.count(2), 1);
}
