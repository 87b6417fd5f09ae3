//! Three nodes on a nearly full disk. Node 1 is the only leader, so a slow machine causes no
//! election.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_rocks::{BulkWrite, ErrorKind};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::{DEADLINE, small_files};

/// Less than the margin of entries, even with small memtables.
const FREE_BYTES: u64 = 2 << 20;

/// Defines the test for one version.
macro_rules! tests {
    ($machine:ty, $raft:ty) => {
        async fn start(id: u64, network: &Network, log: &Log) -> $raft {
            let config = Config {
                enable_elect: false,
                heartbeat_interval: 500,
                election_timeout_min: 30_000,
                election_timeout_max: 60_000,
                ..Config::default()
            };
            let config = Arc::new(config.validate().unwrap());
            let node = Raft::new(
                id,
                config,
                network.clone(),
                log.clone(),
                <$machine>::default(),
            );
            let node = node.await.unwrap();
            network.add(id, node.clone());
            node
        }

        /// Regression: the blank entry of the new leader counted as a command, and stopped it.
        #[tokio::test]
        async fn full_disk_refuses_only_commands() {
            let disk = match Disk::tmpfs(256 << 20) {
                Ok(disk) => disk,
                Err(error) => return skip("a full disk needs root", error),
            };
            let dir = |id: u64| disk.mount_point().join(id.to_string());
            let logs = [1, 2, 3].map(|id| Log::create(dir(id), small_files()).unwrap());
            let network = Network::default();
            let mut nodes = Vec::new();
            for (id, log) in (1..).zip(&logs) {
                nodes.push(start(id, &network, log).await);
            }
            disk.resize_to_leave(FREE_BYTES).unwrap();

            // An election and the removal of a member succeed.
            let members = BTreeMap::from([1, 2, 3].map(|id| (id, BasicNode::default())));
            nodes[0].initialize(members).await.unwrap();
            for node in &nodes {
                let wait = node.wait(Some(DEADLINE));
                wait.applied_index_at_least(Some(1), "the blank entry")
                    .await
                    .unwrap();
            }
            let remaining = BTreeSet::from([1, 2]);
            nodes[0].change_membership(remaining, false).await.unwrap();

            // So does a purge.
            let removed = nodes.pop().unwrap();
            let wait = removed.wait(Some(DEADLINE));
            let metrics = wait
                .applied_index_at_least(Some(1), "an entry")
                .await
                .unwrap();
            removed.shutdown().await.unwrap();
            logs[2]
                .clone()
                .purge(metrics.last_applied.unwrap())
                .await
                .unwrap();

            // The check foresees the refusal of a command, which stops the node, but not its store.
            let store = logs[0].store();
            let foreseen = store.check_space(BulkWrite::Proposal, 100).unwrap_err();
            assert_eq!(foreseen.kind(), ErrorKind::StorageFull);
            nodes[0]
                .client_write(command())
                .await
                .unwrap_err()
                .into_fatal()
                .unwrap();
            assert!(store.health().storage_full.is_some());
            assert!(store.health().failure.is_none());

            // With space, a new node continues on the same storage.
            disk.resize_to_leave(64 << 20).unwrap();
            store.check_space(BulkWrite::Proposal, 100).unwrap();
            nodes[0] = start(1, &network, &logs[0]).await;
            let written = async {
                // 0.10 refuses writes until a quorum has responded.
                while let Err(error) = nodes[0].client_write(command()).await {
                    assert_eq!(error.into_fatal(), None);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::time::timeout(DEADLINE, written).await.unwrap();

            for node in nodes {
                node.shutdown().await.unwrap();
            }
        }
    };
}

mod v0_9 {
    use openraft::storage::RaftLogStorage;
    use openraft::{BasicNode, Config, Raft};

    use super::*;
    use crate::machine_0_9::{Machine, Put, TypeConfig};
    use crate::network_0_9::Network;

    type Log = raft_rocks_openraft::LogStorage<TypeConfig>;

    fn command() -> Put {
        Put {
            key: String::new(),
            value: String::new(),
        }
    }

    tests!(Machine, Raft<TypeConfig>);
}

mod v0_10 {
    use openraft_0_10::storage::RaftLogStorage;
    use openraft_0_10::{BasicNode, Config, Raft};

    use super::*;
    use crate::machine_0_10::Machine;
    use crate::network_0_10::{Network, Node};
    use crate::types::Types;

    type Log = raft_rocks_openraft::v0_10::LogStorage<Types>;

    fn command() -> String {
        String::new()
    }

    tests!(Machine<Types>, Node);
}
