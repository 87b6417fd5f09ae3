//! Incoming connections, bounded in number.
//!
//! Invariants:
//! 1. The limit includes every connection until it is closed.
//! 2. Silent connections are closed: HTTP/2 has no timeout for its preface.
//! 3. All connections are closed soon after shutdown, whatever the client does.
//! 4. The port is free once the server has ended or was dropped: nothing else holds the listener.

use std::fmt::Display;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::rate_limited_log::RateLimitedLog;

/// The length of the HTTP/2 preface. A client begins with at least as many bytes, with or without
/// TLS.
const PREFACE_BYTES: usize = 24;
/// The time in which a new connection must deliver [`PREFACE_BYTES`].
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An accepted connection, which counts toward the limit until it is dropped.
pub(crate) struct BoundedStream {
    stream: TcpStream,
    missing_preface_bytes: usize,
    preface_deadline: Pin<Box<Sleep>>,
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
    _permit: OwnedSemaphorePermit,
}

/// Accepts up to `max` connections at a time, closes further ones at once, and closes all when
/// `abort` is cancelled.
pub(crate) struct BoundedIncoming {
    listener: TcpListener,
    max: usize,
    permits: Arc<Semaphore>,
    abort: CancellationToken,
    refusals: RateLimitedLog,
    /// The timer that delays the next accept after a failed one.
    pause: Option<Pin<Box<Sleep>>>,
}

impl BoundedIncoming {
    pub(crate) fn new(listener: TcpListener, max: usize, abort: CancellationToken) -> Self {
        BoundedIncoming {
            listener,
            max,
            permits: Arc::new(Semaphore::new(max)),
            abort,
            refusals: RateLimitedLog::default(),
            pause: None,
        }
    }

    /// Counts a connection toward the limit, or closes it if the limit is reached.
    fn admit(&self, stream: TcpStream) -> Option<BoundedStream> {
        let Ok(_permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            let max = self.max;
            self.refusals
                .warn(|| format!("connection refused: limit of {max} reached"));
            return None;
        };

        // The connection also works without this option, so an error is ignored.
        let _ = stream.set_nodelay(true);
        Some(BoundedStream {
            stream,
            missing_preface_bytes: PREFACE_BYTES,
            preface_deadline: Box::pin(tokio::time::sleep(PREFACE_TIMEOUT)),
            abort: Box::pin(self.abort.clone().cancelled_owned()),
            _permit,
        })
    }
}

impl Stream for BoundedIncoming {
    type Item = io::Result<BoundedStream>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(context));
                self.pause = None;
            }

            match ready!(self.listener.poll_accept(context)) {
                Ok((stream, _)) => {
                    if let Some(stream) = self.admit(stream) {
                        return Poll::Ready(Some(Ok(stream)));
                    }
                }
                Err(e) => {
                    log::warn!("cannot accept a connection: {e}");
                    // An immediate retry would fail too, for instance without free descriptors.
                    self.pause = Some(Box::pin(tokio::time::sleep(ACCEPT_PAUSE)));
                }
            }
        }
    }
}

/// Connections after their handshakes. Handshakes run concurrently and count as connections.
pub(crate) struct TlsIncoming {
    connections: BoundedIncoming,
    /// Returns an acceptor with the current certificates.
    acceptor: Box<dyn Fn() -> TlsAcceptor + Send>,
    handshakes: JoinSet<Option<TlsStream<BoundedStream>>>,
    refusals: Arc<RateLimitedLog>,
}

impl TlsIncoming {
    pub(crate) fn new(
        connections: BoundedIncoming,
        acceptor: impl Fn() -> TlsAcceptor + Send + 'static,
    ) -> Self {
        TlsIncoming {
            connections,
            acceptor: Box::new(acceptor),
            handshakes: JoinSet::new(),
            refusals: Arc::default(),
        }
    }

    fn start_handshake(&mut self, connection: BoundedStream) {
        let from = connection.connect_info().remote_addr();
        let handshake = (self.acceptor)().accept(connection);
        let refusals = Arc::clone(&self.refusals);
        self.handshakes.spawn(async move {
            match timeout(HANDSHAKE_TIMEOUT, handshake).await {
                Ok(Ok(stream)) => return Some(stream),
                Ok(Err(e)) => refusals.warn(|| refusal_message(from, &e)),
                Err(_) => refusals.warn(|| refusal_message(from, &"timeout")),
            }
            None
        });
    }
}

impl Stream for TlsIncoming {
    type Item = io::Result<TlsStream<BoundedStream>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Poll::Ready(Some(accepted)) = Pin::new(&mut self.connections).poll_next(context) {
            if let Ok(connection) = accepted {
                self.start_handshake(connection);
            }
        }

        while let Poll::Ready(Some(ended)) = self.handshakes.poll_join_next(context) {
            // An error means that the task panicked, which closed the connection.
            if let Ok(Some(stream)) = ended {
                return Poll::Ready(Some(Ok(stream)));
            }
        }
        Poll::Pending
    }
}

fn refusal_message(from: Option<SocketAddr>, cause: &dyn Display) -> String {
    let from = from.map_or_else(|| "unknown address".to_owned(), |from| from.to_string());
    format!("connection from {from} refused: the TLS handshake has failed: {cause}")
}

impl BoundedStream {
    /// Fails after shutdown, or if the preface is late. Otherwise, it registers the task to be
    /// woken by either event.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.abort.as_mut().poll(context).is_ready() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        if self.missing_preface_bytes > 0 && self.preface_deadline.as_mut().poll(context).is_ready()
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl Connected for BoundedStream {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for BoundedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;

        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buf))?;
        let read = buf.filled().len() - before;
        self.missing_preface_bytes = self.missing_preface_bytes.saturating_sub(read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BoundedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_write(context, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connection_counts_toward_the_limit_until_it_is_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = BoundedIncoming::new(listener, 1, CancellationToken::new());
        let admit = async || incoming.admit(TcpStream::connect(address).await.unwrap());

        let first = admit().await.unwrap();
        assert!(admit().await.is_none());

        drop(first);
        assert!(admit().await.is_some());
    }
}
