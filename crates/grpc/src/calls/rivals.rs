//! A member's search for a cluster that has replaced its own, or to which its own has to yield.
//! [`Succession`](crate::shared::succession::Succession) has the rule.

use std::pin::pin;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::probe::{probe_all, probe_occupant, probe_seeds};
use crate::error::{Error, Result};
use crate::generated::peer::{Contact, ProbeResponse};
use crate::net::connector::CONNECT_TIMEOUT;
use crate::shared::Shared;

const TICKS_PER_ROUND: u32 = 3;

/// Waits until the node is a member, and then looks for rivals once per round. Returns the error
/// with which the node has to stop.
pub(super) async fn watch(shared: &Arc<Shared>) -> Error {
    // A node has its identity before it publishes its first view as a member.
    let mut views = shared.published.watch_view();
    let _ = views.wait_for(|view| view.raft.is_some()).await;

    // A sole voter refuses commands until its first round ends, but silent nodes must not hold it
    // up for longer than an election would.
    let mut first_round = pin!(run_round(shared));
    let mut result = match timeout(shared.options.election_timeout(), &mut first_round).await {
        Ok(result) => result,
        Err(_) => {
            *shared.intake.rival.lock() = None;
            first_round.await
        }
    };

    loop {
        if let Err(replacement) = result {
            return replacement;
        }
        sleep(shared.options.tick * TICKS_PER_ROUND).await;
        result = run_round(shared).await;
    }
}

/// Fails if a forced cluster has replaced this one. Otherwise decides whether the node yields.
async fn run_round(shared: &Arc<Shared>) -> Result<()> {
    check_members(shared).await?;

    let rival = if shared.is_provisional() {
        find_rival(shared).await
    } else {
        None
    };
    *shared.intake.rival.lock() = rival;
    Ok(())
}

/// Describes the conflict if this node is the only member of its cluster, and a seed or a former
/// member that calls it has the leader of another one.
pub(super) async fn find_rival(shared: &Arc<Shared>) -> Option<String> {
    // The cluster of a removed node is meant to run next to its former one.
    let table = shared.table();
    if table.replicas.len() > 1 || table.needs_invitation {
        return None;
    }

    // A caller that waits for a silent node pauses for the timeout of that probe.
    let call_age = shared.options.silence_timeout() + CONNECT_TIMEOUT;
    let mut addresses = shared.succession.retain_former_callers(call_age);
    addresses.extend_from_slice(&shared.options.seeds);
    addresses.sort();
    addresses.dedup();

    let own_cluster = &shared.own.identity.get()?.cluster;
    for probed in probe_seeds(shared, &addresses).await {
        if let Ok(response) = probed.response
            && response.leader.is_some()
            && response.cluster != *own_cluster
        {
            return Some(format!(
                "it is alone in its cluster, while the node at {} works in cluster {:.32}; correct \
                 the seeds, or stop the nodes of one cluster",
                response.address, response.cluster
            ));
        }
    }
    None
}

/// Probes the addresses of the unconfirmed members, and exchanges the lineage with them. Fails if
/// the successor of this cluster runs at one of them.
async fn check_members(shared: &Arc<Shared>) -> Result<()> {
    let Some(identity) = shared.own.identity.get() else {
        return Ok(());
    };

    let mut probes = JoinSet::new();
    for member in other_members(shared) {
        if !shared.succession.is_confirmed(member.id) {
            let shared = Arc::clone(shared);
            probes.spawn(async move { (probe_occupant(&shared, &member).await, member) });
        }
    }

    while let Some(answer) = probes.join_next().await {
        // The links already log the nodes that cannot be reached, or have another cluster.
        let Ok((Ok(response), member)) = answer else {
            continue;
        };
        if response.cluster != identity.cluster {
            continue;
        }

        if response.successor.is_empty() {
            shared.succession.confirm(member.id);
            shared.succession.learn(response.lineage);
        } else if !has_left(shared, &member).await {
            return Err(Error::succeeded(
                &identity.cluster,
                &response.successor,
                &member,
            ));
        }
    }
    Ok(())
}

/// Returns whether another member knows that `member` has moved or was removed. This node's table
/// is outdated then, and the node at that address says nothing about the cluster.
async fn has_left(shared: &Arc<Shared>, member: &Contact) -> bool {
    let mut probes = probe_all(shared, &[], &other_members(shared));
    let search = async {
        while let Some(answers) = probes.join_next().await {
            for probed in answers.unwrap_or_default() {
                if probed
                    .response
                    .is_ok_and(|response| is_outdated(member, &response))
                {
                    return true;
                }
            }
        }
        false
    };

    // The search ends before a node that has just started can win an election.
    let patience = shared.options.election_timeout() / 2;
    timeout(patience, search).await.unwrap_or(false)
}

/// Returns whether the answer of a member proves that `contact` is no longer valid.
fn is_outdated(contact: &Contact, response: &ProbeResponse) -> bool {
    match response.members.iter().find(|known| known.id == contact.id) {
        Some(known) => known.address_version > contact.address_version,
        None => contact.id < response.next_id,
    }
}

/// Returns the newest contacts of the members in the table, apart from this node's address.
fn other_members(shared: &Shared) -> Vec<Contact> {
    let address_book = shared.address_book.lock();
    let members = address_book.table().members();
    Vec::from_iter(
        members
            .filter_map(|replica| address_book.contact(replica.id))
            .filter(|contact| contact.address != shared.options.address),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_table_outdates_a_contact() {
        let contact = |id, address_version| Contact {
            id,
            address_version,
            ..Contact::default()
        };
        let response = ProbeResponse {
            members: vec![contact(1, 1)],
            next_id: 3,
            ..ProbeResponse::default()
        };

        assert!(is_outdated(&contact(1, 0), &response), "moved");
        assert!(is_outdated(&contact(2, 0), &response), "removed");
        assert!(!is_outdated(&contact(1, 1), &response), "unchanged");
        assert!(!is_outdated(&contact(1, 2), &response), "moved later");
        assert!(!is_outdated(&contact(3, 0), &response), "joined later");
    }
}
