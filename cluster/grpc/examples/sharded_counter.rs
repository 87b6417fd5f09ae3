//! A host of replicated counters. Each counter is a shard with its own group; all groups of a host
//! share one store and one port. With the driver's feature `recovery`, it repairs or replaces a
//! corrupt store.
//!
//! `cargo run --example sharded_counter -- one --clients 127.0.0.1:7001 --peers 127.0.0.1:8001`
//!
//! With `--tls CA CERT KEY` the hosts authenticate each other; `raft-rocks-server certs` creates
//! these files. At SIGTERM, a host hands over its leaderships and exits.
//!
//! Clients send lines, for instance with `nc`. The response is a number, `retry: ...` if the
//! request had no effect, or `error: ...`. To move a replica, `join` one host, await `voters`,
//! `leave` another.
//!
//! | request | response |
//! |---|---|
//! | `create SHARD` | the id of the first replica of a new shard |
//! | `join SHARD PEER...` | the id of a new replica of the shard that runs at these addresses |
//! | `leave SHARD` | 0, once this host has no replica of the shard |
//! | `voters SHARD` | the number of replicas, once all of them have caught up |
//! | `add SHARD AMOUNT`, `get SHARD` | the value of the counter |

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use clap::Parser;
use parking_lot::Mutex;
use raft_rocks::StoreOptions;
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_driver::recovery::{RecoveryOptions, Store, supervise_until};
use raft_rocks_driver::{
    Consistency, ErrorKind, GroupId, HostOptions, JoinOptions, Node, NodeId, NodeOptions, Origin,
    RequestError,
};
use raft_rocks_driver_grpc::{Party, Tls};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Error>;

/// Runs a host of replicated counters.
#[derive(Parser)]
pub struct Flags {
    /// Directory for the store
    dir: PathBuf,
    /// Address to listen on for clients
    #[arg(long)]
    clients: String,
    /// Address to listen on for other hosts
    #[arg(long)]
    peers: String,
    /// Address at which other hosts reach this one [default: that of --peers]
    #[arg(long)]
    advertise: Option<String>,
    /// PEM files of the authority, of this host's certificate and of its key
    #[arg(long, num_args = 3, value_names = ["CA", "CERT", "KEY"], action = clap::ArgAction::Set)]
    tls: Vec<PathBuf>,
}

