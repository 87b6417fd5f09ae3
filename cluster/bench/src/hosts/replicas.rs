//! The replicas of a host: one store and one port, with the default options except the tick.

use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result};
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_driver::{
    Host, HostOptions, MemberList, Node, NodeOptions, Origin, StartError, store_options,
};
use raft_rocks_driver_grpc::Listening;

/// Arguments of `host`.
#[derive(clap::Args)]
pub struct HostArgs {
    /// Position of this host in the addresses, from 1; also its id in each group
    #[arg(long)]
    pub id: u64,
    #[arg(long, value_delimiter = ',')]
    pub addresses: Vec<String>,
    #[arg(long)]
    pub groups: u64,
    #[arg(long)]
    pub tick_ms: u64,
    #[arg(long)]
    pub dir: std::path::PathBuf,
}

/// Counts the bytes of its commands.
#[derive(Default)]
pub struct Sum(u64);

impl StateMachine for Sum {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        self.0 += command.len() as u64;
        Ok(Vec::new())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(write!(out, "{}", self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        self.0 = io::read_to_string(snapshot)?.parse()?;
        Ok(())
    }
}

pub struct Replicas {
    store: RaftStore,
    host: Host,
    _server: Listening,
}

impl Replicas {
    pub async fn open(args: &HostArgs) -> Result<Replicas> {
        let store = RaftStore::open_or_create(&args.dir, store_options(StoreOptions::default()))?;
        let own = (1..).zip(&args.addresses).find(|(id, _)| *id == args.id);
        let (_, address) = own.context("the host has no address")?;
        let mut options = HostOptions::new(address);
        options.tick = Duration::from_millis(args.tick_ms);
        let (host, _server) = raft_rocks_driver_grpc::listen(options, None).await?;
        Ok(Replicas {
            store,
            host,
            _server,
        })
    }

    /// Starts this host's replica of a new group.
    pub fn start(
        &self,
        args: &HostArgs,
        group: u64,
    ) -> Result<impl Future<Output = Result<Node<Sum>, StartError>> + use<>> {
        let members = MemberList::new((1..).zip(&args.addresses))?;
        let storage = self.store.group(group)?;
        let options = NodeOptions::default();
        let builder = self.host.builder(storage, Sum::default(), options)?;
        Ok(builder.start(Origin::Members(args.id.into(), members)))
    }
}

pub fn leader_of(node: &Node<Sum>) -> Option<u64> {
    node.leader().leader.map(u64::from)
}
