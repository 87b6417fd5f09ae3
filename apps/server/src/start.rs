//! Starts a node as a member: of the cluster in its store, of a new one, or of one that it joins.

use std::future::Future;
use std::pin::pin;

use anyhow::{Context as _, anyhow, bail};
use raft_rocks::RaftMachineStorage;
use raft_rocks::tools::describe;
use raft_rocks_driver::{
    Builder, Identity, JoinOptions, Node, RequestError, StartError, node_number,
};
use raft_rocks_grpc::{Invitation, Invitations};

use crate::hex::to_hex;
use crate::kv::Machine;
use crate::replacement::{Record, Replaced, record_path};
use crate::settings::config::Config;

type NodeBuilder = Builder<RaftMachineStorage, Machine>;

/// Starts the node in the store. Without one, joins the cluster of `--join` or creates a new one.
///
/// # Errors
/// Returns why the node cannot start, and a remedy.
pub async fn start(
    builder: NodeBuilder,
    id: Option<u64>,
    config: &Config,
) -> anyhow::Result<Node<Machine>> {
    let record = Record::read(&config.dir);
    if let Some(identity) = builder.identity()? {
        // A healthy store does not need it.
        let record = record.unwrap_or_default();
        return restart(builder, &identity, id, config, &record).await;
    }
    let record = record?;
    if record.has_peers() {
        let options = JoinOptions {
            replaces: Some(record.id),
            ..JoinOptions::default()
        };
        // They may have moved.
        let members = [record.peers, config.join.clone()].concat();
        let returned = join(builder, members, options).await;
        let path = record_path(&config.dir);
        return returned.with_context(|| {
            format!(
                "returning as node {}; to join another cluster, delete {}",
                record.id,
                path.display()
            )
        });
    }
    if config.force_new_cluster.is_some() {
        bail!(
            "--force-new-cluster: no node in the directory; restore the backup into it or correct \
             --dir"
        );
    }
    if config.join.is_empty() {
        let id = id.unwrap_or(1);
        tracing::info!("creating a new cluster as node {id}");
        return Ok(tokio::task::spawn_blocking(move || builder.bootstrap(id)).await??);
    }
    let options = JoinOptions {
        id,
        // Not by default: the disk may not be mounted yet.
        replaces: id.filter(|_| config.replace),
        replaces_by_address: config.replace,
        ..JoinOptions::default()
    };
    join(builder, config.join.clone(), options).await
}

async fn restart(
    builder: NodeBuilder,
    identity: &Identity,
    id: Option<u64>,
    config: &Config,
    record: &Record,
) -> anyhow::Result<Node<Machine>> {
    let stored = identity.node_id;
    let cluster = to_hex(&identity.cluster_id);
    if config
        .force_new_cluster
        .is_some_and(|old| identity.cluster_id == old)
    {
        if let Some(requested) = id.filter(|id| *id != stored && *id != node_number(stored)) {
            return Err(StartError::WrongId { stored, requested }.into());
        }
        // The new cluster has another id, so the flag has no effect at the next start.
        let forced = tokio::task::spawn_blocking(move || builder.force_new_cluster());
        return Ok(forced.await??);
    }
    if config.force_new_cluster.is_some() {
        tracing::info!("--force-new-cluster is ignored: the node belongs to cluster {cluster}");
    }
    if record.has_replaced(stored) {
        let by = record.id;
        return Err(Replaced { stored, by }.into());
    }
    if !config.join.is_empty() {
        tracing::info!(
            "node {stored} is already a member; --join can only help to find the others"
        );
    }
    // Restoring the state machine can take long.
    let opened = tokio::task::spawn_blocking(move || match id {
        Some(id) => builder.open_as(id),
        None => builder.open(),
    });
    opened.await?.map_err(|e| match e {
        StartError::RestoredCopy(_) => anyhow!(
            "{e}: use --force-new-cluster {cluster} if no node of that cluster will ever run again"
        ),
        e => e.into(),
    })
}

async fn join(
    builder: NodeBuilder,
    members: Vec<String>,
    options: JoinOptions,
) -> anyhow::Result<Node<Machine>> {
    let names = members.join(", ");
    tracing::info!("joining the cluster of {names}");
    let joined = builder.join(members, options).await;
    joined.with_context(|| format!("joining the cluster of {names}"))
}

/// Waits for an invitation and joins the cluster that sent it.
///
/// # Errors
/// The node could not join; or `cancelled` completed before an invitation.
pub async fn join_by_invitation(
    builder: NodeBuilder,
    id: Option<u64>,
    invitations: &Invitations,
    cancelled: impl Future<Output = ()>,
) -> anyhow::Result<Node<Machine>> {
    tracing::info!("waiting for an invitation; add this node from a member");
    let mut cancelled = pin!(cancelled);
    loop {
        let invitation = tokio::select! {
            invitation = invitations.next() => invitation,
            () = &mut cancelled => bail!("shut down before an invitation"),
        };
        match (id, invitation.id) {
            (Some(own), Some(asked)) if own != asked => {
                let cause = format!("the node has id {own}, by its --id or certificate");
                tracing::warn!("declined an invitation as node {asked}: {cause}");
                invitation.declined(cause);
            }
            _ => return accept(builder, id, invitation).await,
        }
    }
}

async fn accept(
    builder: NodeBuilder,
    id: Option<u64>,
    invitation: Invitation,
) -> anyhow::Result<Node<Machine>> {
    let options = JoinOptions {
        id: id.or(invitation.id),
        promote: invitation.promote,
        replaces: None,
        replaces_by_address: false,
    };
    match join(builder, invitation.members.clone(), options).await {
        Ok(node) => {
            invitation.joined(node.id());
            Ok(node)
        }
        Err(e) => {
            let cause = describe(e.as_ref());
            match e.downcast_ref() {
                Some(StartError::Join(RequestError::OutcomeUnknown)) => {
                    invitation.outcome_unknown(cause)
                }
                _ => invitation.failed(cause),
            }
            Err(e)
        }
    }
}