#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Output = [u8; 8];

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<[u8; 8]> {
        self.0 = self.0.wrapping_add(decode(command).unwrap_or(0));
        Ok(self.0.to_be_bytes())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(write!(out, "{}", self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        self.0 = io::read_to_string(snapshot)?.parse()?;
        Ok(())
    }
}

fn decode(bytes: &[u8]) -> io::Result<u64> {
    let bytes = bytes.try_into().map_err(io::Error::other)?;
    Ok(u64::from_be_bytes(bytes))
}

/// The replicas of this host.
struct Shards {
    store: Store,
    /// The id of this host in the shards that it creates.
    initial_member: NodeId,
    options: NodeOptions,
    nodes: Mutex<BTreeMap<GroupId, Node<Counter>>>,
}

impl Shards {
    fn node(&self, shard: GroupId) -> Result<Node<Counter>> {
        let node = self.nodes.lock().get(&shard).cloned();
        Ok(node.ok_or(RequestError::NotLeader { leader: None })?)
    }

    async fn start(&self, shard: GroupId, origin: Origin) -> Result<u64> {
        if self.node(shard).is_err() {
            let counter = Counter::default();
            let options = self.options.clone();
            let is_stored = matches!(origin, Origin::Existing);
            let node = match self.store.start(shard, counter, options, origin).await {
                // A crash has interrupted the destruction, or the shard has removed a lost replica.
                Err(e)
                    if is_stored
                        && matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Removed) =>
                {
                    return self.leave(shard).await;
                }
                node => node?,
            };
            self.nodes.lock().insert(shard, node);
        }
        Ok(self.node(shard)?.id().0)
    }

    async fn leave(&self, shard: GroupId) -> Result<u64> {
        if let Ok(node) = self.node(shard) {
            node.leave().await?;
        }
        self.nodes.lock().remove(&shard);
        self.store.destroy(shard, |_| Ok(())).await?;
        Ok(0)
    }

    async fn shut_down(&self) {
        let nodes = self.nodes.lock().clone().into_values();
        let shutdowns = nodes.map(|node| async move { node.shutdown().await });
        shutdowns.collect::<JoinSet<()>>().join_all().await;
    }

    async fn execute(&self, request: &str) -> Result<u64> {
        let words: Vec<_> = request.split_whitespace().collect();
        let [verb, shard, arguments @ ..] = words.as_slice() else {
            return Err("expected a verb and a shard".into());
        };
        let shard = shard.parse()?;
        let node = self.node(shard);

        match (*verb, arguments) {
            ("create", []) => {
                self.start(shard, Origin::Bootstrap(self.initial_member))
                    .await
            }
            ("join", peers) => {
                let peers = peers.iter().map(ToString::to_string).collect();
                let origin = Origin::Join(peers, JoinOptions::default());
                self.start(shard, origin).await
            }
            ("leave", []) => self.leave(shard).await,
            ("voters", []) => {
                self.node(shard)?.read(Consistency::Linearizable).await?;
                let conf = node?.status().await?.raft.conf_state;
                if !conf.learners.is_empty() || !conf.voters_outgoing.is_empty() {
                    return Err(RequestError::ChangeInProgress.into());
                }
                Ok(conf.voters.len() as u64)
            }
            ("add", [amount]) => {
                let applied = node?.propose(amount.parse::<u64>()?.to_be_bytes()).await?;
                Ok(decode(&applied.output.unwrap_or_default())?)
            }
            ("get", []) => Ok(node?
                .query(Consistency::Linearizable, |counter| counter.0)
                .await?),
            _ => Err("unknown request".into()),
        }
    }

    async fn serve_client(self: Arc<Self>, stream: TcpStream) -> io::Result<()> {
        let (input, mut output) = stream.into_split();
        let mut lines = BufReader::new(input).lines();
        while let Some(request) = lines.next_line().await? {
            let response = match self.execute(&request).await {
                Ok(number) => format!("{number}\n"),
                Err(e) if e.downcast_ref().is_some_and(RequestError::is_retryable) => {
                    format!("retry: {e}\n")
                }
                Err(e) => format!("error: {e}\n"),
            };
            output.write_all(response.as_bytes()).await?;
        }
        Ok(())
    }
}

/// Starts the stored replicas and serves clients. Recovery drops this future, and with it the
/// tasks, to repair the store.
async fn serve(shards: Arc<Shards>, clients: &TcpListener) -> Result<()> {
    let mut starts = JoinSet::new();
    let mut connections = JoinSet::new();
    for shard in shards.store.groups().await? {
        let shards = Arc::clone(&shards);
        starts.spawn(async move { shards.start(shard, Origin::Existing).await });
    }
    for started in starts.join_all().await {
        started?;
    }

    loop {
        let (stream, _) = clients.accept().await?;
        connections.spawn(Arc::clone(&shards).serve_client(stream));
        while connections.try_join_next().is_some() {}
    }
}

/// Runs the host until it fails or is terminated.
pub async fn run(flags: Flags, store: StoreOptions, options: NodeOptions) -> Result<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));

    let clients = TcpListener::bind(&flags.clients).await?;
    let peers = TcpListener::bind(&flags.peers).await?;
    let address = flags.advertise.unwrap_or(flags.peers);

    let tls = match flags.tls.as_slice() {
        [authority, certificate, key] => Some(Tls::read(authority, certificate, key)?),
        _ => None,
    };
    let initial_member = match tls.as_ref().map(Tls::party) {
        Some(Party::Node(number)) => number.first_id(),
        _ => NodeId(1),
    };
    let (host, _server) = raft_rocks_driver_grpc::listen_on(peers, HostOptions::new(address), tls)?;

    let mut recovery = RecoveryOptions::default();
    recovery.store = store;
    let current = Mutex::new(Weak::new());
    let service = |store| {
        let shards = Arc::new(Shards {
            store,
            initial_member,
            options: options.clone(),
            nodes: Mutex::default(),
        });
        *current.lock() = Arc::downgrade(&shards);
        serve(shards, &clients)
    };

    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async {
        terminate.recv().await;
        let shards = current.lock().upgrade();
        if let Some(shards) = shards {
            shards.shut_down().await;
        }
        Ok(())
    };
    supervise_until(&host, flags.dir, recovery, service, stop).await
}

#[tokio::main]
async fn main() -> Result<()> {
    run(Flags::parse(), Default::default(), NodeOptions::default()).await
}
