//! A node with everything that serves it.

mod checks;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raft_rocks::tools::describe;
use raft_rocks::{RaftMachineStorage, tools};
use raft_rocks_driver::{Host, HostOptions, Node, NodeOptions};
use raft_rocks_grpc::{GrpcTransport, Invitations, TransportOptions};
use tokio::net::TcpListener;
use tokio::runtime::{EnterGuard, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

use self::checks::{
    advertised, bind, check_directory, check_exposure, create_private, resolve_id, warn_if_exposed,
};
use crate::kv::{Machine, MemoryRows, NextPurge, RocksRows};
use crate::replacement::{Record, is_damage};
use crate::scrub::ScrubMonitor;
use crate::service::address::PublishedAddresses;
use crate::service::clock_comparison::ClockComparison;
use crate::service::expiry;
use crate::service::frontend::Frontend;
use crate::settings::config::{Backend, Config, Redirect, Settings};
use crate::store::open_store;
use crate::telemetry::{disk_usage, metrics};
use crate::{healing, http, replacement, resp, start};

/// Size of the largest request of a client with the encoding around it.
const COMMAND_BYTES_MAX: usize = 3 << 20;

/// A running node.
pub struct Instance {
    node: Node<Machine>,
    addresses: Addresses,
    served: Arc<http::ServedNode>,
    clients: ServerTask<()>,
    http: Option<ServerTask<()>>,
    peers: ServerTask<io::Result<()>>,
    scrub: ScrubMonitor,
    /// Tasks that run until they are aborted.
    background: Vec<JoinHandle<()>>,
    _raft_thread: RaftThread,
}

impl Instance {
    /// Starts the node of the data directory, or a new one.
    ///
    /// # Errors
    /// Returns why the node cannot start, and a remedy.
    pub async fn start(settings: Settings) -> anyhow::Result<Self> {
        Instance::start_until(settings, std::future::pending()).await
    }

    /// Like [`start`](Instance::start), but stops waiting for an invitation once `cancelled`
    /// completes.
    ///
    /// # Errors
    /// Like [`start`](Instance::start); or the node was not invited in time.
    pub async fn start_until(
        settings: Settings,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        let settings = Arc::new(settings);
        let mut cancelled = pin!(cancelled);
        check_directory(&settings.config.dir)?;
        if tools::had_damage(&settings.config.dir.join("store")) {
            // The node is down anyway, and once it runs its cluster may not be able to spare it.
            tokio::select! {
                _ = healing::heal(&settings) => {}
                () = &mut cancelled => anyhow::bail!("shut down during the repair of the store"),
            }
        }
        let mut started = Instance::start_once(&settings, cancelled.as_mut()).await;
        if let Some(damage) = damage_of(&started) {
            tracing::warn!("{}; reading the store again", describe(damage.as_ref()));
            replacement::forget_cached_pages(&settings.config.dir);
            started = Instance::start_once(&settings, cancelled.as_mut()).await;
        }
        if damage_of(&started).is_some() && healing::heal(&settings).await {
            started = Instance::start_once(&settings, cancelled.as_mut()).await;
        }
        let Some(damage) = damage_of(&started) else {
            return started;
        };
        let set_aside = replacement::set_store_aside(&settings, &describe(damage.as_ref())).await;
        if let Err(e) = set_aside {
            tracing::error!(
                "the damaged store is not replaced: {}",
                describe(e.as_ref())
            );
            return started;
        }
        Instance::start_once(&settings, cancelled).await
    }

    async fn start_once(
        settings: &Arc<Settings>,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        let settings = Arc::clone(settings);
        let id = resolve_id(&settings)?;
        create_private(&settings.config.dir)?;
        let listeners = Listeners::bind(&settings.config).await?;
        let addresses = listeners.addresses()?;
        check_exposure(
            &settings,
            addresses.peers,
            addresses.clients,
            addresses.http,
        )?;
        let options = node_options(&settings.config, &addresses)?;
        // Opening a store can take long, so probes are answered before.
        let slot = http::NodeSlot::default();
        let http = listeners.http.map(|listener| {
            let server = http::Server::new(slot.clone(), Arc::clone(&settings));
            ServerTask::spawn(|shutdown| server.serve(listener, shutdown))
        });
        let member = Member::start(&settings, id, options, listeners.peers, &slot, cancelled);
        match member.await {
            Ok(member) => Ok(Instance::serve(
                settings,
                member,
                listeners.clients,
                http,
                addresses,
                &slot,
            )),
            Err(e) => {
                if let Some(http) = http {
                    // The cause of the failed start matters more.
                    let _ = http.stop().await;
                }
                Err(e)
            }
        }
    }

    /// Serves clients of a member.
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
            addresses
                .http
                .inspect(|address| warn_if_exposed("--http-listen", *address));
        }
        let (node, dir) = (member.node, settings.config.dir.clone());
        let (tls, wal_dir) = (settings.tls.clone(), settings.config.wal_dir.clone());
        let scheme = settings.http_scheme();
        let frontend = Arc::new(Frontend::new(node.clone(), settings, member.clocks.clock()));
        let server = resp::Server::new(Arc::clone(&frontend));
        let served = http::ServedNode::new(frontend, server.context(), member.storage);
        let served = Arc::new(served);
        slot.set_started(Arc::clone(&served));
        let clients = ServerTask::spawn(|shutdown| server.serve(listener, shutdown));
        tracing::info!(
            id = node.id(),
            "serving clients at {}, nodes at {}",
            addresses.clients,
            addresses.peers
        );
        if let Some(address) = addresses.http {
            tracing::info!("status page at {scheme}://{address}/");
        }
        let purge =
            expiry::purge_periodically(node.clone(), member.next_purge, member.clocks.clock());
        let record = replacement::keep_record(node.clone(), dir.clone(), tls);
        let sample = Arc::clone(&served).sample();
        let background = vec![
            tokio::spawn(disk_usage::measure(dir, wal_dir)),
            tokio::spawn(purge),
            tokio::spawn(member.clocks.repeat()),
            tokio::spawn(sample),
            tokio::spawn(record),
            tokio::spawn(member.scrub.publish()),
        ];
        Instance {
            node,
            addresses,
            served,
            clients,
            http,
            peers: member.server,
            scrub: member.scrub,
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

    /// Waits until the node's data is known to be damaged, and describes the damage. The node still
    /// runs.
    pub async fn damage(&self) -> Arc<str> {
        self.scrub.damage().await
    }

    /// Returns whether any read has found damage.
    pub(crate) fn suspects_damage(&self) -> bool {
        self.scrub.suspects_damage()
    }

    /// Shuts down gracefully: completes requests in progress and transfers leadership.
    ///
    /// # Errors
    /// The server for other nodes has failed.
    pub async fn shutdown(self) -> anyhow::Result<()> {
        self.http.iter().for_each(ServerTask::signal);
        self.clients.stop().await?;
        if let Some(http) = self.http {
            http.stop().await?;
        }
        self.background.iter().for_each(JoinHandle::abort);
        drop(self.scrub);
        self.served.close().await;
        self.node.shutdown().await;
        self.peers.stop().await??;
        Ok(())
    }

    /// Stops like a crash would, without completing requests.
    pub async fn halt(self) {
        self.background.iter().for_each(JoinHandle::abort);
        self.clients.abort().await;
        if let Some(http) = self.http {
            http.abort().await;
        }
        drop(self.scrub);
        self.served.close().await;
        self.node.halt().await;
        self.peers.abort().await;
    }
}

/// Returns the error of a start that has found damage.
fn damage_of(started: &anyhow::Result<Instance>) -> Option<&anyhow::Error> {
    started.as_ref().err().filter(|error| is_damage(error))
}

/// A running server with its shutdown signal.
struct ServerTask<T> {
    shutdown: watch::Sender<bool>,
    task: JoinHandle<T>,
}

impl<T: Send + 'static> ServerTask<T> {
    /// Spawns a server, which gets a future that completes at shutdown.
    fn spawn<F>(serve: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let shutdown = watch::Sender::new(false);
        let mut signal = shutdown.subscribe();
        let signalled = async move {
            // An error means that the sender was dropped.
            let _ = signal.wait_for(|signal| *signal).await;
        };
        let task = tokio::spawn(serve(Box::pin(signalled)));
        ServerTask { shutdown, task }
    }

    fn signal(&self) {
        self.shutdown.send_replace(true);
    }

    async fn stop(self) -> Result<T, JoinError> {
        self.signal();
        self.task.await
    }

    async fn abort(self) {
        self.task.abort();
        // The result is the error of the aborted task.
        let _ = self.task.await;
    }
}

