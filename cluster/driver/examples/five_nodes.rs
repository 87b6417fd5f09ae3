//! Five nodes in one process, like raft-rs's `five_mem_node`, but durable. A client adds 100
//! numbers to a replicated sum. Meanwhile the leader is halted, and then all nodes at once.
//!
//! `cargo run -p raft-rocks-driver --example five_nodes`

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_driver::{
    BatchMachine, Builder, Command, Consistency, DataLocation, HostOptions, MemberList, Node,
    NodeOptions, Origin, RequestError, SnapshotSource, Writes, store_options,
};

use network::LocalNetwork;

mod network;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const IDS: [u64; 5] = [1, 2, 3, 4, 5];
const FAMILY: &str = "application";
const KEY: &str = "sum";

/// The sum of the commands' bytes. With [`DataLocation::Store`], the driver writes it in one batch
/// with the applied index, so a restart applies no entry twice.
struct Sum {
    value: u64,
    storage: RaftMachineStorage,
}

fn decode(bytes: &[u8]) -> io::Result<u64> {
    Ok(u64::from_be_bytes(
        bytes.try_into().map_err(io::Error::other)?,
    ))
}

impl BatchMachine for Sum {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        let bytes = commands.iter().flat_map(|command| command.data);
        self.value += bytes.copied().map(u64::from).sum::<u64>();
        writes.put(FAMILY, KEY, self.value.to_be_bytes());
        Ok(vec![Vec::new(); commands.len()])
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let value = self.value.to_be_bytes();
        Ok(Box::new(move |out| out.write_all(&value)))
    }

    fn restore_from(&mut self, _index: u64, source: &mut dyn io::Read) -> io::Result<()> {
        let mut snapshot = [0; 8];
        source.read_exact(&mut snapshot)?;
        self.value = u64::from_be_bytes(snapshot);
        let batch = self.storage.batch().put(FAMILY, KEY, snapshot);
        batch.write().map_err(io::Error::other)
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }
}

/// Returns a node that is ready to start, with the sum in its directory.
fn prepare(
    dir: &Path,
    network: &LocalNetwork,
    id: u64,
) -> Result<Builder<RaftMachineStorage, Sum>, Failure> {
    let address = format!("node-{id}");
    let options = store_options(StoreOptions::default().with_column_families([FAMILY]));
    let storage = RaftMachineStorage::open_or_create(dir.join(&address), options)?;
    let stored = storage.store().database().get(FAMILY, KEY)?;
    let machine = Sum {
        value: stored.map_or(Ok(0), |bytes| decode(&bytes))?,
        storage: storage.clone(),
    };
    let host = network.host(HostOptions::new(address))?;
    Ok(host.builder(storage, machine, NodeOptions::default())?)
}

/// Repeats a request, also after an unknown outcome. That is safe for reads, and for commands in a
/// session.
async fn repeated<T>(request: impl AsyncFn() -> Result<T, RequestError>) -> Result<T, Failure> {
    loop {
        match request().await {
            Err(e) if e.is_retryable() || e == RequestError::OutcomeUnknown => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return Ok(result?),
        }
    }
}

/// Starts or restarts all nodes. They start concurrently, because empty ones wait for each other.
async fn start_all(
    dir: &Path,
    network: &LocalNetwork,
) -> Result<BTreeMap<u64, Node<Sum>>, Failure> {
    let members = MemberList::new(IDS.map(|id| (id, format!("node-{id}"))))?;
    let mut starts = Vec::new();
    for id in IDS {
        let origin = Origin::Members(id.into(), members.clone());
        starts.push((id, tokio::spawn(prepare(dir, network, id)?.start(origin))));
    }

    let mut nodes = BTreeMap::new();
    for (id, start) in starts {
        nodes.insert(id, start.await??);
    }
    Ok(nodes)
}

async fn demonstrate(dir: &Path) -> Result<(), Failure> {
    let network = LocalNetwork::default();
    let mut nodes = start_all(dir, &network).await?;
    let any = |nodes: &BTreeMap<u64, Node<Sum>>| nodes.values().next().cloned().ok_or("no node");
    let mut session = {
        let node = any(&nodes)?;
        repeated(async || node.open_session().await).await?
    };

    for number in 1..=100 {
        // Any node forwards the command to the leader.
        let node = any(&nodes)?;
        repeated(async || node.propose_in(session, [number]).await).await?;
        session.sequence += 1;

        let halted = match number {
            30 => Vec::from_iter(node.leader().leader.map(u64::from)),
            60 => IDS.to_vec(),
            _ => continue,
        };
        drop(node);
        println!("{number} commands applied; halting the nodes {halted:?}");
        for node in halted.iter().filter_map(|id| nodes.remove(id)) {
            node.halt().await;
        }
        if nodes.is_empty() {
            nodes = start_all(dir, &network).await?;
        }
    }

    for (id, node) in &nodes {
        let sum = repeated(async || node.query(Consistency::Linearizable, |sum| sum.value).await);
        match sum.await? {
            5050 => println!("node {id} has the sum 5050"),
            other => return Err(format!("node {id} has the sum {other}").into()),
        }
    }

    for node in nodes.values() {
        node.shutdown().await;
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    demonstrate(tempfile::tempdir()?.path()).await
}

#[test]
fn each_command_is_applied_once_over_restarts() -> Result<(), Failure> {
    main()
}
