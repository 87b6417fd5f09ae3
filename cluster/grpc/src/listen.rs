//! A host with its transport and its port.

use std::io;
use std::sync::Arc;

use raft_rocks_driver::{ErrorKind, Host, HostOptions, StartError};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::link::TransportOptions;
use crate::server::Server;
use crate::tls::{Tls, TlsError};
use crate::transport::GrpcTransport;

/// The reason why a host does not listen.
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// The port could not be opened.
    #[doc(hidden)]
    #[error("cannot listen on {address}: {cause}; give a free HOST:PORT of this machine")]
    Bind {
        /// The address in the options.
        address: String,
        /// The system's error.
        cause: io::Error,
    },
    /// The certificate is not that of a node.
    #[doc(hidden)]
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The host could not be created.
    #[doc(hidden)]
    #[error(transparent)]
    Host(#[from] StartError),
}

impl ListenError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Bind { .. } => ErrorKind::Failed,
            Self::Tls(error) => error.kind(),
            Self::Host(error) => error.kind(),
        }
    }

    /// Returns the error of the operating system, if the port could not be opened.
    pub fn io_error(&self) -> Option<&io::Error> {
        match self {
            Self::Bind { cause, .. } => Some(cause),
            _ => None,
        }
    }
}

/// Keeps the port of a host open. After a drop, the port closes in the background.
#[derive(Debug)]
#[must_use = "the host receives nothing once this is dropped"]
pub struct Listening {
    /// The task of the server, which a drop of the set aborts.
    server: JoinSet<io::Result<()>>,
}

impl Listening {
    /// Closes the port, and returns once its address can be bound again.
    pub async fn close(mut self) {
        self.server.shutdown().await;
    }
}

/// Creates a host that sends over gRPC and listens on [`HostOptions::address`].
///
/// Its groups and connections run on [`HostOptions::runtime`], or else on the current runtime.
/// Other tasks must not block that runtime, because they would delay heartbeats.
///
/// With port 0 the system chooses a port, which [`Host::options`] then shows.
///
/// The port accepts only the packets of other hosts. For the `Cluster` service, combine
/// [`GrpcTransport`] and [`Server`] yourself.
///
/// # Errors
/// The port, the certificate or an option is unusable, or a thread did not start. Nothing keeps
/// running.
pub async fn listen(
    options: HostOptions,
    tls: Option<Tls>,
) -> Result<(Host, Listening), ListenError> {
    let address = options.address.clone();
    let listener = TcpListener::bind(&address).await;
    let listener = listener.map_err(|cause| ListenError::Bind { address, cause })?;
    listen_on(listener, options, tls)
}

/// Creates a host like [`listen`], but on an existing listener.
///
/// Other hosts connect to [`HostOptions::address`], which must lead to this listener, for instance
/// through a proxy.
///
/// # Errors
/// The port, the certificate or an option is unusable, or a thread did not start. Nothing keeps
/// running.
///
/// # Panics
/// Panics outside of a tokio runtime, unless the options name one.
pub fn listen_on(
    listener: TcpListener,
    mut options: HostOptions,
    tls: Option<Tls>,
) -> Result<(Host, Listening), ListenError> {
    if let Some(name) = options.address.strip_suffix(":0")
        && let Ok(bound) = listener.local_addr()
    {
        options.address = format!("{name}:{}", bound.port());
    }

    let runtime = options.runtime.get_or_insert_with(Handle::current).clone();
    let _entered = runtime.enter();
    let transport = Arc::new(GrpcTransport::new(
        TransportOptions::default(),
        tls.clone(),
    )?);
    let host = Host::new(transport.clone(), options)?;
    transport.report_to(host.transport_handle());

    let peers = Server::new(host.transport_handle(), tls);
    let mut server = JoinSet::new();
    server.spawn(peers.serve(listener, std::future::pending()));
    Ok((host, Listening { server }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the members sent their responses to port 0, so a join blamed its seeds.
    #[tokio::test]
    async fn host_announces_the_port_that_the_system_has_chosen() {
        let (host, _port) = listen(HostOptions::new("127.0.0.1:0"), None).await.unwrap();
        tokio::net::TcpStream::connect(&host.options().address)
            .await
            .unwrap();
    }
}
