//! Three nodes of openraft 0.9. Node 1 is the only leader, so a slow machine causes no election.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use openraft::{Config, Raft, SnapshotPolicy};
use raft_rocks::{ErrorKind, Provenance, RaftStore};
use raft_rocks_testkit::{DEADLINE, scratch, small_files};

use crate::block_on;
use crate::machine::{Machine, Put};
use crate::network::Network;
use crate::site::unlocked;
use crate::versions::v0_9::Log;

fn open(dir: &Path, id: u64) -> RaftStore {
    unlocked(|| RaftStore::open_or_create(dir.join(id.to_string()), small_files()))
}

/// Runs node 1 and its `followers` until all have applied a write of each key. Returns the number
/// of keys in each machine.
async fn write(dir: &Path, followers: &[u64], keys: impl Iterator<Item = u64>) -> Vec<usize> {
    let config = Config {
        enable_elect: false,
        heartbeat_interval: 500,
        election_timeout_min: 30_000,
        election_timeout_max: 60_000,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let config = Arc::new(config.validate().unwrap());

    let network = Network::default();
    let mut nodes = Vec::new();
    for &id in followers.iter().chain(&[1]) {
        let log = Log::new(open(dir, id).group(0).unwrap()).unwrap();
        let machine = Machine::default();
        let node = Raft::new(id, config.clone(), network.clone(), log, machine.clone());
        let node = node.await.unwrap();
        network.add(id, node.clone());
        nodes.push((node, machine));
    }

    let (leader, _) = nodes.last().unwrap();
    if !leader.is_initialized().await.unwrap() {
        leader.initialize(BTreeSet::from([1, 2, 3])).await.unwrap();
    }
    let wait = leader.wait(Some(DEADLINE));
    wait.current_leader(1, "the leader").await.unwrap();

    let mut last = None;
    for key in keys {
        let (key, value) = (key.to_string(), String::new());
        let written = leader.client_write(Put { key, value }).await.unwrap();
        last = Some(written.log_id.index);
    }

    for (node, _) in &nodes {
        let wait = node.wait(Some(DEADLINE));
        wait.applied_index_at_least(last, "the keys").await.unwrap();
    }
    for (node, _) in &nodes {
        node.shutdown().await.unwrap();
    }
    Vec::from_iter(nodes.iter().map(|(_, machine)| machine.pairs().len()))
}

/// Regression: the restored node formed a majority with node 2, and both lacked the writes.
#[test]
fn acknowledged_writes_survive_the_restore_of_a_member() {
    let dir = scratch().unwrap();
    let dir = dir.path();
    let [store, backup] = ["3", "backup"].map(|name| dir.join(name));
    assert_eq!(block_on(write(dir, &[2, 3], 0..1)), [1; 3]);
    open(dir, 3).backup(&backup).unwrap();
    assert_eq!(block_on(write(dir, &[3], 1..51)), [51; 2]);

    std::fs::remove_dir_all(&store).unwrap();
    RaftStore::restore(backup, &store).unwrap();
    let error = Log::new(open(dir, 3).group(0).unwrap()).unwrap_err();

    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    let provenance = error.store_error().unwrap().provenance();
    assert_eq!(provenance, Some(Provenance::Restored), "{error}");
    assert_eq!(block_on(write(dir, &[2], 51..52)), [52; 2]);
}
