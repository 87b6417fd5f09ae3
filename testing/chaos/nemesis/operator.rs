//! The tasks of the gRPC runtime's operator.
//!
//! Any call can be refused or end with an unknown outcome, so each task repeats its calls until it
//! sees their effect. No task touches a process or a volume, so a crash can interrupt it.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, read_replica};
use crate::member::Member;
use crate::protocol::{Admin, Control, Response};

/// Runs `init` on the first node, and waits until the others have joined by their seeds.
pub fn create_cluster(cluster: &Cluster) -> Result<()> {
    let members = cluster.members();
    let first = members.first().context("the cluster is empty")?;
    cluster.wait_for("the first init", || {
        let response = first.admin(Admin::Init);
        matches!(response, Response::Done | Response::AlreadyExists).then_some(())
    })?;

    for member in &members {
        cluster.wait_for_all_voters(member)?;

        // The control should lose writes, and not its whole node.
        if cluster.plan.setup.control == Some(Control::NoSync) {
            cluster.wait_for("a sync", || {
                (member.admin(Admin::Sync) == Response::Done).then_some(())
            })?;
        }
    }
    Ok(())
}

/// Runs `init` although the cluster exists, and fails unless the node refuses it for that reason.
pub fn repeat_init(cluster: &Cluster, member: &Member) -> Result<()> {
    let id = member.id;
    let response = cluster.wait_for(&format!("the refusal of init on node {id}"), || {
        let response = member.admin(Admin::Init);
        matches!(response, Response::Done | Response::AlreadyExists).then_some(response)
    })?;

    ensure!(
        response == Response::AlreadyExists,
        "init has created a second cluster on node {id}"
    );
    Ok(())
}

/// Removes the member `id` through any member, which may be that one.
pub fn remove(cluster: &Cluster, id: u64) -> Result<()> {
    cluster.wait_for(&format!("the removal of node {id}"), || {
        fastrand::choice(cluster.members())?.admin(Admin::Remove { id });

        let other = any_other(cluster, id)?;
        (!read_replica(&other)?.voters.contains(&id)).then_some(())
    })
}

/// Invites an empty node under its number, until it is ready.
pub fn invite(cluster: &Cluster, member: &Member) -> Result<()> {
    let id = member.id;
    let address = member.endpoint()?.address;
    cluster.wait_for(&format!("the join of the invited node {id}"), || {
        any_other(cluster, id)?.admin(Admin::Add { id, address });
        member.is_ready().then_some(())
    })
}

/// Confirms the new address of a member, until it is ready.
pub fn confirm_move(cluster: &Cluster, member: &Member) -> Result<()> {
    cluster.wait_for(&format!("the move of node {}", member.id), || {
        member.admin(Admin::ConfirmMove);
        member.is_ready().then_some(())
    })
}

/// Returns whether a restarted member notices corruption, by its allowed exit or in a scrub.
/// Otherwise it is ready.
pub fn notices_corruption(cluster: &Cluster, member: &Member) -> Result<bool> {
    cluster.wait_for(&format!("the scrub of node {}", member.id), || match member
        .admin(Admin::Scrub)
    {
        _ if member.has_exited() => Some(true),
        Response::Corrupt => Some(true),
        Response::Done if member.is_ready() => Some(false),
        _ => None,
    })
}

/// Returns the highest term of all members.
pub fn highest_term(cluster: &Cluster) -> Result<u64> {
    let mut highest = 0;
    for member in cluster.members() {
        let goal = format!("the term of node {}", member.id);
        let term = cluster.wait_for(&goal, || match member.admin(Admin::GetTerm) {
            Response::Term(term) => Some(term),
            _ => None,
        })?;
        highest = highest.max(term);
    }
    Ok(highest)
}

fn any_other(cluster: &Cluster, id: u64) -> Option<Arc<Member>> {
    let mut others = cluster.members();
    others.retain(|member| member.id != id);
    fastrand::choice(others)
}
