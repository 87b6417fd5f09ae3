//! TCP connections that fail when the receiver's machine vanishes.
//!
//! The kernel detects a vanished machine with TCP keepalive. Frequent HTTP/2 pings would detect it
//! too, but servers and proxies built on gRPC's C core end a connection after a few pings without
//! data (`too_many_pings`). They tolerate one ping in 5 minutes. Such rare pings find the failures
//! that a kernel cannot see: a process that hangs, or a dead machine behind a proxy.

use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use tonic::transport::Endpoint;

/// The interval of HTTP/2 pings. It exceeds gRPC's minimum of 5 minutes, so that the delay of one
/// ping does not make the next one seem early.
const PING_INTERVAL: Duration = Duration::from_secs(330);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of unanswered TCP probes after which an idle connection fails.
const PROBES: u32 = 3;

/// Returns a connector whose connections fail once the receiver's kernel has not responded for
/// `timeout`, whether data is in transit or not. `connect_timeout` limits a TCP connection, not the
/// resolution of names.
pub(crate) fn connector(connect_timeout: Duration, timeout: Duration) -> HttpConnector {
    let mut connector = HttpConnector::new();
    // tonic adds TLS itself.
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));

    // The idle time before the first probe and the wait after each probe add up to `timeout`. The
    // kernel counts them in whole seconds.
    let probe_interval = (timeout / (PROBES + 1)).max(Duration::from_secs(1));
    connector.set_keepalive(Some(probe_interval));
    connector.set_keepalive_interval(Some(probe_interval));
    connector.set_keepalive_retries(Some(PROBES));

    // Without this, data in transit would be sent again for 15 minutes.
    #[cfg(target_os = "linux")]
    connector.set_tcp_user_timeout(Some(timeout));
    connector
}

/// Adds pings while a call is in progress. `timeout` is that of [`connector`].
pub(crate) fn with_pings(endpoint: Endpoint, timeout: Duration) -> Endpoint {
    let (interval, timeout) = if cfg!(target_os = "linux") {
        (PING_INTERVAL, PING_TIMEOUT)
    } else {
        // Without TCP's user timeout, the pings have to enforce `timeout`.
        (timeout / 2, timeout / 2)
    };
    endpoint
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(timeout)
}
