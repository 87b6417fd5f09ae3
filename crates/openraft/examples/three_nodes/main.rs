//! Three openraft nodes in one process, each with a durable log. The state machines are in memory,
//! and a restart rebuilds them from the logs.
//!
//! `cargo run -p raft-rocks-openraft --example three_nodes [NEW_DIRECTORY]`; the default is a
//! temporary directory.

mod machine;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use machine::{Machine, Put, TypeConfig};
use network::Network;
use openraft::{Config, Raft, SnapshotPolicy};
use raft_rocks_openraft::LogStorage;
use raft_rocks_openraft::raft_rocks::StoreOptions;

const NODES: [u64; 3] = [1, 2, 3];
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

type Failure = Box<dyn Error + Send + Sync>;
type Pairs = BTreeMap<String, String>;

/// Whether a node is new. The operator decides this, because a node whose directory is missing may
/// still have voted.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    First,
    Later,
}

fn main() -> Result<(), Failure> {
    let scratch = tempfile::tempdir()?;
    let dir = std::env::args_os()
        .nth(1)
        .map_or(scratch.path().to_owned(), Into::into);
    let pairs = replicate(&dir, Start::First, "color", "green")?;
    println!("first start:  {pairs:?}");
    let pairs = replicate(&dir, Start::Later, "shape", "round")?;
    println!("second start: {pairs:?}");
    Ok(())
}

/// Starts the nodes, sets a value, and stops them. Returns the pairs of each node.
fn replicate(dir: &Path, start: Start, key: &str, value: &str) -> Result<Vec<Pairs>, Failure> {
    let put = Put {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    // openraft's tasks hold the stores open. They end with the runtime.
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(run(dir, start, put))
}

async fn run(dir: &Path, start: Start, put: Put) -> Result<Vec<Pairs>, Failure> {
    let config = Config {
        // A snapshot in memory would be lost, and the purged entries with it.
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);

    let network = Network::default();
    let mut nodes = BTreeMap::new();
    let mut machines = Vec::new();
    for id in NODES {
        let dir = dir.join(id.to_string());
        let log = match start {
            Start::First => LogStorage::create(dir, StoreOptions::default())?,
            Start::Later => LogStorage::open(dir, StoreOptions::default())?,
        };
        let machine = Machine::default();
        let config = Arc::clone(&config);
        let node = Raft::new(id, config, network.clone(), log, machine.clone()).await?;
        network.add(id, node.clone());
        nodes.insert(id, node);
        machines.push(machine);
    }

    if let Some(first) = nodes.values().next()
        && start == Start::First
    {
        first.initialize(BTreeSet::from(NODES)).await?;
    }

    let index = write(&nodes, put).await?;
    for node in nodes.values() {
        let wait = node.wait(TIMEOUT);
        wait.applied_index_at_least(Some(index), "the value")
            .await?;
    }

    for node in nodes.values() {
        node.shutdown().await?;
    }
    Ok(machines.iter().map(Machine::pairs).collect())
}

/// Writes through the leader, and returns the index of the entry.
async fn write(nodes: &BTreeMap<u64, Raft<TypeConfig>>, put: Put) -> Result<u64, Failure> {
    let mut target = None;
    loop {
        let Some(node) = target
            .and_then(|id| nodes.get(&id))
            .or(nodes.values().next())
        else {
            return Err("there are no nodes".into());
        };
        let wait = node.wait(TIMEOUT);
        wait.metrics(|metrics| metrics.current_leader.is_some(), "a leader")
            .await?;
        match node.client_write(put.clone()).await {
            Ok(response) => return Ok(response.log_id.index),
            Err(error) => match error.forward_to_leader() {
                Some(forward) => target = forward.leader_id,
                None => return Err(error.into()),
            },
        }
    }
}

#[cfg(test)]
#[test]
fn nodes_keep_their_logs_across_a_restart() -> Result<(), Failure> {
    let dir = tempfile::tempdir()?;
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let first = Pairs::from([pair("color", "green")]);
    assert_eq!(
        replicate(dir.path(), Start::First, "color", "green")?,
        vec![first; 3]
    );
    let both = Pairs::from([pair("color", "green"), pair("shape", "round")]);
    assert_eq!(
        replicate(dir.path(), Start::Later, "shape", "round")?,
        vec![both; 3]
    );

    let lost = dir.path().join("1");
    std::fs::remove_dir_all(&lost)?;
    assert!(replicate(dir.path(), Start::Later, "size", "small").is_err());
    assert!(!lost.exists());
    Ok(())
}
