//! The commands that change the cluster; each waits until its change has taken effect.

use anyhow::Result;
use raft_rocks_grpc::proto::{Member, StatusResponse};
use raft_rocks_grpc::{ErrorKind, NewMember};
use serde_json::{Value, json};

use super::connection::Connection;
use crate::args::Common;
use crate::args::online::{AddArgs, MemberArgs, Target};
use crate::exit::Failure;
use crate::output;

/// Prints `document` with `--json`, and otherwise `line`.
pub fn report(common: &Common, document: &Value, line: &str) -> Result<()> {
    if common.json {
        return output::print_json(document);
    }
    outln!("{line}");
    Ok(())
}

/// Returns the node's status. The exit code of a failure does not claim that nothing has changed.
async fn status_after_change(node: &Connection) -> Result<StatusResponse> {
    node.client.status().await.map_err(|error| {
        Failure::outcome_unknown(format!(
            "the node has accepted the command, but its status is unknown: {error}"
        ))
    })
}

pub async fn init(common: &Common, target: &Target) -> Result<()> {
    let node = Connection::open(target).await?;
    let is_created = match node.client.init().await {
        Ok(()) => true,
        // An empty node has this error too, if its seeds or its callers have a cluster.
        Err(error)
            if error.kind() == ErrorKind::AlreadyExists
                && node.client.status().await?.cluster.is_some() =>
        {
            false
        }
        Err(error) => return Err(error.into()),
    };

    let status = status_after_change(&node).await?;
    let id = status.number();
    let cluster = status.cluster();
    let line = if is_created {
        format!("node {id} has created cluster {cluster}")
    } else {
        format!("node {id} is a member of cluster {cluster} already; nothing has changed")
    };

    let document = json!({ "id": id, "cluster_id": cluster, "changed": is_created });
    report(common, &document, &line)
}

pub async fn confirm_move(common: &Common, target: &Target) -> Result<()> {
    let node = Connection::open(target).await?;
    node.client.confirm_move().await?;

    let status = status_after_change(&node).await?;
    let id = status.number();
    let address = &status.address;
    let line = format!("node {id} runs at {address}");
    report(common, &json!({ "id": id, "address": address }), &line)
}

pub async fn add(common: &Common, args: &AddArgs) -> Result<()> {
    let node = Connection::open(&args.target).await?;
    let view = node.view().await?;
    let address = match view.find(&args.address)? {
        Some(member) if member.is_voter && args.learner => {
            let id = member.number;
            return Err(Failure::refused(format!(
                "node {id} is a voter; remove it and add it again without a vote"
            )));
        }
        Some(member) => &member.address,
        None => &args.address,
    };

    let mut member = if args.learner {
        NewMember::learner(address)
    } else {
        NewMember::voter(address)
    };
    if let Some(number) = args.number {
        member = member.number(number);
    }

    eprintln!("adding {address}; waiting until it has caught up");
    let id = node.client.add(member).await?;

    let role = if args.learner { "learner" } else { "voter" };
    let document = json!({ "id": id, "address": address, "voter": !args.learner });
    report(
        common,
        &document,
        &format!("node {id} at {address} is a {role}"),
    )
}

pub async fn remove(common: &Common, args: &MemberArgs) -> Result<()> {
    let node = Connection::open(&args.target).await?;
    let view = node.view().await?;
    let Some(member) = view.find(&args.member)? else {
        let id = view.number_of(&args.member)?;
        let was_removed = view.status.removed_numbers.contains(&id);
        return remove_unlisted(common, &node, id, was_removed).await;
    };
    let id = &member.number;
    let address = &member.address;

    // A removal concerns all stores with this id, which an address does not suggest.
    if view.is_being_replaced(*id) && args.member != id.to_string() {
        return Err(Failure::refused(format!(
            "node {id} has a second store, which is to replace the first; to cancel that, stop the \
             new node, and the leader removes it; `raft-rocks-ctl remove {id}` removes both stores \
             and retires the id"
        )));
    }

    node.client.remove(*id).await?;

    let document = json!({ "id": id, "address": address, "removed": true, "changed": true });
    report(
        common,
        &document,
        &format!("node {id} at {address} has left the cluster"),
    )
}

/// Removes a number that the node does not list, because it was removed already or the node lags.
/// The leader refuses one that never existed.
async fn remove_unlisted(
    common: &Common,
    node: &Connection,
    id: u64,
    was_removed: bool,
) -> Result<()> {
    node.client.remove(id).await?;

    let line = if was_removed {
        format!("node {id} was removed already; nothing has changed")
    } else {
        format!("node {id} has left the cluster")
    };
    let document = json!({ "id": id, "removed": true, "changed": !was_removed });
    report(common, &document, &line)
}

pub async fn transfer(common: &Common, args: &MemberArgs) -> Result<()> {
    let node = Connection::open(&args.target).await?;
    let view = node.view().await?;
    let Member {
        number: id,
        address,
        is_voter,
        ..
    } = view.member(&args.member)?;
    if !is_voter {
        let message = format!("node {id} is a learner; promote it with `raft-rocks-ctl add {id}`");
        return Err(Failure::refused(message));
    }

    node.client.hand_over_to(*id).await?;

    let status = status_after_change(&node).await?;
    let term = status.raft.unwrap_or_default().term;
    let document = json!({ "leader": id, "address": address, "term": term });
    let line = format!("node {id} at {address} is the leader in term {term}");
    report(common, &document, &line)
}

pub async fn snapshot(common: &Common, target: &Target) -> Result<()> {
    let node = Connection::open(target).await?;
    let before = node.client.status().await?;
    let id = before.number();
    let raft = before.raft.unwrap_or_default();
    let previous = raft.snapshot_index;
    eprintln!(
        "node {id}: last snapshot at {previous}, applied index {}",
        raft.applied_index
    );

    let latest = node.client.snapshot().await?;
    let document = json!({ "id": id, "snapshot_index": latest, "was": previous });
    report(
        common,
        &document,
        &format!("node {id} has a snapshot at {latest}"),
    )
}

pub async fn scrub(common: &Common, target: &Target) -> Result<()> {
    let node = Connection::open(target).await?;
    let id = node.client.status().await?.number();
    node.client.scrub().await?;
    let line = format!("node {id} reads its store; its log and its metrics report corruption");
    report(common, &json!({ "id": id }), &line)
}
