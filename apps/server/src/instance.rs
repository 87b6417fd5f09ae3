//! The life of a node.
//!
//! A start binds the ports for clients, opens the store, and then listens. The servers answer from
//! then on, also while the node waits for its cluster. A stop has the reverse order: the requests in
//! progress end, and then the node hands over its lead and closes its store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use metrics_exporter_prometheus::PrometheusHandle;
use raft_rocks_grpc::{ErrorKind, Node, Phase};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::kv::Strings;
use crate::members::Addresses;
use crate::port::Port;
use crate::service::{Service, describe_phase};
use crate::{http, resp};

/// The time in which the store has to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(45);

/// Runs a node until `signalled` is cancelled, or the node stops by itself. A removal is no
/// failure, or a service manager would keep restarting the node.
pub async fn run(
    mut config: Config,
    metrics: PrometheusHandle,
    signalled: CancellationToken,
) -> anyhow::Result<()> {
    loop {
        let node = serve(&config, &metrics, &signalled).await?;
        let Err(cause) = node.with_timeout(CLOSE_TIMEOUT).shutdown().await else {
            return Ok(());
        };

        match cause.kind() {
            ErrorKind::Removed if config.alone_when_removed && !signalled.is_cancelled() => {
                log::warn!("this node was removed, and continues as a new single-node cluster");

                let status = node.status();
                let (cluster, number) = status.cluster.zip(status.number).ok_or(cause)?;
                config.force_new_cluster = Some(format!("{cluster}/{number}"));
                config.number = Some(number);
            }
            // A replaced store is out of date, so it never continues alone.
            ErrorKind::Removed | ErrorKind::Replaced => {
                log::warn!("shutting down: {cause}");
                if config.starts_alone() {
                    log::warn!(
                        "to return with an empty directory, add --await-invitation; otherwise this \
                         node would create a cluster of its own"
                    );
                }
                return Ok(());
            }
            _ => return Err(cause).context("the node has stopped"),
        }
    }
}

/// Starts a node, and serves its clients until the signal or the node's stop. Returns the node,
/// which then has no clients.
async fn serve(
    config: &Config,
    metrics: &PrometheusHandle,
    signalled: &CancellationToken,
) -> anyhow::Result<Node<Strings>> {
    let ports = Ports::bind(config).await?;
    let addresses = ports.addresses(config)?;
    let tls = config.read_tls()?;

    let options = config.node_options(tls.clone());
    let options = options.metadata(addresses.to_metadata());
    let node = Node::start(&config.dir, Strings, options).await?;

    let service = Service::new(node.clone(), config.clone(), tls);
    let stop = signalled.child_token();
    let servers = ports.serve(service, metrics, &stop)?;

    log_addresses(&addresses, &node.status().address);
    stop.run_until_cancelled(follow_phases(&node, config)).await;

    stop.cancel();
    servers.join_all().await;
    Ok(node)
}

/// Creates a cluster if the flags call for it, and logs each phase until the node has stopped.
async fn follow_phases(node: &Node<Strings>, config: &Config) {
    if config.starts_alone() && node.status().phase == Phase::Empty {
        log::info!("creating a cluster, unless an existing one calls this node within 40 ticks");

        // After a refusal, the node keeps waiting, so that a member can invite it.
        if let Err(refusal) = node.with_timeout(Duration::MAX).init().await {
            log::warn!("no cluster was created: {refusal}");
        }
    }

    let mut logged = None;
    while let Ok(status) = node.wait_for(|status| Some(status.phase) != logged).await {
        log::info!("state of this node: {}", describe_phase(status.phase));
        logged = Some(status.phase);

        // A watch of the status would wake this task for each command.
        if status.phase == Phase::Running {
            break;
        }
    }

    // The caller gets the cause from the shutdown.
    let _ = node.stopped().await;
}

fn log_addresses(addresses: &Addresses, peer_address: &str) {
    log::info!("other nodes reach this one at {peer_address}");
    if let Some(address) = &addresses.redis {
        log::info!("Redis clients reach it at {address}");
    }
    if let Some(address) = &addresses.http {
        log::info!("its status page is http://{address}/");
    }
}

pub struct Ports {
    redis: Port,
    http: Option<Port>,
}

impl Ports {
    pub async fn bind(config: &Config) -> anyhow::Result<Self> {
        let bind = async |flag: &str, address: &str| {
            Port::bind(address).await.with_context(|| {
                format!("cannot listen on {address}; give {flag} a free port of this machine")
            })
        };

        let redis = bind("--listen", &config.listen).await?;
        let http = match config.http_listen() {
            Some(address) => Some(bind("--http-listen", address).await?),
            None => None,
        };
        Ok(Ports { redis, http })
    }

    /// Listens, and spawns the servers of both protocols, which run until `stop`.
    pub fn serve(
        self,
        service: Service,
        metrics: &PrometheusHandle,
        stop: &CancellationToken,
    ) -> anyhow::Result<JoinSet<()>> {
        let service = Arc::new(service);
        let mut servers = JoinSet::new();

        let listener = self.redis.listen().context("cannot listen on --listen")?;
        servers.spawn(resp::serve(listener, Arc::clone(&service), stop.clone()));
        if let Some(port) = self.http {
            let listener = port.listen().context("cannot listen on --http-listen")?;
            servers.spawn(http::serve(
                listener,
                service,
                metrics.clone(),
                stop.clone(),
            ));
        }
        Ok(servers)
    }

    /// Returns the addresses that the node publishes.
    pub fn addresses(&self, config: &Config) -> anyhow::Result<Addresses> {
        let published = |given: &Option<String>, port: &Port| match given {
            Some(address) => Ok(address.clone()),
            None => port.address().map(|address| address.to_string()),
        };

        let redis = Some(published(&config.client_advertise, &self.redis)?);
        let http = match &self.http {
            Some(port) => Some(published(&config.http_advertise, port)?),
            None => None,
        };
        Ok(Addresses { redis, http })
    }
}
