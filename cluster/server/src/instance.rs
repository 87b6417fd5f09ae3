//! A node with everything that serves it.

mod checks;
mod endpoint;
mod server_task;

use std::future::{Future, pending};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use raft_rocks::RaftMachineStorage;
use raft_rocks_driver::recovery::Store;
use raft_rocks_driver::{JoinFilter, MembershipError, Node, NodeOptions};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::checks::{advertised, bind, check_client_exposure, warn_if_exposed};
pub(crate) use self::endpoint::Endpoint;
use self::server_task::ServerTask;
use crate::kv::{Machine, MemoryRows, NextPurge, RocksRows};
use crate::scrub::{ScrubMonitor, publish_repairs};
use crate::service::address::PublishedAddresses;
use crate::service::clock_comparison::ClockComparison;
use crate::service::expiry;
use crate::service::frontend::Frontend;
use crate::settings::config::{Backend, Config, Redirect, Settings};
use crate::start::{Starter, warn_if_outgrown};
use crate::store::{GROUP, flatten_error, supervised};
use crate::telemetry::disk_usage;
use crate::telemetry::metrics::DriverMetrics;
use crate::{http, resp};

/// Size of the largest request of a client with the encoding around it.
const COMMAND_BYTES_MAX: usize = 3 << 20;

/// A running node.
pub struct Instance {
    node: Node<Machine>,
    addresses: Addresses,
    served: Arc<http::ServedNode>,
    clients: ServerTask<()>,
    http: Option<ServerTask<()>>,
    scrub: ScrubMonitor,
    /// Tasks that run until they are aborted.
    background: JoinSet<()>,
    /// The port for other nodes; `None` if the caller keeps it for the next instance.
    endpoint: Option<Endpoint>,
}

impl Instance {
    /// Starts the node of the data directory, or a new one. Repairs or replaces a store that does
    /// not open; corruption that is found later needs [`run_until`](crate::cli::run_until).
    ///
    /// # Errors
    /// Returns why the node cannot start, and a remedy.
    pub async fn start(settings: Settings) -> anyhow::Result<Self> {
        let settings = Arc::new(settings);
        let endpoint = Endpoint::start(&settings).await?;
        let start = |store| {
            let settings = &settings;
            let endpoint = &endpoint;
            async move { Instance::start_on(settings, endpoint, &store, pending()).await }
        };
        match supervised(&settings, endpoint.host(), start, pending()).await {
            Ok(instance) => Ok(Instance {
                endpoint: Some(endpoint),
                ..instance
            }),
            Err(e) => {
                // The cause of the failed start matters more.
                let _ = endpoint.stop().await;
                Err(e)
            }
        }
    }

