//! The port for other nodes. It outlives a repair of the store, during which the node exchanges
//! entries with them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use raft_rocks_driver::{Host, HostOptions, Node, NodeId};
use raft_rocks_driver_grpc::{GrpcTransport, Invitations, Server, TransportOptions};
use tokio::runtime::{EnterGuard, Handle, Runtime};

use super::checks::{
    advertised, bind, check_directory, check_peer_exposure, create_private, resolve_id,
};
use super::server_task::ServerTask;
use crate::kv::Machine;
use crate::scrub::StoreObserver;
use crate::settings::config::{Config, Settings};
use crate::telemetry::metrics::{self, DriverMetrics};

/// The node and its store, once the node has started.
type Current = Option<(Node<Machine>, StoreObserver)>;

/// The driver's host with its server.
pub(crate) struct Endpoint {
    host: Host,
    pub(super) metrics: DriverMetrics,
    pub(super) address: SocketAddr,
    /// The id of `--id` or of the certificate.
    pub(super) id: Option<NodeId>,
    pub(super) invitations: Option<Invitations>,
    /// The started node. A joining node already receives packets while this is `None`.
    current: Arc<RwLock<Current>>,
    server: ServerTask<io::Result<()>>,
    _raft_thread: RaftThread,
}

impl Endpoint {
    /// Checks the data directory, and listens for other nodes.
    pub(crate) async fn start(settings: &Settings) -> anyhow::Result<Self> {
        let config = &settings.config;
        let tls = &settings.tls;

        check_directory(&config.dir)?;
        let id = resolve_id(settings)?;
        create_private(&config.dir)?;

        let listener = bind(&config.peer_listen, "--peer-listen").await?;
        let address = listener.local_addr()?;
        check_peer_exposure(settings, address)?;

        // Install the recorder of metrics now, because the store looks for one only when it opens.
        metrics::process();

        let raft_thread = RaftThread::start()?;
        let mut options = HostOptions::new(advertised_peer_address(config, id, address)?);
        options.tick = Duration::from_millis(config.tick_ms);
        options.runtime = raft_thread.handle();

        let entered = raft_thread.enter();
        let transport = Arc::new(GrpcTransport::new(
            TransportOptions::default(),
            tls.clone(),
        )?);
        let (host, metrics) = DriverMetrics::of(|| Host::new(transport.clone(), options));
        let host = host?;
        transport.report_to(host.transport_handle());

        let mut server = Server::new(host.transport_handle(), tls.clone());
        let invitations = config.await_invitation.then(Invitations::default);
        if let Some(invitations) = &invitations {
            server = server.with_invitations(invitations);
        }
        let current = Arc::default();
        let server = with_services(server, &current);
        let server = ServerTask::spawn(|shutdown| server.serve(listener, shutdown));
        drop(entered);

        Ok(Endpoint {
            host,
            metrics,
            address,
            id,
            invitations,
            current,
            server,
            _raft_thread: raft_thread,
        })
    }

    pub(crate) fn host(&self) -> &Host {
        &self.host
    }

    /// Returns whether only this machine can reach the port. A proxy may forward to loopback.
    pub(super) fn is_local(&self) -> bool {
        let advertised = &self.host.options().address;
        let is_loopback = |address: SocketAddr| address.ip().is_loopback();
        is_loopback(self.address)
            && (advertised.starts_with("localhost:") || advertised.parse().is_ok_and(is_loopback))
    }

    /// Sets the node that the `Cluster` service uses.
    pub(super) fn set_current(&self, current: Current) {
        // The former node is dropped after the lock is released.
        let former = std::mem::replace(&mut *self.current.write(), current);
        drop(former);
    }

    /// Waits for the calls in progress, and closes the port.
    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        Ok(self.server.stop().await??)
    }

    /// Closes the port at once.
    pub(crate) async fn abort(self) {
        self.server.abort().await;
    }
}

/// Returns the address under which other nodes reach the `bound` one. For a wildcard, the default
/// is this node's address in `--members`.
fn advertised_peer_address(
    config: &Config,
    id: Option<NodeId>,
    bound: SocketAddr,
) -> anyhow::Result<String> {
    let listed = match (&config.members, id) {
        (Some(members), Some(id)) if bound.ip().is_unspecified() => members.address(id.number()),
        _ => None,
    };
    advertised(config.advertise.as_deref().or(listed), bound, "--advertise")
}

/// Adds the services that use the node or its store. Each call looks up the current ones.
fn with_services(server: Server, current: &Arc<RwLock<Current>>) -> Server {
    let shared = Arc::clone(current);
    let store = move || shared.read().as_ref().map(|(_, store)| store.clone());
    let store_for_entries = store.clone();
    let store_for_scrub = store.clone();
    let current = Arc::clone(current);

    server
        .with_entries(move || store_for_entries()?.entries())
        .with_scrub(move || {
            if let Some(store) = store_for_scrub() {
                store.start_scrub();
            }
        })
        .with_corruption(move || store().is_some_and(|store| store.has_corruption()))
        .with_current_node(move || current.read().as_ref().map(|(node, _)| node.clone()))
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