/// One thread for raft and the connections between nodes. A message passes through several tasks,
/// and on one thread none of them has to wake another thread. Clients have other threads, so that
/// their requests cannot delay a heartbeat.
struct RaftThread(Option<Runtime>);

impl RaftThread {
    fn start() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("raft")
            .enable_all()
            .build()?;
        Ok(RaftThread(Some(runtime)))
    }

    fn handle(&self) -> Option<Handle> {
        self.0.as_ref().map(Runtime::handle).cloned()
    }

    /// While the returned value lives, new tasks run on this thread.
    fn enter(&self) -> Option<EnterGuard<'_>> {
        self.0.as_ref().map(Runtime::enter)
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        // A runtime must not be dropped in an asynchronous function.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

struct Listeners {
    clients: TcpListener,
    peers: TcpListener,
    http: Option<TcpListener>,
}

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
            peers: bind(&config.peer_listen, "--peer-listen").await?,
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

fn node_options(
    config: &Config,
    addresses: &Addresses,
) -> anyhow::Result<(HostOptions, NodeOptions)> {
    let peer = advertised(config.advertise.as_deref(), addresses.peers, "--advertise")?;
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
    let (mut host, mut options) = (HostOptions::new(peer), NodeOptions::default());
    options.seeds.clone_from(&config.join);
    options.context = published.to_context();
    host.tick = Duration::from_millis(config.tick_ms);
    options.peer.stall_ticks = config.disk_stall_ms.div_ceil(config.tick_ms);
    options.log.snapshot_entries = config.snapshot_entries;
    options.log.keep_entries = config.keep_entries;
    options.log.keep_bytes_max = config.keep_mib << 20;
    options.log.keep_entries_max = options.log.keep_entries_max.max(config.keep_entries);
    options.digest_entries = config.digest_entries;
    options.application_version = env!("STATE_VERSION").to_owned();
    options.alone_when_removed = config.alone_when_removed;
    options.command_bytes_max = COMMAND_BYTES_MAX;
    options.forward_requests = config.redirect == Redirect::Forward;
    Ok((host, options))
}

