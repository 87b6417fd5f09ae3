//! Three nodes in one process. Node 1 is the only leader, so a slow machine causes no election.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft_0_10::metrics::Wait;
use openraft_0_10::storage::RaftLogStorage;
use openraft_0_10::{BasicNode, Config, Raft, SnapshotPolicy};
use raft_rocks_testkit::scratch;

use crate::machine::{History, Machine};
use crate::network::{Network, Node};
use crate::types::{Types, open};

pub const NODES: [u64; 3] = [1, 2, 3];

/// Runs a future in its own runtime. openraft's tasks hold the stores open, and end with it.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(future)
}

fn wait(node: &Node) -> Wait<Types> {
    node.wait(Some(Duration::from_secs(60)))
}

#[derive(Default)]
pub struct Cluster {
    network: Network,
    nodes: BTreeMap<u64, Node>,
    machines: BTreeMap<u64, Machine<Types>>,
}

impl Cluster {
    /// Starts a node, with the state machine of its last run if there is one.
    pub async fn start(&mut self, id: u64, log: impl RaftLogStorage<Types>) {
        let config = Config {
            enable_elect: false,
            heartbeat_interval: 500,
            election_timeout_min: 30_000,
            election_timeout_max: 60_000,
            install_snapshot_timeout: 30_000,
            snapshot_policy: SnapshotPolicy::Never,
            ..Config::default()
        };
        let config = Arc::new(config.validate().unwrap());
        let machine = self.machines.entry(id).or_default().clone();
        let node = Raft::new(id, config, self.network.clone(), log, machine);
        let node = node.await.unwrap();
        self.network.add(id, node.clone());
        self.nodes.insert(id, node);
    }

    pub fn leader(&self) -> &Node {
        &self.nodes[&1]
    }

    pub async fn initialize(&self) {
        let members = BTreeMap::from(NODES.map(|id| (id, BasicNode::default())));
        self.leader().initialize(members).await.unwrap();
    }

    /// Writes a command, and returns the history once all running nodes have the same one.
    pub async fn replicate(&self, command: &str) -> History {
        let leader = self.leader();
        // A restarted leader refuses writes until a quorum has responded.
        wait(leader)
            .metrics(|m| m.last_quorum_acked.is_some(), "a quorum")
            .await
            .unwrap();
        let written = leader.client_write(command.to_owned()).await.unwrap();
        let history = self.machines[&1].history();
        for (id, node) in &self.nodes {
            let index = Some(written.log_id.index);
            wait(node).applied_index(index, command).await.unwrap();
            assert_eq!(self.machines[id].history(), history, "node {id}");
        }
        assert!(history.last().unwrap().ends_with(command), "{history:?}");
        history
    }

    pub async fn stop(&mut self) {
        for node in std::mem::take(&mut self.nodes).into_values() {
            node.shutdown().await.unwrap();
        }
        self.network = Network::default();
    }
}

#[test]
fn cluster_survives_restarts_and_a_snapshot_beyond_a_log() {
    let dir = scratch().unwrap();
    let log = |id: u64| open(&dir.path().join(id.to_string()));
    let mut cluster = Cluster::default();

    block_on(async {
        for id in NODES {
            cluster.start(id, log(id)).await;
        }
        cluster.initialize().await;
        cluster.replicate("first").await;
        cluster.stop().await;
    });

    // Node 3 misses entries that the leader purges, and then receives a snapshot.
    let (before, purged) = block_on(async {
        for id in [2, 1] {
            cluster.start(id, log(id)).await;
        }
        cluster.replicate("missed").await;
        let last = cluster.replicate("also missed").await.len() as u64 - 1;

        let leader = cluster.leader();
        leader.trigger().snapshot().await.unwrap();
        let built = wait(leader)
            .metrics(|m| m.snapshot.is_some(), "a snapshot")
            .await;
        let purged = built.unwrap().snapshot;
        leader.trigger().purge_log(last).await.unwrap();
        wait(leader).purged(purged, "the purge").await.unwrap();

        cluster.start(3, log(3)).await;
        let history = cluster.replicate("after the snapshot").await;
        cluster.stop().await;
        (history, purged)
    });

    block_on(async {
        let state = log(3).get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, purged);
        // Without a leader, only the stored committed log id can restore this machine.
        cluster.machines.remove(&2);
        cluster.start(2, log(2)).await;
        assert_eq!(cluster.machines[&2].history(), before);

        for id in [3, 1] {
            cluster.start(id, log(id)).await;
        }
        assert!(cluster.replicate("last").await.starts_with(&before));
        cluster.stop().await;
    });
}
