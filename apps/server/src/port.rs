//! The ports for clients.
//!
//! Invariant: no connection waits unanswered. A port listens only while the server accepts, and a
//! connection beyond the limit is refused. A waiting client could give up and write again elsewhere,
//! and its first request would then overwrite the second.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const BACKLOG: u32 = 1024;
/// The pause after a failure to accept, which usually is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The time in which the requests in progress have to end at a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A bound socket that does not listen yet, so the system refuses its clients.
pub struct Port(TcpSocket);

impl Port {
    pub async fn bind(address: &str) -> io::Result<Port> {
        let Some(address) = lookup_host(address).await?.next() else {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        };
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };

        // Otherwise a restart would fail until the connections of the last run have timed out.
        socket.set_reuseaddr(true)?;
        // Connections inherit these options. Keepalive frees the place of a vanished client.
        socket.set_nodelay(true)?;
        socket.set_keepalive(true)?;

        socket.bind(address)?;
        Ok(Port(socket))
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    pub fn listen(self) -> io::Result<TcpListener> {
        self.0.listen(BACKLOG)
    }
}

/// The number of connections that a port serves at a time.
pub struct Limit {
    pub connections: usize,
    /// The response to any further client.
    pub refusal: &'static str,
}

/// Runs `serve_one` for each connection until `stop`, and then waits for the connections to end.
pub async fn serve<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    limit: Limit,
    stop: &CancellationToken,
    serve_one: impl Fn(TcpStream) -> F,
) {
    let mut connections = JoinSet::new();

    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        while connections.try_join_next().is_some() {}

        match accepted {
            Ok((stream, _)) if connections.len() < limit.connections => {
                connections.spawn(serve_one(stream));
            }
            Ok((stream, _)) => refuse(stream, limit.refusal),
            Err(error) => {
                log::warn!("cannot accept a client: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);

    let drained = async { while connections.join_next().await.is_some() {} };
    let _ = timeout(DRAIN_TIMEOUT, drained).await;
    connections.shutdown().await;
}

/// Sends `refusal` without waiting, which the empty buffer of a new connection allows.
fn refuse(stream: TcpStream, refusal: &str) {
    if let Ok(mut stream) = stream.into_std() {
        let _ = stream.write(refusal.as_bytes());
    }
}
