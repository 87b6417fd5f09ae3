//! Checks before a node starts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::ValueEnum as _;
use nix::unistd::Uid;
use raft_rocks::internal::ForeignKind;
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::tools::{Contents, classify};
use raft_rocks_grpc::Party;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::marker::Marker;
use crate::service::address::PublishedAddresses;
use crate::settings::config::{Backend, Config, Settings};
use crate::status::NodeStatus;

/// How long a start waits for a port that is in use.
const BIND_TIMEOUT: Duration = Duration::from_secs(3);
const BIND_PAUSE: Duration = Duration::from_millis(20);

const ROOT_UID: u32 = 0;

/// Listens on `address`, and waits briefly if the port is in use.
///
/// A closed listener keeps its port while a child process that has inherited it is starting. The
/// listener of a killed process also keeps its port for a moment.
pub(super) async fn bind(address: &str, flag: &str) -> anyhow::Result<TcpListener> {
    let deadline = Instant::now() + BIND_TIMEOUT;
    let bound = loop {
        match TcpListener::bind(address).await {
            Err(e) if e.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                sleep(BIND_PAUSE).await;
            }
            bound => break bound,
        }
    };

    bound.with_context(|| {
        format!("{flag} {address}: cannot listen; give a free HOST:PORT of this machine")
    })
}

/// Warns if other machines can reach an address of a node that has no tokens.
pub(super) fn warn_if_exposed(flag: &str, address: SocketAddr) {
    if !address.ip().is_loopback() {
        tracing::warn!(
            "{flag} {address} accepts other machines without authentication; consider \
             --auth-token-file"
        );
    }
}

/// Refuses an address for nodes that other machines reach without TLS, unless an option allows it.
pub(super) fn check_peer_exposure(settings: &Settings, peers: SocketAddr) -> anyhow::Result<()> {
    let config = &settings.config;
    ensure!(
        settings.tls.is_some() || config.insecure || peers.ip().is_loopback(),
        "--peer-listen {peers} would accept any machine as a node; give --tls-ca, --tls-cert \
         and --tls-key (see `raft-rocks-server certs`), or --insecure in a trusted network"
    );
    Ok(())
}

/// Refuses to send plain text to other machines, unless an option allows it.
pub(super) fn check_peer_addresses(settings: &Settings, own: &str) -> anyhow::Result<()> {
    let seeds = settings
        .config
        .join
        .iter()
        .map(|seed| ("--join", seed.as_str()));
    for (flag, address) in seeds.chain([("--advertise", own)]) {
        ensure!(
            settings.tls.is_some() || settings.config.insecure || is_loopback(address),
            "{flag} {address} is no HOST:PORT on loopback; give --tls-ca, --tls-cert and --tls-key \
             (see `raft-rocks-server certs`), or --insecure in a trusted network"
        );
    }
    Ok(())
}

pub(super) fn is_loopback(address: &str) -> bool {
    let socket = address.parse::<SocketAddr>();
    address.starts_with("localhost:") || socket.is_ok_and(|socket| socket.ip().is_loopback())
}

/// Refuses addresses for clients that other machines reach without TLS, unless an option allows it.
pub(super) fn check_client_exposure(
    settings: &Settings,
    clients: SocketAddr,
    http: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let config = &settings.config;
    for (flag, address) in [("--listen", Some(clients)), ("--http-listen", http)] {
        if let Some(address) = address
            && !address.ip().is_loopback()
        {
            ensure!(
                settings.client_tls.is_some() || config.insecure_clients,
                "{flag} {address} would transfer data and tokens without encryption; give \
                 --client-tls-cert and --client-tls-key (see `raft-rocks-server certs`), or \
                 --insecure-clients in a trusted network or behind a TLS proxy"
            );
        }
    }
    Ok(())
}

/// Returns the id on which `--id` and the certificate agree.
pub(super) fn resolve_id(settings: &Settings) -> anyhow::Result<Option<u64>> {
    let id = settings.config.id;
    let Some(tls) = &settings.tls else {
        return Ok(id);
    };

    let Party::Node(certified) = tls.party() else {
        bail!("--tls-cert belongs to a client; create one for the node");
    };
    if let Some(id) = id
        && id != certified
    {
        bail!("--tls-cert belongs to node {certified}, not to --id {id}; correct one of them");
    }
    Ok(Some(certified))
}

/// Returns the address that the node publishes: the `given` value of `flag`, or else the `bound`
/// address. Refuses a wildcard, to which other machines cannot connect.
pub(super) fn advertised(
    given: Option<&str>,
    bound: SocketAddr,
    flag: &str,
) -> anyhow::Result<String> {
    let address = given.map_or_else(|| bound.to_string(), str::to_owned);
    let host_and_port = address.rsplit_once(':');
    let port = host_and_port.and_then(|(_, port)| port.parse::<u16>().ok());
    let (Some((host, _)), Some(1..)) = (host_and_port, port) else {
        bail!("{flag} {address}: invalid address; give HOST:PORT");
    };

    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    ensure!(
        !host.is_empty() && !ip.is_ok_and(|ip| ip.is_unspecified()),
        "{address} is not reachable from other machines; give {flag} HOST:PORT"
    );
    Ok(address)
}

