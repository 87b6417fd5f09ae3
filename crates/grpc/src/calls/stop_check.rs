//! The check whether the cluster can do without a member.
//!
//! The leader's status would not be enough, because a voter that has just died counts as live for
//! an election timeout. The leader therefore asks each other voter to make a linearizable read,
//! which proves that this voter runs, reaches the leader and has caught up.
//!
//! Invariants:
//! 1. Only an answer to this check counts, and only from the store that has the voter's Raft id.
//! 2. The configuration is the committed one, and the same before and after the answers.
//! 3. The check changes nothing, so no error leaves an unknown outcome.

use std::sync::Arc;

use raft_rocks::raft::eraftpb::ConfState;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::attempt::Call;
use crate::error::{Error, Result};
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, StopRequest};
use crate::members::plan::spare_voters;
use crate::net::connector::channel;
use crate::shared::{Shared, no_leader};
use crate::status::Phase;

/// Asks the leader whether the member `number` may stop. Makes one attempt.
pub(crate) async fn check_ok_to_stop(call: &Call, number: u64) -> Result<()> {
    let shared = &call.shared;
    let identity = shared.identity()?;
    let leader = shared.leader_contact().ok_or_else(no_leader)?;
    if leader.id == identity.contact.id {
        return call_roll(call, number).await;
    }

    let request = StopRequest {
        header: Some(identity.header_to(leader.id)),
        number,
    };
    let mut client = connect(shared, &leader)?;
    match call.wait("the leader", client.check_stop(request)).await? {
        Ok(_) => Ok(()),
        Err(status) => Err(Error::from_leader(&leader.address, &status).without_effect()),
    }
}

/// Fails unless the voters that are fit are a majority without the member `number`.
pub(crate) async fn call_roll(call: &Call, number: u64) -> Result<()> {
    let shared = &call.shared;
    let call = call.within(shared.options.election_timeout());
    let refusal =
        |reason: &str| Error::unavailable(format!("node {number} must not stop: {reason}"));

    call.read_once()
        .await
        .map_err(|error| refusal(&format!("the leader reaches no majority: {error}")))?;

    let view = shared.published.view().clone();
    if !view.table.retired_numbers.contains(&number) {
        view.table.member(number)?;
    }

    let mut answers = JoinSet::new();
    for id in voters(&view.configuration) {
        let contact = shared.address_book.lock().contact(id);
        if let Some(voter) = contact.filter(|voter| voter.number != number) {
            answers.spawn(ask(call.clone(), voter));
        }
    }

    let mut fit_ids = Vec::new();
    let mut problems = Vec::new();
    while spare_voters(&view.configuration, |id| fit_ids.contains(&id)).is_none() {
        match answers.join_next().await {
            Some(Ok((voter, Ok(())))) => fit_ids.push(voter.id),
            Some(Ok((voter, Err(error)))) => problems.push((voter.number, error.to_string())),
            Some(Err(panic)) => return Err(Error::failed(panic.to_string())),
            None => return Err(refusal(&describe(problems))),
        }
    }

    if shared.published.view().configuration != view.configuration {
        return Err(refusal("the voters have just changed; check again"));
    }
    Ok(())
}

/// Fails with the reason unless this node could take part in a commit now.
pub(crate) async fn check_is_fit(call: &Call) -> Result<()> {
    let shared = &call.shared;
    let view = shared.published.view().clone();

    let reason = if view.phase != Phase::Running {
        "it has no copy of the state".to_owned()
    } else if shared.intake.is_draining() {
        "it is stopping".to_owned()
    } else if view.is_corrupt {
        // It stops as soon as it needs the corrupt data, for example for a snapshot.
        "its store is corrupt".to_owned()
    } else if view.is_disk_full() {
        "its disk is full".to_owned()
    } else if let Some(reason) = shared.hang_reason() {
        reason
    } else if call.read_once().await.is_err() {
        "it is behind, or does not reach the leader".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::unavailable(reason))
}

async fn ask(call: Call, voter: Contact) -> (Contact, Result<()>) {
    let result = ask_if_fit(&call, &voter).await;
    (voter, result)
}

async fn ask_if_fit(call: &Call, voter: &Contact) -> Result<()> {
    let identity = call.shared.identity()?;
    if voter.id == identity.contact.id {
        return check_is_fit(call).await;
    }

    let mut client = connect(&call.shared, voter)?;
    let answer = client.check_voter(identity.header_to(voter.id));
    match call.wait("its answer", answer).await? {
        Ok(_) => Ok(()),
        Err(status) => Err(Error::from_status(&voter.address, &status).without_effect()),
    }
}

/// Returns a client on a new connection, so that a voter with unusable certificates is missed.
fn connect(shared: &Arc<Shared>, member: &Contact) -> Result<PeerClient<Channel>> {
    let options = &shared.options;
    options.check_address(&member.address)?;
    options.check_reaches(Some(member.number))?;

    let channel = channel(&member.address, options.tls.as_ref(), Some(member.number))?;
    Ok(PeerClient::new(channel))
}

/// Returns the voters of both halves of a configuration, each once.
fn voters(configuration: &ConfState) -> Vec<u64> {
    let mut ids = [&configuration.voters[..], &configuration.voters_outgoing].concat();
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// Explains why the other voters are no majority. Each problem begins with a member's number.
fn describe(mut problems: Vec<(u64, String)>) -> String {
    if problems.is_empty() {
        return "a cluster of one or two voters can spare none".to_owned();
    }

    problems.sort();
    let mut text = "the other voters are no majority".to_owned();
    for (number, problem) in problems {
        text += &format!("; node {number}: {problem}");
    }
    text
}
