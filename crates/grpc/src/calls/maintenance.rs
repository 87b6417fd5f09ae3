//! The background task of a node.
//!
//! An empty node tries to join. A member with a leader publishes its address and metadata. A member
//! probes its seeds and the other members in these cases:
//! - It knows no leader. The others may have moved, lack its address, or have removed it.
//! - It is the only member. It warns of seeds that have another cluster, and so will never join it.
//!
//! The search for [`rivals`] has its own rounds, which never wait for a request to the leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::attempt::Call;
use super::joining::try_join;
use super::probe::{Probed, Target, probe_all};
use super::rivals;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::{Edit, Replica};
use crate::net::rate_limited_log::RateLimitedLog;
use crate::options::DEFAULT_TIMEOUT;
use crate::shared::Shared;
use crate::shared::own_member::Identity;
use crate::status::Phase;

const TICKS_PER_ROUND: u32 = 3;
/// The least time between two warnings, unless their kinds differ.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Spaces out the rounds in which a member asks the others. Each such round connects to all of
/// them, which would prolong an outage that stems from overload.
#[derive(Default)]
struct Backoff {
    /// The rounds since the member has begun to ask.
    rounds: u64,
    next_round: u64,
}

impl Backoff {
    /// The interval is the age of the outage divided by this, so an election is noticed soon.
    const AGE_DIVISOR: u64 = 4;
    const INTERVAL_ROUNDS_MAX: u64 = 10;

    /// Counts a round, and returns whether the member may ask in it.
    fn take_turn(&mut self) -> bool {
        self.rounds += 1;
        if self.rounds < self.next_round {
            return false;
        }

        let interval = (self.rounds / Self::AGE_DIVISOR).min(Self::INTERVAL_ROUNDS_MAX);
        self.next_round = self.rounds + interval;
        true
    }
}

/// Runs until the node learns of its removal, or of its own or its cluster's replacement. Returns
/// that error.
pub(crate) async fn run(shared: &Arc<Shared>) -> Error {
    tokio::select! {
        removal = run_rounds(shared) => removal,
        replacement = rivals::watch(shared) => replacement,
    }
}

/// Tries to join, or maintains the membership, once per round, and logs the failures.
async fn run_rounds(shared: &Arc<Shared>) -> Error {
    let unavailable_log = RateLimitedLog::new(WARNING_INTERVAL);
    let refusal_log = RateLimitedLog::new(WARNING_INTERVAL);
    let mut backoff = Backoff::default();

    loop {
        let call = Call::new(shared, DEFAULT_TIMEOUT);
        let identity = shared.own.identity.get();
        let is_member = identity.is_some();
        let result = match identity {
            Some(identity) => keep_membership(&call, identity, &mut backoff).await,
            None if shared.phase() == Phase::Empty => try_join(&call).await,
            None => Ok(()),
        };

        if let Err(error) = result.map_err(Error::without_effect) {
            let warning = || format!("the node at {} waits: {error}", shared.options.address);
            match error.kind() {
                // An empty node with a retired number waits for its readmission.
                ErrorKind::Removed | ErrorKind::Replaced if is_member => return error,
                // The node has got a cluster, or has stopped, during this round.
                ErrorKind::AlreadyExists | ErrorKind::Stopped => {}
                ErrorKind::Unavailable => unavailable_log.warn(warning),
                _ => refusal_log.warn(warning),
            }
        }
        sleep(shared.options.tick * TICKS_PER_ROUND).await;
    }
}

/// Does one round of a member's work: publishes the node's address and metadata, and probes the
/// other nodes unless it is in touch with them.
async fn keep_membership(call: &Call, identity: &Identity, backoff: &mut Backoff) -> Result<()> {
    let shared = &call.shared;
    let table = shared.table();
    let has_leader = shared.published.leader().is_some();
    let own_replica = table
        .members()
        .find(|replica| replica.id == identity.contact.id);

    if has_leader && let Some(replica) = own_replica {
        // The next round retries a failed attempt.
        if let Err(error) = publish(call, identity, replica).await {
            log::info!("cannot publish the node's address and metadata: {error}");
        }
    }

    let is_sole_member = table.replicas.len() == 1;
    let is_in_touch = has_leader && own_replica.is_some() && !is_sole_member;
    if is_in_touch {
        *backoff = Backoff::default();
    } else if backoff.take_turn() {
        ask_others(shared, identity).await?;
    }
    Ok(())
}

/// Asks the leader to store this node's address and metadata, unless `replica` already has them.
async fn publish(call: &Call, identity: &Identity, replica: &Replica) -> Result<()> {
    let metadata = call.shared.own.metadata.lock().clone();
    if replica.contact() == *identity.contact && replica.metadata == metadata {
        return Ok(());
    }

    let edit = Edit {
        kind: Some(EditKind::Publish(metadata)),
    };
    call.on_leader(Action::Edit(edit)).await.map(drop)
}

/// Probes the seeds and the members, and exchanges addresses with them.
///
/// Fails if a leader reports this node's removal or replacement, or if a node has another cluster.
async fn ask_others(shared: &Arc<Shared>, identity: &Identity) -> Result<()> {
    let members = shared.address_book.lock().contacts();

    // A seed at a member's address is asked twice, because another member may run there by now.
    let mut probes = probe_all(shared, &shared.options.seeds, &members);
    let mut result = Ok(());

    while let Some(answers) = probes.join_next().await {
        for probed in answers.unwrap_or_default() {
            match use_answer(shared, identity, probed) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::InvalidInput => result = Err(error),
                Err(removal) => return Err(removal),
            }
        }
    }
    result
}

/// Adds the addresses in the answer to one probe to the address book.
///
/// Fails if the answer reports this node's removal or replacement, or comes from another cluster.
fn use_answer(shared: &Shared, identity: &Identity, probed: Probed) -> Result<()> {
    // The links already log the nodes that cannot be reached.
    let Ok(response) = probed.response else {
        return Ok(());
    };

    // A node without a cluster has no addresses. A *successor* is a cluster that has replaced this
    // one, and the search for rivals judges its answer.
    if response.cluster.is_empty() || !response.successor.is_empty() {
        return Ok(());
    }

    if response.cluster != identity.cluster {
        return Err(Error::invalid(format!(
            "{} belongs to another cluster; correct the seeds, or give up the data of one cluster, \
             and start its nodes with empty directories",
            probed.address
        )));
    }
    if response.is_replaced {
        return Err(Error::replaced(identity.contact.number));
    }
    if response.is_removed {
        return Err(Error::removed(identity.contact.number));
    }

    // A removed node can answer as a seed, and must not vouch for itself under a new id.
    let is_from_member =
        matches!(probed.target, Target::Member(number) if shared.table().member(number).is_ok());

    let mut address_book = shared.address_book.lock();
    for contact in response.leader.iter().chain(&response.members) {
        if shared.options.check_address(&contact.address).is_err() {
            continue;
        }
        if is_from_member {
            address_book.learn_from_member(contact);
        } else {
            address_book.learn(contact);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_asks_in_each_round_at_first_and_in_each_tenth_later() {
        let mut backoff = Backoff::default();
        let mut turns_in = |rounds| (0..rounds).filter(|_| backoff.take_turn()).count();

        assert_eq!(turns_in(8), 8);
        turns_in(50);
        assert_eq!(turns_in(1000), 100);
    }
}
