//! The port of a node that listens by itself.

use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use super::incoming::{BoundedIncoming, TlsIncoming};
use super::tls::Tls;

const CONNECTIONS_MAX: usize = 1024;
/// The most concurrent calls on one connection.
const CALLS_MAX: u32 = 1024;
/// The time in which the last responses can leave after the stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval of the pings that detect vanished clients. Proxies tolerate this rate.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// The range of HTTP/2 windows, from hyper's default to the limit of the protocol.
const WINDOW_BYTES_MIN: u64 = 1 << 20;
const WINDOW_BYTES_MAX: u64 = (1 << 31) - 1;

/// Returns a server that lets a sender have `in_flight_bytes` on their way. hyper's default windows
/// would allow 1 MiB per round trip.
pub(crate) fn builder(in_flight_bytes: u64) -> Server {
    // A receiver opens its window only once half of it is used up.
    let window_bytes = in_flight_bytes.saturating_mul(2);
    let window_bytes = window_bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX) as u32;

    Server::builder()
        .initial_stream_window_size(window_bytes)
        .initial_connection_window_size(window_bytes)
}

/// Serves `routes` until `stop` is cancelled. The port is free when this function returns.
pub(crate) async fn serve(
    server: Server,
    listener: TcpListener,
    routes: Routes,
    tls: Option<Tls>,
    stop: CancellationToken,
) {
    // Connections have separate tasks, which must not outlive this function.
    let abort = CancellationToken::new();
    let connections = BoundedIncoming::new(listener, CONNECTIONS_MAX, abort.clone());
    let _abort_on_return = abort.drop_guard();

    let router = server
        .max_concurrent_streams(CALLS_MAX)
        // Otherwise a client that cancels some calls loses its connection, and all other calls.
        .http2_max_pending_accept_reset_streams(Some(CALLS_MAX as usize))
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .add_routes(routes);
    let serving = async {
        match tls {
            None => {
                router
                    .serve_with_incoming_shutdown(connections, stop.cancelled())
                    .await
            }
            Some(tls) => {
                let connections = TlsIncoming::new(connections, move || tls.acceptor());
                router
                    .serve_with_incoming_shutdown(connections, stop.cancelled())
                    .await
            }
        }
    };

    let overdue = async {
        stop.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        result = serving => if let Err(error) = result {
            log::error!("the node's gRPC server has failed: {error}");
        },
        () = overdue => {}
    }
}