/// A member of a cluster that does not serve clients yet.
struct Member {
    node: Node<Machine>,
    storage: RaftMachineStorage,
    scrub: ScrubMonitor,
    next_purge: NextPurge,
    clocks: ClockComparison,
    server: ServerTask<io::Result<()>>,
    raft_thread: RaftThread,
}

impl Member {
    async fn start(
        settings: &Arc<Settings>,
        id: Option<u64>,
        (mut host, options): (HostOptions, NodeOptions),
        listener: TcpListener,
        slot: &http::NodeSlot,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Self> {
        // The store looks for a recorder only when it opens.
        metrics::process();
        let opened = Arc::clone(settings);
        let opened = tokio::task::spawn_blocking(move || open_machine(&opened));
        let (storage, machine) = opened.await??;
        let (config, tls) = (&settings.config, &settings.tls);
        let raft_thread = RaftThread::start()?;
        host.runtime = raft_thread.handle();
        let transport = {
            let _entered = raft_thread.enter();
            GrpcTransport::new(TransportOptions::default(), tls.clone())?
        };
        let transport = Arc::new(transport);
        let next_purge = machine.next_purge();
        let clock = Arc::clone(machine.clock());
        clock.set_error_ms(settings.clock_error_ms);
        clock.set_last_command(machine.time());
        let host = Host::new(transport.clone(), host)?;
        let builder = host.builder(storage.clone(), machine, options)?;
        transport.report_to(host.transport_handle());
        let is_new = builder.identity()?.is_none() && !Record::read(&config.dir)?.has_peers();
        let waits = config.await_invitation && is_new;
        let invitations = waits.then(Invitations::default);
        slot.set_opened(invitations.clone());
        let mut server = raft_rocks_grpc::Server::new(host.transport_handle(), tls.clone());
        server = server.with_entries(storage.entry_supplier());
        let scrub = ScrubMonitor::new(storage.clone());
        server = server.with_scrub(scrub.starter());
        server = server.with_damage(scrub.damage_reporter());
        if let Some(invitations) = &invitations {
            server = server.with_invitations(invitations);
        }
        // A joining node receives packets before it exists as a `Node`.
        let place = Arc::new(OnceLock::new());
        let server = server.with_cluster(Arc::clone(&place));
        let server = {
            let _entered = raft_thread.enter();
            ServerTask::spawn(|shutdown| server.serve(listener, shutdown))
        };
        let started = match &invitations {
            None => start::start(builder, id, config).await,
            Some(invitations) => {
                start::join_by_invitation(builder, id, invitations, cancelled).await
            }
        };
        match started {
            Ok(node) => {
                // Nothing else sets it.
                let _ = place.set(node.clone());
                // Before clients change anything.
                let mut clocks = ClockComparison::new(clock, node.clone(), tls.clone());
                clocks.compare().await;
                Ok(Member {
                    node,
                    storage,
                    scrub,
                    next_purge,
                    clocks,
                    server,
                    raft_thread,
                })
            }
            Err(e) => {
                // The cause of the failed start matters more.
                let _ = server.stop().await;
                Err(e)
            }
        }
    }
}

fn open_machine(settings: &Settings) -> anyhow::Result<(RaftMachineStorage, Machine)> {
    let storage = open_store(settings)?;
    let machine = match settings.config.backend {
        Backend::Rocksdb => Machine::open(RocksRows::new(storage.clone())?)?,
        Backend::Memory => Machine::open(MemoryRows::default())?,
    };
    Ok((storage, machine))
}