/// Refuses a data directory that is a store itself or holds other data. Also refuses to run as root
/// on the store of another user.
pub(super) fn check_directory(config: &Config) -> anyhow::Result<()> {
    let dir = &config.dir;
    let name = dir.display();
    check_contents(dir)
        .and_then(|()| check_markers(config))
        .with_context(|| format!("--dir {name}"))?;

    let database = dir.join("store").join("db");
    let metadata = database.metadata().or_else(|_| dir.metadata());
    let owner = metadata.map_or(ROOT_UID, |metadata| metadata.uid());
    ensure!(
        owner == ROOT_UID || !Uid::effective().is_root(),
        "--dir {name}: the store belongs to user {owner}, who could not use the files that root creates; run \
         the server with `sudo -u '#{owner}'`, or change the store's owner"
    );
    Ok(())
}

/// Refuses a directory with other data, without changing it. A new store would hide that data.
fn check_contents(dir: &Path) -> anyhow::Result<()> {
    let store = dir.join("store");
    let has_store = classify(&store)?.has_store(&store)?;
    ensure!(
        !is_of_former_server(dir),
        "it belongs to an earlier version of the server, whose format this one cannot read; start \
         a new cluster in empty directories, and copy the keys with a client"
    );
    if has_store {
        return Ok(());
    }

    match classify(dir)? {
        Contents::Store => bail!(
            "it is a store itself; move its contents to {}",
            store.display()
        ),
        // An inner store is a copy or was moved aside. A taken name matters only in the store's own
        // directory.
        Contents::Foreign {
            kind: ForeignKind::InnerStore | ForeignKind::TakenName,
            ..
        } => Ok(()),
        other => Ok(other.has_store(dir).map(drop)?),
    }
}

/// Refuses a member with another backend than before, or without a store and a way to get one.
fn check_markers(config: &Config) -> anyhow::Result<()> {
    for &backend in Backend::value_variants() {
        ensure!(
            backend == config.backend || !Marker::member(&config.dir, backend).exists(),
            "its node belongs to a cluster with another backend; give --backend {}",
            backend.name()
        );
    }

    let marker = Marker::member(&config.dir, config.backend);
    if !marker.exists() || config.expects_cluster() {
        return Ok(());
    }

    let store = config.dir.join("store");
    ensure!(
        classify(&store)?.has_store(&store)?,
        "its node has lost its store; list the other members in --join, restore a backup to {}, or \
         delete {} for a new cluster without data",
        store.display(),
        marker.path().display()
    );
    Ok(())
}

/// Explains a failed join if no other member has this node's backend. The node has then refused
/// their snapshot.
pub(super) fn check_backend(config: &Config, status: &NodeStatus) -> anyhow::Result<()> {
    let others = status
        .members
        .iter()
        .filter(|member| !status.is_own(member));
    let backends = Vec::from_iter(others.map(|member| PublishedAddresses::of(member).backend));

    if let Some(expected) = backends.first() {
        ensure!(
            backends
                .iter()
                .any(|backend| backend == config.backend.name()),
            "the cluster has another backend; start this node again with --backend {expected}"
        );
    }
    Ok(())
}

/// Recognises the earlier format by its record of the member, or in a backup by its family.
fn is_of_former_server(dir: &Path) -> bool {
    if dir.join("member.toml").exists() {
        return true;
    }

    // The open reports a database that cannot be read.
    let database = dir.join("store/db");
    let families = || DB::list_cf(&Options::default(), &database).unwrap_or_default();
    database.join("CURRENT").is_file() && families().iter().any(|family| family == "raft-driver")
}

/// Creates a directory that only this user can read. New parents follow the umask.
pub(super) fn create_private(dir: &Path) -> anyhow::Result<()> {
    let parents = dir.parent().map_or(Ok(()), std::fs::create_dir_all);
    let created = parents.and_then(|()| {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
    });
    created.with_context(|| format!("--dir {}: cannot create it", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a restart failed if another thread was starting a program at that moment.
    #[tokio::test]
    async fn bind_waits_for_a_port_that_is_released_soon() {
        let address = raft_rocks_testkit::free_address().unwrap().to_string();
        let inherited = TcpListener::bind(&address).await.unwrap();

        let release = async { drop(inherited) };
        let (bound, ()) = tokio::join!(biased; bind(&address, "--listen"), release);
        bound.unwrap();
    }
}
