//! Probes, which ask other nodes for their cluster and its leader.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::error::{Error, ErrorKind, Result, is_tls_failure};
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, ProbeRequest, ProbeResponse};
use crate::net::connector::{CONNECT_TIMEOUT, channel, channel_to_socket};
use crate::net::resolver::{cannot_resolve, check_is_known, lookup};
use crate::options::Options;
use crate::shared::Shared;
use crate::shared::own_member::ANY_RECEIVER;

/// The answer from one address of a seed, or from a member.
pub(super) struct Probed {
    /// The seed, or the address of the member.
    pub address: String,
    pub target: Target,
    pub response: Result<ProbeResponse>,
}

/// The receiver of a probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The member with this number, which its certificate has proved.
    Member(u64),
    /// One IP address and port of a seed.
    Socket(SocketAddr),
    /// A seed whose name has no address, such as that of a deleted pod.
    UnknownName,
    /// A seed that was not asked, because the resolver has failed.
    Unresolved,
}

/// Probes all addresses of each seed and all members concurrently, apart from this node's own
/// address. Each task returns the answers of one seed or member.
///
/// A probe of a member names the receiver's Raft id, which makes the receiver record this node's
/// address. A probe of a seed does not: this node may run on a copied directory with the seeds of
/// the original, whose address must not be replaced.
pub(super) fn probe_all(
    shared: &Arc<Shared>,
    seeds: &[String],
    members: &[Contact],
) -> JoinSet<Vec<Probed>> {
    let own_address = &shared.options.address;
    let mut probes = JoinSet::new();

    for seed in seeds.iter().filter(|seed| *seed != own_address) {
        probes.spawn(probe_seed(Arc::clone(shared), seed.clone()));
    }
    for member in members {
        if member.address != *own_address {
            probes.spawn(member_answers(Arc::clone(shared), member.clone()));
        }
    }
    probes
}

/// Returns the answers from all addresses of the seeds. They are sorted, so that each attempt
/// reports the same error.
pub(super) async fn probe_seeds(shared: &Arc<Shared>, seeds: &[String]) -> Vec<Probed> {
    let by_seed = probe_all(shared, seeds, &[]).join_all().await;

    let mut answers = Vec::from_iter(by_seed.into_iter().flatten());
    answers.sort_by(|a, b| (&a.address, a.target).cmp(&(&b.address, b.target)));
    answers
}

async fn member_answers(shared: Arc<Shared>, member: Contact) -> Vec<Probed> {
    vec![Probed {
        response: probe_member(&shared, &member).await,
        target: Target::Member(member.number),
        address: member.address,
    }]
}

pub(super) async fn probe_member(shared: &Shared, member: &Contact) -> Result<ProbeResponse> {
    let address = &member.address;
    let channel = channel(address, shared.options.tls.as_ref(), Some(member.number));
    probe(shared, channel, address, member.id).await
}

/// Probes the node at a member's address, which can have the certificate of any number.
pub(super) async fn probe_occupant(shared: &Shared, member: &Contact) -> Result<ProbeResponse> {
    let address = &member.address;
    let channel = channel(address, shared.options.tls.as_ref(), None);
    probe(shared, channel, address, member.id).await
}

/// Probes each address of a seed's name.
///
/// A name such as `localhost` also has addresses in an IP family that the nodes do not use. The
/// result therefore omits a family in which no node has answered, if one has in the other family.
async fn probe_seed(shared: Arc<Shared>, seed: String) -> Vec<Probed> {
    let not_asked = |target, error| {
        vec![Probed {
            address: seed.clone(),
            target,
            response: Err(error),
        }]
    };

    let sockets = match resolve(&shared.options, &seed).await {
        Ok(sockets) => sockets,
        Err(error) => return not_asked(Target::Unresolved, error),
    };
    if let Err(error) = check_is_known(&seed, &sockets) {
        return not_asked(Target::UnknownName, error);
    }

    let mut probes = JoinSet::new();
    for socket in BTreeSet::from_iter(sockets) {
        probes.spawn(probe_socket(Arc::clone(&shared), seed.clone(), socket));
    }
    let mut answers = probes.join_all().await;

    let is_ipv4 = |probed: &Probed| matches!(probed.target, Target::Socket(SocketAddr::V4(_)));
    let answered = answers.iter().filter(|probed| probed.response.is_ok());
    let used_families = BTreeSet::from_iter(answered.map(is_ipv4));
    if !used_families.is_empty() {
        answers.retain(|probed| used_families.contains(&is_ipv4(probed)));
    }
    answers
}

async fn probe_socket(shared: Arc<Shared>, seed: String, socket: SocketAddr) -> Probed {
    let channel = channel_to_socket(&seed, socket, shared.options.tls.as_ref());
    let label = if seed == socket.to_string() {
        seed.clone()
    } else {
        format!("{seed} ({socket})")
    };

    Probed {
        address: seed,
        target: Target::Socket(socket),
        response: probe(&shared, channel, &label, ANY_RECEIVER).await,
    }
}

/// Makes one call. Its errors name the receiver as `label`.
async fn probe(
    shared: &Shared,
    channel: Result<Channel>,
    label: &str,
    receiver: u64,
) -> Result<ProbeResponse> {
    shared.options.check_reaches(None)?;

    let identity = shared.own.identity.get();
    let request = ProbeRequest {
        header: identity.map(|identity| identity.header_to(receiver)),
        instance: shared.own.instance.clone(),
        lineage: shared.succession.lineage().cloned(),
    };

    match timeout(CONNECT_TIMEOUT, PeerClient::new(channel?).probe(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if is_tls_failure(&status) => {
            Err(Error::from_status(label, &status).with_kind(ErrorKind::PermissionDenied))
        }
        Ok(Err(status)) => Err(Error::from_status(label, &status).without_effect()),
        Err(_) => Err(Error::unavailable(format!("{label} does not respond"))),
    }
}

/// Returns the result of [`lookup`], unless a test has set one.
pub(super) async fn resolve(options: &Options, address: &str) -> Result<Vec<SocketAddr>> {
    match options.hosts.get(address) {
        Some(Some(sockets)) => Ok(sockets.clone()),
        Some(None) => Err(cannot_resolve(address, "no name server responds")),
        None => lookup(address).await,
    }
}
