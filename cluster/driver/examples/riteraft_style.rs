//! A replicated map in the style of riteraft: a state machine with three methods, a node that
//! starts a cluster, nodes that join by the address of any member, commands through any node, and a
//! node that leaves. The stores are durable, and the network is within the process.
//!
//! `cargo run -p raft-rocks-driver --example riteraft_style`

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_driver::{
    Builder, Consistency, HostOptions, JoinOptions, Node, NodeId, NodeOptions, Origin,
    store_options,
};

use network::LocalNetwork;

mod network;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Applies `key=value`, and returns the old value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Map(BTreeMap<String, String>);

impl StateMachine for Map {
    type Output = String;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<String> {
        let command = String::from_utf8_lossy(command);
        let Some((key, value)) = command.split_once('=') else {
            return Ok("a command is key=value".to_owned());
        };
        let before = self.0.insert(key.to_owned(), value.to_owned());
        Ok(before.unwrap_or_default())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        for (key, value) in &self.0 {
            writeln!(out, "{key}={value}")?;
        }
        Ok(())
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        self.0.clear();
        for line in io::read_to_string(snapshot)?.lines() {
            let (key, value) = line.split_once('=').ok_or("a line is not key=value")?;
            self.0.insert(key.to_owned(), value.to_owned());
        }
        Ok(())
    }
}

fn main() -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let dirs = tempfile::tempdir()?;
    runtime.block_on(demo(dirs.path()))
}

/// Returns a node that can start or join a cluster.
fn node(
    dirs: &Path,
    network: &LocalNetwork,
    address: &str,
) -> Result<Builder<RaftMachineStorage, Map>, Failure> {
    let store = RaftMachineStorage::open_or_create(
        dirs.join(address),
        store_options(StoreOptions::default()),
    )?;
    let host = network.host(HostOptions::new(address))?;
    Ok(host.builder(store, Map::default(), NodeOptions::default())?)
}

/// Sends a command through any node, and retries it as long as it has no effect.
async fn send(node: &Node<Map>, command: &str) -> Result<String, Failure> {
    loop {
        match node.propose(command).await {
            Ok(applied) => return Ok(String::from_utf8(applied.output.unwrap_or_default())?),
            Err(e) if e.is_retryable() => leader_known(node).await?,
            Err(e) => return Err(e.into()),
        }
    }
}

async fn leader_known(node: &Node<Map>) -> Result<(), Failure> {
    let mut leader = node.watch_leader();
    leader.wait_for(|known| known.leader.is_some()).await?;
    Ok(())
}

async fn demo(dirs: &Path) -> Result<(), Failure> {
    let network = LocalNetwork::default();
    let first = node(dirs, &network, "first")?
        .start(Origin::Bootstrap(NodeId(1)))
        .await?;
    leader_known(&first).await?;
    send(&first, "colour=blue").await?;
    println!("node {} leads", first.id());

    let mut others = Vec::new();
    for address in ["second", "third"] {
        let seeds = vec!["first".to_owned()];
        let joined =
            node(dirs, &network, address)?.start(Origin::Join(seeds, JoinOptions::default()));
        let joined = joined.await?;
        leader_known(&joined).await?;
        println!("{address} joined as node {}", joined.id());
        others.push(joined);
    }

    for other in &others {
        let was = send(other, &format!("colour=green {}", other.id())).await?;
        println!("node {} changed the colour, which was {was:?}", other.id());
        let is = other.query(Consistency::Linearizable, |map| {
            map.0.get("colour").cloned()
        });
        println!("node {} reads {:?}", other.id(), is.await?);
    }

    if let Some(leaver) = others.pop() {
        leaver.leave().await?;
        leaver.shutdown().await;
        println!("node {} left", leaver.id());
    }
    let was = send(&first, "colour=red").await?;
    println!("the colour was {was:?}");
    for node in others.iter().chain([&first]) {
        node.shutdown().await;
    }

    if was != "green 3" {
        return Err(format!("the colour was {was:?}").into());
    }
    Ok(())
}

#[cfg(test)]
#[test]
fn a_map_is_replicated_by_nodes_that_come_and_go() -> Result<(), Failure> {
    main()
}