    /// Starts the node on a store once. Stops waiting for other nodes when `cancelled` completes.
    pub(crate) async fn start_on(
        settings: &Arc<Settings>,
        endpoint: &Endpoint,
        store: &Store,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        endpoint.set_current(None);
        publish_repairs(store.repairs());

        let listeners = Listeners::bind(&settings.config).await?;
        let addresses = listeners.addresses(endpoint.address)?;
        check_client_exposure(settings, addresses.clients, addresses.http)?;
        let options = node_options(settings, &addresses)?;

        // Opening a store can take long, so the HTTP server starts first and answers probes.
        let slot = http::NodeSlot::default();
        let http = listeners.http.map(|listener| {
            let server = http::Server::new(slot.clone(), Arc::clone(settings));
            ServerTask::spawn(|shutdown| server.serve(listener, shutdown))
        });

        match Member::start(settings, endpoint, store, options, &slot, cancelled).await {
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
        let frontend = Arc::new(Frontend::new(
            node.clone(),
            settings,
            member.clocks.clock(),
            member.metrics,
        ));

        let server = resp::Server::new(Arc::clone(&frontend));
        let served = http::ServedNode::new(frontend, server.context(), member.storage);
        let served = Arc::new(served);
        slot.set_started(Arc::clone(&served));
        let clients = ServerTask::spawn(|shutdown| server.serve(listener, shutdown));

        tracing::info!(
            id = node.id().0,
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
        background.spawn(disk_usage::measure(dir, wal_dir));
        background.spawn(purge);
        background.spawn(outgrown);
        background.spawn(member.clocks.repeat());
        background.spawn(Arc::clone(&served).sample());
        background.spawn(member.scrub.publish());

        Instance {
            node,
            addresses,
            served,
            clients,
            http,
            scrub: member.scrub,
            background,
            endpoint: None,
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
    /// The server for other nodes has failed.
    pub async fn shutdown(self) -> anyhow::Result<()> {
        // Signal the HTTP server first, so that both servers complete their requests at the same
        // time.
        if let Some(http) = &self.http {
            http.signal();
        }
        self.clients.stop().await?;
        if let Some(http) = self.http {
            http.stop().await?;
        }

        drop(self.background);
        self.served.close().await;
        self.node.shutdown().await;
        // The monitor outlives the node, so that the status reports corruption until the end.
        drop(self.scrub);

        if let Some(endpoint) = self.endpoint {
            endpoint.stop().await?;
        }
        Ok(())
    }

    /// Stops like a crash would, without completing requests.
    pub async fn halt(self) {
        drop(self.background);
        self.clients.abort().await;
        if let Some(http) = self.http {
            http.abort().await;
        }

        self.served.close().await;
        self.node.halt().await;
        drop(self.scrub);

        if let Some(endpoint) = self.endpoint {
            endpoint.abort().await;
        }
    }
}

struct Listeners {
    clients: TcpListener,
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
            clients: bind(&config.listen, "--listen").await?,
            http: match config.http_listen() {
                Some(address) => Some(bind(address, "--http-listen").await?),
                None => None,
            },
        })
    }

    fn addresses(&self, peers: SocketAddr) -> io::Result<Addresses> {
        Ok(Addresses {
            clients: self.clients.local_addr()?,
            peers,
            http: self
                .http
                .as_ref()
                .map(TcpListener::local_addr)
                .transpose()?,
        })
    }
}

/// Translates the settings into the driver's options.
fn node_options(settings: &Settings, addresses: &Addresses) -> anyhow::Result<NodeOptions> {
    let config = &settings.config;
    let client = config.client_advertise.as_deref();
    let client = advertised(client, addresses.clients, "--client-advertise")?;
    let http = config.http_advertise.as_deref();
    let http = addresses
        .http
        .map(|address| advertised(http, address, "--http-advertise"));
    let published = PublishedAddresses {
        client,
        http: http.transpose()?,
    };

    let mut options = NodeOptions::default();
    options.context = published.to_context();
    options.peer.stall_ticks = config.disk_stall_ms.div_ceil(config.tick_ms);

    // With short ticks, the driver would give up on a request while its client is still willing to
    // wait.
    let timeout_ms = u64::try_from(settings.limits.request_timeout.as_millis())?;
    options.peer.request_ticks = options
        .peer
        .request_ticks
        .max(timeout_ms.div_ceil(config.tick_ms));

    options.log.snapshot_entries = config.snapshot_entries;
    options.log.kept_entries = config.keep_entries;
    options.log.kept_bytes = config.keep_mib << 20;
    options.log.kept_entries_max = options.log.kept_entries_max.max(config.keep_entries);

    options.digest_entries = config.digest_entries;
    options.application_version = env!("STATE_VERSION").to_owned();
    options.alone_when_removed = config.alone_when_removed;

    // A certificate cannot be revoked, so the removal of its node has to lock it out.
    options.join_filter = Some(JoinFilter::new(|node, members| {
        if members.has_left(node.id) {
            return Err(MembershipError::RetiredId(node.id.number().first_id()).to_string());
        }
        Ok(())
    }));

    options.command_bytes_max = COMMAND_BYTES_MAX;
    options.forward_requests = config.redirect == Redirect::Forward;
    Ok(options)
}

/// A member of a cluster that does not serve clients yet.
struct Member {
    node: Node<Machine>,
    storage: RaftMachineStorage,
    scrub: ScrubMonitor,
    next_purge: NextPurge,
    clocks: ClockComparison,
    metrics: DriverMetrics,
}

impl Member {
    async fn start(
        settings: &Arc<Settings>,
        endpoint: &Endpoint,
        store: &Store,
        options: NodeOptions,
        slot: &http::NodeSlot,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        let config = &settings.config;
        let storage = store.group(GROUP).await.map_err(flatten_error);
        let storage =
            storage.with_context(|| format!("opening {}", config.dir.join("store").display()))?;

        let machine_storage = storage.clone();
        let backend = config.backend;
        let machine =
            tokio::task::spawn_blocking(move || open_machine(machine_storage, backend)).await??;
        let next_purge = machine.next_purge();

        let clock = Arc::clone(machine.clock());
        clock.set_error_ms(settings.clock_error_ms);
        clock.set_last_command(machine.time());

        // A node that has been a member accepts no invitation, so the steps below then get `None`.
        let mut invitations = endpoint.invitations.clone();
        if let Some(id) = store.member_id(GROUP).await.map_err(flatten_error)?
            && let Some(invitations) = invitations.take()
        {
            invitations.close(id);
        }
        slot.set_opened(invitations.clone());

        let starter = Starter {
            store,
            machine,
            options,
            config,
            id: endpoint.id,
            is_local: endpoint.is_local(),
        };
        let node = starter.start(invitations.as_ref(), cancelled).await?;

        let scrub = ScrubMonitor::new(storage.clone());
        endpoint.set_current(Some((node.clone(), scrub.observer())));

        // Compare the clocks before the first command of a client needs a time stamp.
        let mut clocks = ClockComparison::new(clock, node.clone(), settings.tls.clone());
        clocks.compare().await;

        Ok(Member {
            node,
            storage,
            scrub,
            next_purge,
            metrics: endpoint.metrics.clone(),
            clocks,
        })
    }
}

fn open_machine(storage: RaftMachineStorage, backend: Backend) -> anyhow::Result<Machine> {
    Ok(match backend {
        Backend::Rocksdb => Machine::open(RocksRows::new(storage)?)?,
        Backend::Memory => Machine::open(MemoryRows::default())?,
    })
}
