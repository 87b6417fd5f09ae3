//! TCP connections that fail when the receiver's machine vanishes.
//!
//! The kernel detects a vanished machine with TCP keepalive. Frequent HTTP/2 pings would detect it
//! too, but servers and proxies built on gRPC's C core end a connection after a few pings without
//! data (`too_many_pings`). They tolerate one ping in 5 minutes.
//!
//! A kernel cannot see a process that hangs, or a proxy that swallows data. The users of a channel
//! therefore replace it when it leaves their calls or frames unanswered. The rare pings only close
//! the connection of a call that has no deadline.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::io::ErrorKind::{ConnectionRefused, ConnectionReset};
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

use super::address::Address;
use super::resolver::{check_is_known, lookup};
use super::tls::Tls;
use crate::error::{Error, Result};

/// Limits a TCP connection, and then the TLS handshake, but not the resolution of names.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection fails once the receiver's kernel has been silent for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval of HTTP/2 pings. It exceeds gRPC's minimum of 5 minutes, so that the delay of one
/// ping does not make the next one seem early.
const PING_INTERVAL: Duration = Duration::from_secs(330);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of unanswered TCP probes after which an idle connection fails.
const PROBES: u32 = 3;
/// The pauses before the attempts of [`refuses_connections`].
const REFUSAL_PAUSES_MS: [u64; 3] = [2, 10, 50];
/// The time for which a silent address may delay the use of another address of the same name.
const ADDRESS_LAG: Duration = Duration::from_millis(20);

/// Returns a channel that connects at its first use. With TLS, the receiver needs the certificate
/// of the node `number`, or without a number that of any node.
pub(crate) fn channel(address: &str, tls: Option<&Tls>, number: Option<u64>) -> Result<Channel> {
    let endpoint = endpoint(address, tls, number)?;
    Ok(endpoint.connect_with_connector_lazy(connector(GaiResolver::new())))
}

/// Returns a [`channel`] to `socket`, which is one of the addresses to which `address` resolves.
pub(crate) fn channel_to_socket(
    address: &str,
    socket: SocketAddr,
    tls: Option<&Tls>,
) -> Result<Channel> {
    // The requests keep the name, by which a proxy may route them.
    let origin = endpoint(address, tls, None)?.uri().clone();
    let endpoint = endpoint(&socket.to_string(), tls, None)?.origin(origin);
    Ok(endpoint.connect_with_connector_lazy(connector(GaiResolver::new())))
}

/// Returns a [`channel`], and a guard whose drop closes its connection and ends its calls.
///
/// Dropping a channel is not enough for a stream that waits for the receiver's window. hyper would
/// keep that stream and its connection until the receiver reads again.
///
/// This call resolves the name, so that a slow resolver does not count against the timeouts of the
/// channel's user.
pub(crate) async fn closable_channel(
    address: &str,
    tls: Option<&Tls>,
    number: Option<u64>,
) -> Result<(Channel, DropGuard)> {
    let closed = CancellationToken::new();
    let endpoint = endpoint(address, tls, number)?.executor(SpawnUntil(closed.clone()));

    let sockets = lookup(address).await?;
    check_is_known(address, &sockets)?;

    let channel = endpoint.connect_with_connector_lazy(connector(Resolved(sockets)));
    Ok((channel, closed.drop_guard()))
}

/// Returns whether the machine at `address` says that no process listens there. Makes several
/// attempts, because a dying process closes its sockets one by one.
pub(crate) async fn refuses_connections(address: &str) -> bool {
    let Ok(sockets) = lookup(address).await else {
        return false;
    };

    for pause_ms in REFUSAL_PAUSES_MS {
        sleep(Duration::from_millis(pause_ms)).await;
        if is_refused(sockets.iter().copied().map(TcpStream::connect)).await {
            return true;
        }
    }
    false
}

/// Makes the `connections` to all addresses of a name at once. Returns whether one is refused, and
/// none is accepted.
///
/// A running node may listen on only one of its addresses, so the first refusal proves nothing yet.
/// The others then get the time that it has taken, and [`ADDRESS_LAG`], before they count as
/// silent.
async fn is_refused<T: Send + 'static>(
    connections: impl IntoIterator<Item = impl Future<Output = io::Result<T>> + Send + 'static>,
) -> bool {
    let started = Instant::now();
    let mut deadline = started + CONNECT_TIMEOUT;
    let mut connections = JoinSet::from_iter(connections);
    let mut has_refusal = false;

    while let Ok(Some(Ok(result))) = timeout_at(deadline, connections.join_next()).await {
        match result.map_err(|error| error.kind()) {
            // A reset comes from a port that has accepted the connection, and has closed since.
            Ok(_) | Err(ConnectionReset) => return false,
            Err(ConnectionRefused) => {
                has_refusal = true;
                deadline = deadline.min(Instant::now() + started.elapsed() + ADDRESS_LAG);
            }
            // An address without a route says nothing about the process.
            Err(_) => {}
        }
    }
    has_refusal
}

