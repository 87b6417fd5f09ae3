//! The HTTP server.

use std::error::Error as _;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use raft_rocks_grpc::internal::RateLimitedLog;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_io_timeout::TimeoutStream;

use super::routes::router;
use super::state::{AppState, NodeSlot};
use crate::service::accept::{ClientStream, ConnectionLimit};
use crate::settings::client_tls::ClientTls;
use crate::settings::config::Settings;

/// Timeout for the headers of the next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a connection's buffers, and limit for the headers of a request.
const BUFFER_BYTES: usize = 64 << 10;

const CONNECTIONS_MAX: usize = 1_024;
const REFUSAL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\n\
                         content-length: 0\r\nconnection: close\r\n\r\n";

/// Serves HTTP for one node.
#[derive(Clone)]
pub struct Server {
    shutdown_timeout: Duration,
    router: Router,
    tls: Option<Arc<ClientTls>>,
    send_timeout: Duration,
    /// Log of clients that stop reading.
    stalled: Arc<RateLimitedLog>,
}

impl Server {
    /// Creates a server for the node that `slot` will get.
    pub fn new(slot: NodeSlot, settings: Arc<Settings>) -> Self {
        Server {
            tls: settings.client_tls.clone(),
            send_timeout: settings.limits.send_timeout,
            stalled: Arc::default(),
            shutdown_timeout: settings.limits.shutdown_timeout,
            router: router(AppState::new(slot, settings)),
        }
    }

    /// Serves until `shutdown` completes. Requests in progress then get the shutdown timeout.
    pub async fn serve(self, listener: TcpListener, shutdown: impl Future<Output = ()>) {
        let limit = ConnectionLimit {
            protocol: "HTTP",
            max: CONNECTIONS_MAX,
            refusal: REFUSAL,
            tls: self.tls.clone(),
            shutdown_timeout: self.shutdown_timeout,
        };
        let serve = move |stream, peer, stop| serve_connection(stream, peer, self.clone(), stop);
        limit.serve_each(listener, shutdown, serve).await;
    }
}

/// Serves one connection. Once `stop` is true, it completes the current request and closes.
async fn serve_connection(
    stream: ClientStream,
    peer: SocketAddr,
    server: Server,
    mut stop: watch::Receiver<bool>,
) {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(server.send_timeout));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(BUFFER_BYTES);

    let router = TowerToHyperService::new(server.router);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        router.call(request)
    });
    let mut connection = pin!(http.serve_connection(TokioIo::new(Box::pin(stream)), service));

    let completed = tokio::select! {
        result = &mut connection => Some(result),
        _ = stop.wait_for(|stop| *stop) => None,
    };
    let result = match completed {
        Some(result) => result,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };

    if let Err(e) = result {
        let cause = e
            .source()
            .and_then(|cause| cause.downcast_ref::<io::Error>());
        if cause.is_some_and(|cause| cause.kind() == io::ErrorKind::TimedOut) {
            let line =
                || format!("closed the connection from {peer}: it does not read its replies");
            server.stalled.warn(line);
        }
        tracing::debug!("HTTP connection ended: {e}");
    }
}
