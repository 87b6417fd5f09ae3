//! Probes, which ask other nodes for their cluster and its leader.

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, ProbeRequest, ProbeResponse};
use crate::net::connector::{CONNECT_TIMEOUT, channel};
use crate::shared::{ANY_RECEIVER, Shared};

/// The address of a probed node, and its response.
pub(super) type Probed = (String, Result<ProbeResponse>);

/// Starts a concurrent probe of each seed and member, except those at this node's own address.
///
/// A probe of a member names the receiver's Raft id, which makes the receiver record this node's
/// address. A probe of a seed does not: this node may run on a copied directory with the seeds of
/// the original, whose address must not be replaced.
pub(super) fn probe_all(shared: &Shared, seeds: &[String], members: &[Contact]) -> JoinSet<Probed> {
    let seeds = seeds.iter().map(|address| (address, None));
    let members = members.iter().map(|member| (&member.address, Some(member)));

    let mut probes = JoinSet::new();
    for (address, member) in seeds.chain(members) {
        if *address == shared.options.address {
            continue;
        }

        let receiver = member.map_or(ANY_RECEIVER, |member| member.id);
        let request = ProbeRequest {
            header: shared
                .identity
                .get()
                .map(|identity| identity.header_to(receiver)),
            instance: shared.instance.clone(),
        };
        let channel = channel(
            address,
            shared.options.tls.as_ref(),
            member.map(|member| member.number),
        );

        let address = address.clone();
        probes.spawn(async move {
            let response = async {
                match timeout(CONNECT_TIMEOUT, PeerClient::new(channel?).probe(request)).await {
                    Ok(Ok(response)) => Ok(response.into_inner()),
                    Ok(Err(status)) => Err(Error::from_status(&address, &status).without_effect()),
                    Err(_) => Err(Error::unavailable(format!("{address} does not respond"))),
                }
            };
            let response = response.await;
            (address, response)
        });
    }
    probes
}
