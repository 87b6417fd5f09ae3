//! The attempts of an empty node to create or to join a cluster.
//!
//! Invariants:
//! 1. A node creates a cluster only on fresh [evidence](super::vacancy) that none exists.
//! 2. A node answers no probe during an attempt of its own. Of two nodes that are each other's
//!    seeds, at most one thus creates a cluster.
//! 3. A node joins no cluster while its seeds name several.
//! 4. A node never joins the cluster that its option `force_new_cluster` names. The option would
//!    take effect on the new store at some later restart.
//! 5. A node whose machine has durable data does not ask for a join, so no cluster changes for it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::attempt::Call;
use super::probe::{Probed, probe_seeds};
use super::vacancy;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::invite_response::Result as Invited;
use crate::generated::peer::{Contact, Edit, Header, Invitation, Join, LocalRecord, MemberTable};
use crate::mailbox::{Start, Task};
use crate::members::table::ANY_NUMBER;
use crate::shared::{Shared, already_in_cluster};
use crate::status::Phase;

/// A cluster that the seeds have named.
struct FoundCluster {
    cluster: String,
    leader: Contact,
}

/// Creates a cluster of this node, if none exists. `requested` is the start of the request.
pub(super) async fn try_init(call: &Call, requested: Instant) -> Result<()> {
    let shared = &call.shared;
    let guard = lock_first_start(call).await?;
    shared.check_is_empty()?;

    let invitation = shared.first_start.invitation.lock().clone();
    let answers = ask_seeds(call, invitation.as_ref()).await?;
    let check = vacancy::check(shared, &answers, requested.elapsed());
    call.wait("the seeds", check).await??;

    start(call, Start::Init, guard).await
}

/// Starts a node that has moved, and has been waiting for its operator's confirmation.
pub(crate) async fn confirm_move(call: &Call) -> Result<()> {
    let guard = lock_first_start(call).await?;
    match call.shared.phase() {
        Phase::Moved => start(call, Start::ConfirmMove, guard).await,
        Phase::Stopped => Err(call.shared.mailbox.stopped_error()),
        _ => Err(Error::invalid(
            "this node waits for no confirmation; confirm the move on the node with the new address or directory",
        )),
    }
}

/// Finds the leader through the seeds, asks it to add this node, and starts the node with the Raft
/// id that the leader has assigned.
pub(super) async fn try_join(call: &Call) -> Result<()> {
    let shared = &call.shared;

    // Use one copy throughout. If the invitation were withdrawn meanwhile, the node would otherwise
    // join the inviter's cluster without the invited number and role.
    let invitation = shared.first_start.invitation.lock().clone();
    let answers = ask_seeds(call, invitation.as_ref()).await?;
    let Some(FoundCluster { cluster, leader }) = find_cluster(&answers)? else {
        return Err(explain_wait(shared, &answers).await);
    };
    if let Some(survivor) = shared.options.survivor()?
        && survivor.former_cluster == cluster
    {
        return Err(Error::invalid(format!(
            "node {} at {} leads cluster {cluster}, which the option force_new_cluster is to \
             replace; to join that cluster, remove the option from all nodes",
            leader.number, leader.address
        )));
    }

    let guard = lock_first_start(call).await?;
    shared.check_is_empty()?;
    if let Some(refusal) = shared.first_start.join_refusal.get() {
        return Err(refusal.clone());
    }

    let invited_number = invitation.as_ref().map(|invitation| invitation.number);
    let sender = Contact {
        number: shared
            .options
            .number
            .or(invited_number)
            .unwrap_or(ANY_NUMBER),
        address: shared.options.address.clone(),
        ..Contact::default()
    };
    let stays_learner = match &invitation {
        Some(invitation) => invitation.stays_learner,
        None => shared.options.stays_learner,
    };
    let join = Join {
        store_id: shared.own.store_id.clone(),
        stays_learner,
        metadata: shared.own.metadata.lock().clone(),
        is_invited: invitation.is_some(),
    };

    let header = Header {
        cluster: cluster.clone(),
        sender: Some(sender),
        receiver: leader.id,
        instance: shared.own.instance.clone(),
    };
    let edit = Edit {
        kind: Some(EditKind::Join(join)),
    };
    let table = MemberTable::from_bytes(&call.forward(&leader, header, Action::Edit(edit)).await?)?;
    let Some(replica) = table.joined(&shared.own.store_id, &shared.options.address) else {
        return Err(Error::unknown("the leader's response lacks this node"));
    };

    let record = LocalRecord {
        contact: Some(replica.contact()),
        first_table: Some(table),
    };
    start(call, Start::Join { cluster, record }, guard).await
}

