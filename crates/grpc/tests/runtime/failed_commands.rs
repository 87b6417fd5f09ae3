//! A committed command that the machine cannot apply.

use raft_rocks_grpc::{ErrorKind, Node};
use raft_rocks_node::{Context, MachineResult, RowMachine};

use crate::cluster::Cluster;
use crate::machine::{Counter, count};
use crate::operator::{end_of, write};
use crate::steady::{assert_fails, steady_of};

/// An earlier version of the [`Counter`], with two bugs.
#[derive(Default)]
struct Faulty(Counter);

impl RowMachine for Faulty {
    type Output = u64;

    fn families(&self) -> Vec<&str> {
        self.0.families()
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<u64> {
        match command {
            b"error" => Err("an unknown command".into()),
            b"panic" => panic!("an unexpected command"),
            _ => self.0.apply(command, context),
        }
    }
}

/// Regression: after a failed attempt to force a cluster, the corrected program refused the
/// directory. A panic named no index.
#[tokio::test]
async fn failed_forced_start_leaves_the_store_in_its_cluster() {
    for command in ["error", "panic"] {
        let mut cluster: Cluster<Faulty> = steady_of(1).formed().await;
        let node = cluster.node(1).clone();
        write(&node, "x").await;

        let status = node.status();
        let index = format!("index {}", status.raft.unwrap().last_index + 1);
        node.propose(command).await.unwrap_err();
        assert_fails(end_of(&mut cluster, 1).await, ErrorKind::Failed, &index);

        let former = status.cluster.unwrap();
        let forcing = cluster.options(1).force_new_cluster(format!("{former}/1"));
        let forced = Node::start(cluster.dir(1), Faulty::default(), forcing).await;
        assert_fails(forced, ErrorKind::Failed, &index);

        let corrected = Node::start(cluster.dir(1), Counter, cluster.options(1)).await;
        let corrected = corrected.unwrap();
        assert_eq!(corrected.status().cluster, Some(former));
        assert_eq!(count(&corrected, command).await, 1);
    }
}
