//! Connections to running nodes.

use anyhow::{Context as _, Result, anyhow, bail};
use raft_rocks_grpc::{AdminClient, ErrorKind, Tls};

use super::view::View;
use crate::args::online::{Target, TlsArgs};
use crate::exit::Failure;

/// Runs a command that connects to nodes.
pub fn block_on<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    runtime.block_on(command)
}

/// A connection to the node that handles a command.
pub struct Connection {
    pub client: AdminClient,
    pub tls: Option<Tls>,
}

impl Connection {
    pub async fn open(target: &Target) -> Result<Connection> {
        let tls = target.tls.read()?;
        let client = target.connect(tls.as_ref()).await?;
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
            Err(e) if e.kind() == ErrorKind::InvalidInput => bail!("--node: {e}"),
            Err(e) => Err(Failure::unreachable(e.to_string())),
        }
    }
}
