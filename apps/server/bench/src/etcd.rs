//! Three nodes of etcd with default options, under which it syncs its log before it acknowledges.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use raft_rocks_testkit::cluster::Cluster;
use raft_rocks_testkit::{free_address, try_until};
use tonic::transport::{Channel, Endpoint};

use self::proto::StatusRequest;
use self::proto::kv_client::KvClient;
use self::proto::maintenance_client::MaintenanceClient;

/// The part of its protocol that the benchmark uses.
#[allow(
    missing_docs,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
pub mod proto {
    tonic::include_proto!("etcdserverpb");
}

const NODES: u64 = 3;

/// A running cluster.
pub struct Etcd {
    /// The URL at which each node serves its clients.
    pub clients: Vec<String>,
    pub processes: Cluster<PathBuf>,
}

impl Etcd {
    /// Starts a new cluster.
    pub async fn start(program: &Path, dir: &Path) -> Result<Etcd> {
        let processes = Cluster::new(dir.to_owned(), NODES)?;
        let peer_url = |number| format!("http://{}", processes.address(number));
        let members = (1..=NODES).map(|number| format!("etcd{number}={}", peer_url(number)));
        let members = Vec::from_iter(members).join(",");

        let mut clients = Vec::new();
        for number in 1..=NODES {
            let name = format!("etcd{number}");
            let client = format!("http://{}", free_address()?);
            let peer = peer_url(number);

            let mut command = Command::new(program);
            command
                .args(["--name", &name, "--logger", "zap", "--log-level", "error"])
                .args(["--listen-client-urls", &client])
                .args(["--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer])
                .args(["--initial-advertise-peer-urls", &peer])
                .args(["--initial-cluster", &members])
                .args(["--initial-cluster-state", "new"])
                .arg("--data-dir")
                .arg(processes.dir(number));
            processes.node(number).start(&mut command)?;
            clients.push(client);
        }

        for (client, node) in clients.iter().zip(processes.nodes()) {
            let leader = || async {
                status(client)
                    .await
                    .ok()
                    .filter(|status| status.leader != 0)
            };
            let found = try_until("etcd has a leader", leader).await;
            found.with_context(|| node.log())?;
        }
        Ok(Etcd { clients, processes })
    }

    /// Returns the URL of the leader.
    pub async fn leader(&self) -> Result<String> {
        for client in &self.clients {
            let status = status(client).await?;
            let id = status.header.map(|header| header.member_id);
            if id == Some(status.leader) {
                return Ok(client.clone());
            }
        }
        None.context("etcd has no leader")
    }
}

async fn status(url: &str) -> Result<proto::StatusResponse> {
    let mut client = MaintenanceClient::new(channel(url).await?);
    Ok(client.status(StatusRequest {}).await?.into_inner())
}

pub async fn connect(url: &str) -> Result<KvClient<Channel>> {
    Ok(KvClient::new(channel(url).await?))
}

async fn channel(url: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(url.to_owned())?.tcp_nodelay(true);
    Ok(endpoint.connect().await?)
}
