//! Connections to running nodes.

use anyhow::{Context as _, Result, bail};
use raft_rocks_driver_grpc::{ClientError, ClusterClient, Tls};

use super::view::View;
use crate::args::online::{Target, TlsArgs};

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
    pub client: ClusterClient,
    pub tls: Option<Tls>,
}

impl Connection {
    pub async fn open(target: &Target) -> Result<Connection> {
        let tls = target.tls.read()?;
        let client = target.connect(tls.as_ref()).await?;
        Ok(Connection { client, tls })
    }

    pub async fn view(&mut self) -> Result<View> {
        Ok(View::fetch(&mut self.client, self.tls.as_ref()).await?)
    }
}

impl TlsArgs {
    pub fn read(&self) -> Result<Option<Tls>> {
        match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (None, None, None) => Ok(None),
            (Some(ca), Some(cert), Some(key)) => Ok(Some(Tls::read(ca, cert, key)?)),
            _ => bail!("--tls-ca, --tls-cert and --tls-key must be given together"),
        }
    }
}

impl Target {
    pub async fn connect(&self, tls: Option<&Tls>) -> Result<ClusterClient, ClientError> {
        let client = ClusterClient::connect(&self.node, tls.cloned()).await?;
        Ok(client.with_timeout(self.timeout()))
    }
}
