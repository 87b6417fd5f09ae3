//! A node with everything that serves it.

mod checks;
mod raft_thread;
mod server_task;

use std::future::{Future, pending};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use raft_rocks::RaftStore;
use raft_rocks_grpc::{Consistency, ErrorKind, Node, Options};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::checks::{
    advertised, bind, check_backend, check_client_exposure, check_directory, check_peer_addresses,
    check_peer_exposure, create_private, is_loopback, resolve_id, warn_if_exposed,
};
use self::raft_thread::RaftThread;
use self::server_task::ServerTask;
use crate::kv::{ClusterClock, Machine, NextPurge};
use crate::service::address::PublishedAddresses;
use crate::service::clock_comparison::ClockComparison;
use crate::service::expiry;
use crate::service::frontend::Frontend;
use crate::settings::config::{Backend, Config, Settings};
use crate::start::{self, warn_if_outgrown};
use crate::status::NodeStatus;
use crate::telemetry::{disk_usage, metrics};
use crate::{http, resp, scrub};

/// How long a stop waits for the store to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A running node.
pub struct Instance {
    node: Node<Machine>,
    addresses: Addresses,
    served: Arc<http::ServedNode>,
    clients: ServerTask<()>,
    http: Option<ServerTask<()>>,
    /// Tasks that run until they are aborted.
    background: JoinSet<()>,
    _raft_thread: RaftThread,
}

impl Instance {
    /// Starts the node of the data directory, or a new one, and waits until it is a member.
    ///
    /// # Errors
    /// Returns why the node cannot start, and a remedy.
    pub async fn start(settings: Settings) -> anyhow::Result<Self> {
        Instance::start_until(&Arc::new(settings), pending()).await
    }

    /// Starts the node. Stops waiting for other nodes or an operator when `cancelled` completes.
    pub(crate) async fn start_until(
        settings: &Arc<Settings>,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        check_directory(&settings.config)?;
        let id = resolve_id(settings)?;
        create_private(&settings.config.dir)?;

        let listeners = Listeners::bind(&settings.config).await?;
        let addresses = listeners.addresses()?;
        check_client_exposure(settings, addresses.clients, addresses.http)?;
        let endpoint = Endpoint::new(settings, id, &addresses, listeners.peers)?;

        // Opening a store can take long, so the HTTP server starts first and answers probes.
        let slot = http::NodeSlot::default();
        let http = listeners.http.map(|listener| {
            let server = http::Server::new(slot.clone(), Arc::clone(settings));
            ServerTask::spawn(|shutdown| server.serve(listener, shutdown))
        });

        match Member::start(settings, endpoint, &slot, cancelled).await {
            Ok(member) => {
                let settings = Arc::clone(settings);
                let instance =
                    Instance::serve(settings, member, listeners.clients, http, addresses, &slot);
                Ok(instance)
            }
            Err(e) => {
                if let Some(http) = http {
                    // The cause of the failed start matters more.
                    let _ = http.stop().await;
                }
                Err(e)
            }
        }
    }

    /// Starts to serve the clients of a member, and spawns its background tasks.
    fn serve(
        settings: Arc<Settings>,
        member: Member,
        listener: TcpListener,
        http: Option<ServerTask<()>>,
        addresses: Addresses,
        slot: &http::NodeSlot,
    ) -> Self {
        if settings.tokens.is_none() {
            warn_if_exposed("--listen", addresses.clients);
            if let Some(address) = addresses.http {
                warn_if_exposed("--http-listen", address);
            }
        }

        let node = member.node;
        let dir = settings.config.dir.clone();
        let wal_dir = settings.config.wal_dir.clone();
        let outgrown = warn_if_outgrown(node.clone(), settings.config.clone());
        let scheme = settings.http_scheme();
        let frontend = Arc::new(Frontend::new(node.clone(), settings, member.clocks.clock()));

        let server = resp::Server::new(Arc::clone(&frontend));
        let served = http::ServedNode::new(frontend, server.context(), member.store);
        let served = Arc::new(served);
        slot.set_started(Arc::clone(&served));
        let clients = ServerTask::spawn(|shutdown| server.serve(listener, shutdown));

        tracing::info!(
            id = node.status().number,
            "serving clients at {}, nodes at {}",
            addresses.clients,
            addresses.peers
        );
        if let Some(address) = addresses.http {
            tracing::info!("status page at {scheme}://{address}/");
        }

        let purge =
            expiry::purge_periodically(node.clone(), member.next_purge, member.clocks.clock());
        let mut background = JoinSet::new();
        background.spawn(disk_usage::measure(dir.clone(), wal_dir));
        background.spawn(purge);
        background.spawn(outgrown);
        background.spawn(member.clocks.repeat());
        background.spawn(Arc::clone(&served).sample());
        background.spawn(scrub::publish(node.clone(), dir));

        Instance {
            node,
            addresses,
            served,
            clients,
            http,
            background,
            _raft_thread: member.raft_thread,
        }
    }

