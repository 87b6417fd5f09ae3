//! The server for Redis clients.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::net::TcpListener;

use super::clients::Client;
use super::connection::Connection;
use super::session::ClientContext;
use crate::service::accept::ConnectionLimit;
use crate::service::frontend::Frontend;

/// Serves Redis clients of one node.
pub struct Server {
    context: Arc<ClientContext>,
}

impl Server {
    /// Creates the server of a node.
    pub fn new(frontend: Arc<Frontend>) -> Self {
        let context = Arc::new(ClientContext::new(frontend));
        Server { context }
    }

    /// Returns the state that all connections share.
    pub fn context(&self) -> Arc<ClientContext> {
        Arc::clone(&self.context)
    }

    /// Serves until `shutdown` completes. Requests in progress then get the shutdown timeout.
    pub async fn serve(self, listener: TcpListener, shutdown: impl Future<Output = ()>) {
        let settings = self.context.frontend.settings();
        let limit = ConnectionLimit {
            protocol: "Redis",
            max: settings.limits.connections_max,
            refusal: b"-ERR max number of clients reached\r\n",
            tls: settings.client_tls.clone(),
            shutdown_timeout: settings.limits.shutdown_timeout,
        };

        let context = self.context;
        let serve = move |stream, peer: std::net::SocketAddr, stop| {
            let listed = ListedClient::new(&context, peer.to_string());
            let client = Arc::clone(&listed.client);
            let connection = Connection::new(stream, client, Arc::clone(&context), stop);
            async move {
                let _listed = listed;
                if let Err(e) = connection.serve().await {
                    tracing::debug!("connection ended: {e}");
                }
            }
        };
        limit.serve_each(listener, shutdown, serve).await;
    }
}

/// Lists and counts a client until it is dropped.
struct ListedClient {
    context: Arc<ClientContext>,
    client: Arc<Client>,
}

impl ListedClient {
    fn new(context: &Arc<ClientContext>, peer: String) -> Self {
        context.connections.fetch_add(1, Ordering::Relaxed);
        let id = context.accepted.fetch_add(1, Ordering::Relaxed) + 1;
        ListedClient {
            client: context.clients.add(id, peer),
            context: Arc::clone(context),
        }
    }
}

impl Drop for ListedClient {
    fn drop(&mut self) {
        self.context.clients.remove(self.client.id);
        self.context.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