/// Joins the inviter's cluster, and returns this node's contact in it, or else its retired number.
/// Also succeeds if the node already belongs to that cluster.
///
/// Unless the join is refused, the node keeps the invitation and its seeds. The background task can
/// then complete a join whose response was lost, without the inviter.
pub(crate) async fn accept_invitation(call: &Call, invitation: Invitation) -> Result<Invited> {
    let shared = &call.shared;
    let check_number = |own: Option<u64>| match own {
        Some(own) if invitation.number != ANY_NUMBER && invitation.number != own => {
            Err(Error::invalid(format!(
                "the node at {} has the number {own}; invite it with that one",
                shared.options.address
            )))
        }
        _ => Ok(()),
    };
    check_number(shared.options.number)?;
    for seed in &invitation.seeds {
        shared.options.check_address(seed)?;
    }

    if shared.own.identity.get().is_none() {
        shared.check_is_empty()?;
        *shared.first_start.invitation.lock() = Some(invitation.clone());
        match try_join(call).await {
            // The node has joined, through this attempt or through that of the background task.
            _ if shared.own.identity.get().is_some() => {}
            // The node keeps the invitation, and may still join in the background.
            Err(error) if error.is_retryable() || error.is_outcome_unknown() => {
                return Err(error.with_kind(ErrorKind::OutcomeUnknown));
            }
            // The node keeps the invitation, and so gets the invited role after its readmission.
            Err(error) if error.kind() == ErrorKind::Removed => {
                let number = shared.options.number.unwrap_or(invitation.number);
                return Ok(Invited::RetiredNumber(number));
            }
            result => {
                shared.first_start.invitation.lock().take();
                result?;
            }
        }
    }

    let identity = shared.identity()?;
    if identity.cluster != invitation.cluster {
        return Err(already_in_cluster(&shared.options.address)
            .with_advice("only an empty node can join another one"));
    }
    check_number(Some(identity.contact.number))?;
    Ok(Invited::Joined(Contact::clone(&identity.contact)))
}

/// Asks the configured seeds and those of an invitation for their cluster.
async fn ask_seeds(call: &Call, invitation: Option<&Invitation>) -> Result<Vec<Probed>> {
    let mut seeds = call.shared.options.seeds.clone();
    if let Some(invitation) = invitation {
        seeds.extend_from_slice(&invitation.seeds);
    }

    call.wait("the seeds", probe_seeds(&call.shared, &seeds))
        .await
}

/// Returns the cluster and the leader that the seeds name, or `None` if they name no cluster. Fails
/// if they name several clusters or no leader.
fn find_cluster(answers: &[Probed]) -> Result<Option<FoundCluster>> {
    let mut members = Vec::new();
    for probed in answers {
        if let Ok(response) = &probed.response
            && !response.cluster.is_empty()
        {
            members.push(response);
        }
    }

    let Some(first) = members.first() else {
        return Ok(None);
    };
    if let Some(other) = members.iter().find(|other| other.cluster != first.cluster) {
        return Err(Error::invalid(format!(
            "the seeds {} and {} belong to different clusters; correct the seeds",
            first.address, other.address
        )));
    }

    match members.iter().find_map(|member| member.leader.clone()) {
        Some(leader) => Ok(Some(FoundCluster {
            cluster: first.cluster.clone(),
            leader,
        })),
        None => Err(Error::unavailable(format!(
            "the cluster of {} has no leader; start a majority of its voters; if they are lost for \
             good, give up the writes that only they had: stop the rest, and start the most recent \
             one with the option force_new_cluster {:.32}/NUMBER",
            first.address, first.cluster
        ))),
    }
}

/// Says what a node waits for whose seeds name no cluster. The text suggests `init` only if that
/// would succeed, because an operator is likely to follow it.
async fn explain_wait(shared: &Shared, answers: &[Probed]) -> Error {
    let mut reasons = Vec::new();
    for probed in answers {
        reasons.push(match &probed.response {
            Ok(response) => format!("{} has no cluster", response.address),
            Err(error) => error.to_string(),
        });
    }

    let have_all_answered = answers.iter().all(|probed| probed.response.is_ok());
    if !have_all_answered {
        reasons.push("each seed must be the peer port of a running node".to_owned());
    }

    let has_force_option = matches!(shared.options.survivor(), Ok(Some(_)));
    if have_all_answered || has_force_option {
        let advice = match vacancy::check(shared, answers, Duration::ZERO).await {
            Ok(()) => "if it belongs to a cluster, let a member invite it with add; for a new \
                       cluster, run init once"
                .to_owned(),
            Err(objection) => objection.to_string(),
        };
        reasons.push(advice);
    }
    Error::unavailable(reasons.join("; "))
}

/// Waits until no other attempt to start the node is running, and excludes further attempts.
async fn lock_first_start(call: &Call) -> Result<OwnedMutexGuard<()>> {
    call.wait(
        "an earlier start",
        Arc::clone(&call.shared.first_start.attempt).lock_owned(),
    )
    .await
}

/// Starts the node on its thread. The task owns the guard from `lock_first_start`, so that the lock
/// stays held even if the caller gives up.
async fn start(call: &Call, start: Start, _guard: OwnedMutexGuard<()>) -> Result<()> {
    let task = |reply| Task::Start {
        start,
        _guard,
        reply,
    };
    call.on_thread(task).await
}