/// A resolver that returns the result of an earlier lookup.
#[derive(Clone)]
struct Resolved(Vec<SocketAddr>);

impl Service<Name> for Resolved {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Name) -> Self::Future {
        ready(Ok(self.0.clone().into_iter()))
    }
}

/// Runs the tasks of a connection until the token is cancelled.
struct SpawnUntil(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for SpawnUntil {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

fn endpoint(address: &str, tls: Option<&Tls>, number: Option<u64>) -> Result<Endpoint> {
    Address::parse(address)?;
    let invalid = |error| Error::invalid(format!("cannot connect to {address}: {error}"));

    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(invalid)?;
    if let Some(tls) = tls {
        let config = tls.client_config_for(number).timeout(CONNECT_TIMEOUT);
        endpoint = endpoint.tls_config(config).map_err(invalid)?;
    }
    Ok(with_pings(endpoint))
}

fn connector<R>(resolver: R) -> HttpConnector<R> {
    let mut connector = HttpConnector::new_with_resolver(resolver);
    // tonic adds TLS itself.
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));

    // By default, a silent address delays those of the other IP family by 300 ms, which an election
    // would have to wait for after a restart.
    connector.set_happy_eyeballs_timeout(Some(ADDRESS_LAG));

    // The idle time before the first probe and the wait after each probe add up to
    // `SILENCE_TIMEOUT`. The kernel counts them in whole seconds.
    let probe_interval = SILENCE_TIMEOUT / (PROBES + 1);
    connector.set_keepalive(Some(probe_interval));
    connector.set_keepalive_interval(Some(probe_interval));
    connector.set_keepalive_retries(Some(PROBES));

    // Without this, data in transit would be sent again for 15 minutes.
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(SILENCE_TIMEOUT));
    connector
}

/// Adds pings while a call is in progress.
fn with_pings(endpoint: Endpoint) -> Endpoint {
    let (interval, timeout) = if cfg!(target_os = "linux") {
        (PING_INTERVAL, PING_TIMEOUT)
    } else {
        // Without TCP's user timeout, the pings have to enforce `SILENCE_TIMEOUT`.
        (SILENCE_TIMEOUT / 2, SILENCE_TIMEOUT / 2)
    };
    endpoint
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(timeout)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{self, NetworkUnreachable};

    use super::*;

    const SILENT: (u64, Option<ErrorKind>) = (60_000, Some(ErrorKind::TimedOut));
    const NO_ROUTE: (u64, Option<ErrorKind>) = (0, Some(NetworkUnreachable));
    const REFUSES: (u64, Option<ErrorKind>) = (30, Some(ConnectionRefused));

    /// Simulates addresses that each answer after some milliseconds, with an error unless they
    /// accept. Returns the result of `is_refused`, and its simulated milliseconds.
    async fn ask(answers: [(u64, Option<ErrorKind>); 2]) -> (bool, u128) {
        let connections = answers.map(async |(millis, error)| {
            sleep(Duration::from_millis(millis)).await;
            match error {
                Some(kind) => Err(kind.into()),
                None => Ok(()),
            }
        });

        let started = Instant::now();
        (is_refused(connections).await, started.elapsed().as_millis())
    }

    /// Regression: only the error of the last address counted, and a silent one hid all later ones.
    #[tokio::test(start_paused = true)]
    async fn refusal_counts_next_to_an_unusable_address() {
        assert_eq!(ask([REFUSES, NO_ROUTE]).await, (true, 30));
        assert_eq!(ask([NO_ROUTE, REFUSES]).await, (true, 30));
        assert_eq!(ask([REFUSES, SILENT]).await, (true, 80));
        assert_eq!(ask([SILENT, REFUSES]).await, (true, 80));
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_listens_on_the_slower_of_its_addresses_is_not_dead() {
        assert_eq!(ask([REFUSES, (70, None)]).await, (false, 70));
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_a_refusal_is_not_dead() {
        assert_eq!(ask([NO_ROUTE, SILENT]).await, (false, 2000));
        assert_eq!(ask([SILENT, (1, None)]).await, (false, 1));
        assert_eq!(ask([SILENT, (1, Some(ConnectionReset))]).await, (false, 1));
    }
}
