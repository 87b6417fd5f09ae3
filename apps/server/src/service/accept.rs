//! Accepts client connections, up to a limit.

use std::future::Future;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks_grpc::internal::RateLimitedLog;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::settings::client_tls::ClientTls;

/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The limit of a server's connections.
pub struct ConnectionLimit {
    /// Name of the protocol, for the log.
    pub protocol: &'static str,
    /// Concurrent connections.
    pub max: usize,
    /// Response to further connections.
    pub refusal: &'static [u8],
    /// The certificate; `None` if connections are not encrypted.
    pub tls: Option<Arc<ClientTls>>,
    /// Time that connections get at shutdown.
    pub shutdown_timeout: Duration,
}

/// The stream of a client, encrypted or not.
pub type ClientStream = Either<TcpStream, TlsStream<TcpStream>>;

/// File descriptors for everything but the connections of one protocol, where the limit allows it.
const OTHER_FILES: u64 = 2048;

/// Returns how many of at most `max` connections of one protocol leave enough file descriptors for
/// the store and the other nodes: without one, a write fails and the node stops.
pub fn affordable_connections(max: usize) -> usize {
    let Ok(files) = rlimit::Resource::NOFILE.get_soft() else {
        return max;
    };
    // If the limit is too low to spare `OTHER_FILES`, each of the two protocols gets a third of it.
    let connections = files.saturating_sub(OTHER_FILES).max(files / 3);
    usize::try_from(connections).map_or(max, |connections| max.min(connections))
}

impl ConnectionLimit {
    /// Runs `serve` for each connection until `shutdown` completes, then waits up to the timeout
    /// for all connections. The receiver that `serve` gets becomes true at shutdown.
    pub async fn serve_each<F: Future<Output = ()> + Send + 'static>(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
        serve: impl Fn(ClientStream, SocketAddr, watch::Receiver<bool>) -> F + Clone + Send + 'static,
    ) {
        let protocol = self.protocol;
        let max = affordable_connections(self.max);
        if max < self.max {
            tracing::warn!(
                "the limit of open files allows only {max} {protocol} connections; raise it"
            );
        }

        let stop = watch::Sender::new(false);
        let permits = Arc::new(Semaphore::new(max));
        let refused = RateLimitedLog::default();
        let failed = Arc::new(RateLimitedLog::default());
        let mut connections = JoinSet::new();
        let mut shutdown = pin!(shutdown);

        loop {
            let accepted = tokio::select! {
                () = &mut shutdown => break,
                // This arm removes completed tasks from the set.
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept() => accepted,
            };
            let (stream, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(e) => {
                    tracing::warn!("cannot accept a {protocol} connection: {e}");
                    // An immediate retry would fail too, for instance without free descriptors.
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };

            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                refused.warn(|| format!("{protocol} connection refused: limit of {max} reached"));
                // The refusal may get lost, but the client sees the end of the connection anyway.
                let _ = stream.try_write(self.refusal);
                continue;
            };

            // The option is only an optimization, so an error does not matter.
            let _ = stream.set_nodelay(true);
            let tls = self.tls.clone();
            let serve = serve.clone();
            let mut stop = stop.subscribe();
            let failed = Arc::clone(&failed);
            connections.spawn(async move {
                let stream = match tls {
                    None => Ok(Either::Left(stream)),
                    Some(tls) => tokio::select! {
                        accepted = tls.accept(stream) => accepted.map(Either::Right),
                        _ = stop.wait_for(|stop| *stop) => return,
                    },
                };

                match stream {
                    Ok(stream) => serve(stream, peer, stop).await,
                    // A probe of the port disconnects before the handshake.
                    Err(e) if is_disconnect(&e) => {}
                    Err(e) => failed.warn(|| format!("{protocol} client {peer}: no TLS: {e}")),
                }
                drop(permit);
            });
        }

        drop(listener);
        stop.send_replace(true);
        let all_closed = async { while connections.join_next().await.is_some() {} };
        if timeout(self.shutdown_timeout, all_closed).await.is_err() {
            tracing::warn!("closing {protocol} connections that are still busy");
        }
    }
}

fn is_disconnect(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
    )
}
