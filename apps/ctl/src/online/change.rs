//! The commands that change the cluster; each waits until its change has taken effect.

use std::time::Duration;

use anyhow::Result;
use raft_rocks_driver::{MemberChange, NodeId};
use raft_rocks_driver_grpc::ClusterClient;
use raft_rocks_driver_grpc::proto::Member;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::connection::Connection;
use super::view::View;
use crate::args::Common;
use crate::args::online::{AddArgs, MemberArgs, Target};
use crate::exit::Failure;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node that cannot create a snapshot now drops the request, so it is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Prints `document` with `--json`, and otherwise `line`.
fn report(common: &Common, document: &Value, line: &str) -> Result<()> {
    if common.json {
        return output::print_json(document);
    }
    outln!("{line}");
    Ok(())
}

pub async fn add(common: &Common, args: &AddArgs) -> Result<()> {
    let mut node = Connection::open(&args.target).await?;
    let view = node.view().await?;
    let address = match view.find(&args.address) {
        Some(member) => member.address.clone(),
        None => args.address.clone(),
    };

    eprintln!("adding {address}; waiting until it has caught up");
    let id = node
        .client
        .add(&address, args.id.map(NodeId), !args.learner)
        .await?;

    let role = if args.learner { "learner" } else { "voter" };
    let document = json!({ "id": id, "address": address, "voter": !args.learner });
    report(
        common,
        &document,
        &format!("node {id} at {address} is a {role}"),
    )
}

fn find_member<'a>(view: &'a View, name: &str) -> Result<&'a Member> {
    view.find(name).ok_or_else(|| {
        let members = view.member_list();
        Failure::refused(format!("no member {name}; the members are {members}"))
    })
}

pub async fn remove(common: &Common, args: &MemberArgs) -> Result<()> {
    let mut node = Connection::open(&args.target).await?;
    let view = node.view().await?;
    let Member { id, address, .. } = find_member(&view, &args.member)?;
    let id = *id;
    let status = &view.status;

    if id == status.id {
        node.client.leave().await?;
    } else {
        let leader = if id == status.leader {
            let tls = node.tls.clone();
            ClusterClient::connect(address, tls).await.ok()
        } else {
            None
        };
        match leader {
            // A leader that removes itself first transfers its leadership.
            Some(leader) => leader.with_timeout(args.target.timeout()).leave().await?,
            None => {
                let change = vec![MemberChange::Remove(NodeId(id))];
                node.client.change_membership(change).await?;
            }
        }
    }

    let document = json!({ "id": id, "address": address, "removed": true });
    report(
        common,
        &document,
        &format!("node {id} at {address} has left the cluster"),
    )
}

pub async fn transfer(common: &Common, args: &MemberArgs) -> Result<()> {
    let mut node = Connection::open(&args.target).await?;
    let view = node.view().await?;
    let Member { id, address, .. } = find_member(&view, &args.member)?;
    if !view.is_voter(*id) {
        let message = format!("node {id} is a learner; promote it with `raft-rocks-ctl add {id}`");
        return Err(Failure::refused(message));
    }

    if *id != view.status.leader {
        node.client.transfer_leader(*id).await?;
    }

    let deadline = Instant::now() + args.target.timeout();
    loop {
        let status = node.client.status().await?;
        if status.leader == *id {
            let term = status.term;
            let document = json!({ "leader": id, "address": address, "term": term });
            let line = format!("node {id} at {address} is the leader in term {term}");
            return report(common, &document, &line);
        }

        if Instant::now() >= deadline {
            let message =
                format!("timed out transferring leadership to node {id}; the outcome is unknown");
            return Err(Failure::timed_out(message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub async fn snapshot(common: &Common, target: &Target) -> Result<()> {
    let mut node = Connection::open(target).await?;
    let before = node.client.status().await?;
    let id = before.id;
    let applied = before.applied;
    let previous = before.snapshot_index;
    eprintln!("node {id}: last snapshot at {previous}, applied index {applied}");

    let deadline = Instant::now() + target.timeout();
    let mut next_request = Instant::now();
    loop {
        let latest = node.client.status().await?.snapshot_index;
        if latest >= applied {
            let document = json!({ "id": id, "snapshot_index": latest, "was": previous });
            let line = format!("node {id} has a snapshot at {latest}");
            return report(common, &document, &line);
        }

        if Instant::now() >= deadline {
            let waited = target.timeout();
            return Err(Failure::timed_out(format!(
                "timed out after {waited:?}: the last snapshot of node {id} is still at {latest}; see \
                 `raft-rocks-ctl status` and the node's log"
            )));
        }

        if Instant::now() >= next_request {
            node.client.snapshot().await?;
            next_request = Instant::now() + RETRY_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub async fn scrub(common: &Common, target: &Target) -> Result<()> {
    let mut node = Connection::open(target).await?;
    let id = node.client.status().await?.id;
    node.client.scrub().await?;
    let line = format!("node {id} reads its store; its log and its metrics report corruption");
    report(common, &json!({ "id": id }), &line)
}