    /// Returns the node.
    pub fn node(&self) -> &Node<Machine> {
        &self.node
    }

    /// Returns the address that the node listens on for Redis clients.
    pub fn client_address(&self) -> SocketAddr {
        self.addresses.clients
    }

    /// Returns the address that the node listens on for other nodes.
    pub fn peer_address(&self) -> SocketAddr {
        self.addresses.peers
    }

    /// Returns the address that the node listens on for HTTP, unless it is off.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.addresses.http
    }

    /// Shuts down gracefully: completes requests in progress and transfers leadership.
    ///
    /// # Errors
    /// The node has failed, or cannot close its store.
    pub async fn shutdown(mut self) -> anyhow::Result<()> {
        // Signal the HTTP server first, so that both servers complete their requests at the same
        // time.
        if let Some(http) = &self.http {
            http.signal();
        }
        self.clients.stop().await?;
        if let Some(http) = self.http {
            http.stop().await?;
        }

        self.background.shutdown().await;
        self.served.close().await;
        match self.node.with_timeout(CLOSE_TIMEOUT).shutdown().await {
            Err(e) if matches!(e.kind(), ErrorKind::Removed | ErrorKind::Replaced) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Stops like a crash would, without completing requests.
    pub async fn halt(mut self) {
        self.background.shutdown().await;
        self.clients.abort().await;
        if let Some(http) = self.http {
            http.abort().await;
        }

        self.served.close().await;
        // The runtime logs any failure.
        let _ = self.node.with_timeout(CLOSE_TIMEOUT).stop().await;
    }
}

struct Listeners {
    clients: TcpListener,
    peers: TcpListener,
    http: Option<TcpListener>,
}

/// The addresses on which a node listens.
#[derive(Clone, Copy)]
struct Addresses {
    clients: SocketAddr,
    peers: SocketAddr,
    http: Option<SocketAddr>,
}

impl Listeners {
    async fn bind(config: &Config) -> anyhow::Result<Self> {
        Ok(Listeners {
            peers: bind(&config.peer_listen, "--peer-listen").await?,
            clients: bind(&config.listen, "--listen").await?,
            http: match config.http_listen() {
                Some(address) => Some(bind(address, "--http-listen").await?),
                None => None,
            },
        })
    }

    fn addresses(&self) -> io::Result<Addresses> {
        Ok(Addresses {
            clients: self.clients.local_addr()?,
            peers: self.peers.local_addr()?,
            http: self
                .http
                .as_ref()
                .map(TcpListener::local_addr)
                .transpose()?,
        })
    }
}

/// The node as the other nodes reach it.
struct Endpoint {
    options: Options,
    /// Whether only this machine can reach the port. A proxy may forward to loopback.
    is_local: bool,
}

impl Endpoint {
    fn new(
        settings: &Settings,
        id: Option<u64>,
        addresses: &Addresses,
        listener: TcpListener,
    ) -> anyhow::Result<Self> {
        let config = &settings.config;
        let bound = addresses.peers;
        check_peer_exposure(settings, bound)?;

        let address = advertised(config.advertise.as_deref(), bound, "--advertise")?;
        check_peer_addresses(settings, &address)?;
        let is_local = bound.ip().is_loopback() && is_loopback(&address);

        // The runtime knows that no cluster can have a port which the system has just chosen.
        let is_port_new = config.advertise.is_none() && config.peer_listen.ends_with(":0");
        let address = if is_port_new {
            SocketAddr::new(bound.ip(), 0).to_string()
        } else {
            address
        };

        let options = start::node_options(settings, address, id)
            .listen_on(bound.to_string())
            .listener(listener.into_std()?)
            .metadata(published(config, addresses)?.to_metadata());
        Ok(Endpoint { options, is_local })
    }
}

fn published(config: &Config, addresses: &Addresses) -> anyhow::Result<PublishedAddresses> {
    let client = config.client_advertise.as_deref();
    let client = advertised(client, addresses.clients, "--client-advertise")?;
    let http = config.http_advertise.as_deref();
    let http = addresses
        .http
        .map(|address| advertised(http, address, "--http-advertise"));
    Ok(PublishedAddresses {
        client,
        http: http.transpose()?,
        backend: config.backend.name().to_owned(),
    })
}

/// A member of a cluster that does not serve clients yet.
struct Member {
    node: Node<Machine>,
    store: RaftStore,
    next_purge: NextPurge,
    clocks: ClockComparison,
    raft_thread: RaftThread,
}

impl Member {
    /// Starts a node, and waits until it is a member. After an error, its store is closed.
    async fn start(
        settings: &Arc<Settings>,
        endpoint: Endpoint,
        slot: &http::NodeSlot,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        // Install the recorder of metrics now, because the store looks for one only when it opens.
        metrics::process();

        let machine = match settings.config.backend {
            Backend::Rocksdb => Machine::in_store(),
            Backend::Memory => Machine::in_memory(),
        };
        let next_purge = machine.next_purge();

        let clock = Arc::new(ClusterClock::default());
        clock.set_error_ms(settings.clock_error_ms);
        let leader_clock = Arc::clone(&clock);
        let options = endpoint
            .options
            .preprocessor(move |command| leader_clock.stamp(command));

        let raft_thread = RaftThread::start()?;
        let opening = Node::start(settings.config.dir.join("store"), machine, options);
        let node = raft_thread.handle().spawn(opening).await??;

        let joining = async {
            start::become_member(&node, &settings.config, endpoint.is_local, slot).await?;
            let clocks = compare_clocks(&node, clock, settings).await;
            Ok((node.store()?, clocks))
        };
        let joined = tokio::select! {
            joined = joining => joined,
            () = cancelled => Err(anyhow!("shut down before the node had a cluster")),
        };

        match joined {
            Ok((store, clocks)) => Ok(Member {
                node,
                store,
                next_purge,
                clocks,
                raft_thread,
            }),
            Err(e) => {
                // The cause of an earlier stop matters more than its consequence.
                let Err(cause) = node.with_timeout(CLOSE_TIMEOUT).stop().await else {
                    return Err(e);
                };

                let stopped = Stopped::new(&node, cause);
                check_backend(&settings.config, &stopped.status)?;
                Err(stopped.into())
            }
        }
    }
}

/// The end of a node that has stopped by itself.
#[derive(Debug, thiserror::Error)]
#[error("the node has stopped: {cause}")]
pub(crate) struct Stopped {
    pub cause: raft_rocks_grpc::Error,
    pub status: NodeStatus,
}

impl Stopped {
    pub(crate) fn new(node: &Node<Machine>, cause: raft_rocks_grpc::Error) -> Self {
        Stopped {
            cause,
            status: node.status().into(),
        }
    }

    /// Returns whether the node was a member, and has been removed or replaced.
    pub(crate) fn is_removal(&self) -> bool {
        matches!(self.cause.kind(), ErrorKind::Removed | ErrorKind::Replaced)
            && !self.status.members.is_empty()
    }
}

/// Compares the clocks, before the first command of a client needs a time stamp.
async fn compare_clocks(
    node: &Node<Machine>,
    clock: Arc<ClusterClock>,
    settings: &Settings,
) -> ClockComparison {
    // The time of the last command only decides a tie, so the node can start without it.
    if let Ok(time) = node
        .query(Consistency::Local, |machine, _| machine.time())
        .await
    {
        clock.set_last_command(time);
    }

    let mut clocks = ClockComparison::new(clock, node.clone(), settings.tls.clone());
    clocks.compare().await;
    clocks
}
