//! The gRPC server of one node.

use std::fmt;
use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raft_rocks::internal::EntrySupplier;
use raft_rocks_driver::{BatchMachine, Node, TransportHandle};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::call::{Guard, MESSAGE_BYTES_MAX};
use crate::cluster::{ClusterService, Current, IsCorrupt, StartScrub};
use crate::incoming::{BoundedIncoming, TlsIncoming};
use crate::invitation::{Invitations, NewcomerService};
use crate::peer::PeerService;
use crate::proto::cluster_server::ClusterServer;
use crate::proto::newcomer_server::NewcomerServer;
use crate::proto::peer_server::PeerServer;
use crate::tls::Tls;

/// The maximum number of open connections.
const CONNECTIONS_MAX: usize = 1024;
/// The maximum number of concurrent calls on one connection.
const CALLS_MAX: u32 = 64;
/// Time that calls in progress get at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of the pings that detect vanished clients. Proxies tolerate this rate.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// Time without a response after which a connection counts as dead.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds the `Cluster` service with the final settings of a server. It hides the type of the state
/// machine.
type AddCluster = Box<dyn FnOnce(Server) -> Server + Send + Sync>;

/// Receives the packets of other nodes and serves the `Cluster` service.
///
/// The `with_` methods can be called in any order. A repeated call replaces the earlier one.
pub struct Server {
    routes: Routes,
    guard: Guard,
    shutdown: watch::Sender<bool>,
    invitations: Option<Invitations>,
    entries: Current<EntrySupplier>,
    scrub: Option<StartScrub>,
    is_corrupt: IsCorrupt,
    cluster: Option<AddCluster>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("tls", &self.guard.tls)
            .field("invitations", &self.invitations)
            .finish_non_exhaustive()
    }
}

impl Server {
    /// Creates a server for the host of this handle. With `tls`, callers need a certificate of the
    /// same authority, and a node can send packets only under the id in its certificate.
    pub fn new(handle: TransportHandle, tls: Option<Tls>) -> Self {
        let guard = Guard { tls };
        let shutdown = watch::Sender::new(false);
        let peer = PeerService {
            handle,
            guard: guard.clone(),
            shutdown: shutdown.subscribe(),
        };
        let peer = PeerServer::new(peer).max_decoding_message_size(MESSAGE_BYTES_MAX);

        Server {
            routes: Routes::new(peer),
            guard,
            shutdown,
            invitations: None,
            entries: Arc::new(|| None),
            scrub: None,
            is_corrupt: Arc::new(|| false),
            cluster: None,
        }
    }

    /// Accepts an invitation, for a node that belongs to no cluster yet.
    #[must_use]
    pub fn with_invitations(self, invitations: &Invitations) -> Self {
        Server {
            invitations: Some(invitations.clone()),
            ..self
        }
    }

    /// Lets the `Cluster` service supply entries to `raft-rocks-ctl repair`. This is not part of
    /// the API.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    #[must_use]
    pub fn with_entries(
        self,
        entries: impl Fn() -> Option<EntrySupplier> + Send + Sync + 'static,
    ) -> Self {
        Server {
            entries: Arc::new(entries),
            ..self
        }
    }

    /// Lets the `Cluster` service call `start` when a client requests a scrub.
    ///
    /// The function must begin to read the whole store in the background, and must not block.
    #[must_use]
    pub fn with_scrub(self, start: impl Fn() + Send + Sync + 'static) -> Self {
        Server {
            scrub: Some(Arc::new(start)),
            ..self
        }
    }

    /// Lets the status of the `Cluster` service report whether the node knows of corruption in its
    /// store.
    #[must_use]
    pub fn with_corruption(self, is_corrupt: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Server {
            is_corrupt: Arc::new(is_corrupt),
            ..self
        }
    }

    /// Serves the `Cluster` service as soon as `node` is set.
    ///
    /// The server can start earlier, because a joining node must receive packets before it exists
    /// as a [`Node`].
    #[must_use]
    pub fn with_cluster<M: BatchMachine>(self, node: Arc<OnceLock<Node<M>>>) -> Self {
        self.with_current_node(move || node.get().cloned())
    }

    /// Serves the `Cluster` service with the node that `node` returns for each request.
    ///
    /// Use it instead of [`with_cluster`](Server::with_cluster) if the node can restart while the
    /// server runs.
    #[must_use]
    pub fn with_current_node<M: BatchMachine>(
        self,
        node: impl Fn() -> Option<Node<M>> + Send + Sync + 'static,
    ) -> Self {
        Server {
            cluster: Some(Box::new(|server| server.add_cluster(Arc::new(node)))),
            ..self
        }
    }

    fn add_cluster<M: BatchMachine>(self, node: Current<Node<M>>) -> Self {
        let cluster = ClusterService {
            node,
            guard: self.guard.clone(),
            invitations: self.invitations.clone(),
            entries: self.entries.clone(),
            scrub: self.scrub.clone(),
            is_corrupt: Arc::clone(&self.is_corrupt),
        };
        let cluster = ClusterServer::new(cluster).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Server {
            routes: self.routes.add_service(cluster),
            ..self
        }
    }

    /// Serves until `shutdown` completes, then waits up to 5 s for calls in progress. The drop of
    /// the future closes the port and all connections.
    ///
    /// # Errors
    /// HTTP/2 failed.
    pub async fn serve(
        mut self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> io::Result<()> {
        if let Some(add_cluster) = self.cluster.take() {
            self = add_cluster(self);
        }
        if let Some(invitations) = self.invitations {
            let guard = self.guard.clone();
            let newcomer = NewcomerService { invitations, guard };
            self.routes = self.routes.add_service(NewcomerServer::new(newcomer));
        }

        let mut server = tonic::transport::Server::builder()
            .max_concurrent_streams(CALLS_MAX)
            .http2_keepalive_interval(Some(PING_INTERVAL))
            .http2_keepalive_timeout(Some(PING_TIMEOUT));

        let abort = CancellationToken::new();
        // Connections have tasks of their own, which would keep the node after a drop of this
        // future.
        let _abort = abort.clone().drop_guard();
        let connections = BoundedIncoming::new(listener, CONNECTIONS_MAX, abort.clone());

        // A shutdown ends the streams of other nodes at once, and all connections after the
        // timeout.
        let end_streams = self.shutdown;
        let shutdown = async move {
            shutdown.await;
            end_streams.send_replace(true);
            tokio::spawn(async move {
                tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
                abort.cancel();
            });
        };

        let router = server.add_routes(self.routes);
        let served = match &self.guard.tls {
            None => {
                router
                    .serve_with_incoming_shutdown(connections, shutdown)
                    .await
            }
            Some(tls) => {
                let connections = TlsIncoming::new(connections, tls.clone());
                router
                    .serve_with_incoming_shutdown(connections, shutdown)
                    .await
            }
        };
        served.map_err(io::Error::other)
    }
}
