//! Connections to running nodes.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use raft_rocks_grpc::{AdminClient, Error, ErrorKind, Tls};
use tokio::time::{Instant, sleep};

use super::view::View;
use crate::args::online::{Target, TlsArgs};
use crate::exit::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a command that connects to nodes.
pub fn block_on<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    runtime.block_on(command)
}

/// Repeats `attempt` until it succeeds, its error is not worth a retry, or the timeout of `target`
/// has passed. Prints the first reason for a retry.
pub async fn repeat<T>(
    target: &Target,
    attempt: impl AsyncFn() -> Result<T>,
    is_worth_retry: impl Fn(&anyhow::Error) -> bool,
) -> Result<T> {
    let deadline = Instant::now() + target.timeout();
    let mut has_waited = false;

    loop {
        let error = match attempt().await {
            Ok(output) => return Ok(output),
            Err(error) => error,
        };
        if !is_worth_retry(&error) || Instant::now() >= deadline {
            return Err(error);
        }

        if !has_waited {
            eprintln!("waiting for up to {:?}: {error}", target.timeout());
            has_waited = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A connection to the node that handles a command.
pub struct Connection {
    pub client: AdminClient,
    pub tls: Option<Tls>,
}

impl Connection {
    /// Connects to the node, and waits for its port if it is still starting.
    pub async fn open(target: &Target) -> Result<Connection> {
        let tls = target.tls.read()?;

        let connect = async || Ok(AdminClient::connect(&target.node, tls.as_ref()).await?);
        let is_silent =
            |error: &anyhow::Error| error.downcast_ref().is_some_and(Error::is_retryable);
        let client = match repeat(target, connect, is_silent).await {
            Ok(client) => client.with_timeout(target.timeout()),
            Err(error) => return Err(connect_error(&error.downcast()?)),
        };
        Ok(Connection { client, tls })
    }

    pub async fn view(&self) -> Result<View> {
        View::fetch(&self.client, self.tls.as_ref()).await
    }
}

impl TlsArgs {
    pub fn read(&self) -> Result<Option<Tls>> {
        match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (None, None, None) => Ok(None),
            (Some(ca), Some(cert), Some(key)) => {
                // An error of the runtime's type would count as a refusal by the cluster.
                Tls::read(ca, cert, key)
                    .map(Some)
                    .map_err(|e| anyhow!("{e}"))
            }
            _ => bail!("--tls-ca, --tls-cert and --tls-key must be given together"),
        }
    }
}

impl Target {
    pub async fn connect(&self, tls: Option<&Tls>) -> Result<AdminClient> {
        match AdminClient::connect(&self.node, tls).await {
            Ok(client) => Ok(client.with_timeout(self.timeout())),
            Err(error) => Err(connect_error(&error)),
        }
    }
}

fn connect_error(error: &Error) -> anyhow::Error {
    match error.kind() {
        ErrorKind::InvalidInput => anyhow!("--node: {error}"),
        _ => Failure::unreachable(error.to_string()),
    }
}
