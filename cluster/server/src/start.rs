//! Starts a node as a member: of the cluster in its store, of a new one, or of one that it joins.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use raft_rocks::tools::describe;
use raft_rocks_driver::recovery::Store;
use raft_rocks_driver::{
    Identity, JoinOptions, Membership, Node, NodeId, NodeNumber, NodeOptions, Origin, RequestError,
    StartError,
};
use raft_rocks_driver_grpc::{Invitation, Invitations};

use crate::hex::to_hex;
use crate::kv::Machine;
use crate::settings::config::Config;
use crate::store::{GROUP, flatten_error};

/// A node that is ready to start.
pub struct Starter<'a> {
    pub store: &'a Store,
    pub machine: Machine,
    pub options: NodeOptions,
    pub config: &'a Config,
    /// The id of `--id` or of the certificate.
    pub id: Option<NodeId>,
    /// Whether only this machine can reach the peer address.
    pub is_local: bool,
}

/// Warns once when the members that the settings list are no majority of the cluster. If those
/// members lost their directories, they would create a second cluster.
pub async fn warn_if_outgrown(node: Node<Machine>, config: Config) {
    if config.await_invitation || !config.join.is_empty() {
        return;
    }

    let is_listed = |number: &&NodeNumber| match &config.members {
        Some(members) => members.address(**number).is_some(),
        None => **number == node.id().number(),
    };
    let is_outgrown = |membership: &Membership| {
        let numbers = BTreeSet::from_iter(membership.nodes.iter().map(|node| node.id.number()));
        let listed_count = numbers.iter().filter(is_listed).count();
        numbers.len() > 1 && listed_count * 2 <= numbers.len()
    };

    while !is_outgrown(&node.membership()) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    tracing::warn!(
        "the cluster has members that the settings of this node do not list, so a start with \
             an empty directory could create a second cluster; list all nodes in --members"
    );
}

impl Starter<'_> {
    /// Starts the node as the flags say, or by one of the `invitations`. A node without data waits
    /// for other nodes until `cancelled` completes.
    ///
    /// # Errors
    /// Returns why the node cannot start, and a remedy.
    pub async fn start(
        self,
        invitations: Option<&Invitations>,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Node<Machine>> {
        if let Some(identity) = self.store.identity(GROUP).await.map_err(flatten_error)? {
            return self.restart(&identity).await;
        }
        if let Some(invitations) = invitations {
            return self.join_by_invitation(invitations, cancelled).await;
        }

        tokio::select! {
            started = self.start_empty() => started,
            () = cancelled => bail!("shut down before the node had a cluster"),
        }
    }

    /// Translates the flags into an origin. The driver decides what it means for the directory.
    fn origin(&self) -> Origin {
        let config = self.config;
        let id = self.id.unwrap_or(NodeId(1));

        if let Some(members) = &config.members {
            Origin::Members(id.number(), members.clone())
        } else if !config.join.is_empty() {
            let mut options = JoinOptions::default();
            options.id = self.id;
            options.replaces = if config.replace { self.id } else { None };
            Origin::Join(config.join.clone(), options)
        } else if self.is_local && !config.await_invitation {
            Origin::Bootstrap(id)
        } else {
            Origin::Existing
        }
    }

    async fn start_as(self, origin: Origin) -> anyhow::Result<Node<Machine>> {
        let started = self.store.start(GROUP, self.machine, self.options, origin);
        started.await.map_err(flatten_error)
    }

    /// Starts on a store without a node, and adds the remedies of the server to the errors.
    async fn start_empty(self) -> anyhow::Result<Node<Machine>> {
        let origin = self.origin();
        let config = self.config;

        // The directory still knows the id of a member that has lost its store.
        if let Some(former) = self.store.member_id(GROUP).await.map_err(flatten_error)? {
            return self.start_as(origin).await.with_context(|| {
                format!(
                    "returning as node {former}; to join another cluster, delete {}",
                    config.dir.join("member.toml").display()
                )
            });
        }

        if config.force_new_cluster.is_some() {
            bail!(
                "--force-new-cluster: no node in the directory; restore the backup into it or correct \
                 --dir"
            );
        }
        if let Origin::Join(members, options) = origin {
            return self.join(members, options).await;
        }

        self.start_as(origin)
            .await
            .map_err(|e| match e.downcast_ref() {
                Some(StartError::NoIdentity) => anyhow!(
                    "no node in the directory, and other machines may have its cluster; correct \
                 --dir, or list all nodes in --members, even if this is the only one"
                ),
                _ => e,
            })
    }

    /// Starts the node that the store already contains.
    async fn restart(self, identity: &Identity) -> anyhow::Result<Node<Machine>> {
        let stored = identity.node_id;
        if let Some(requested) = self.id
            && requested.number() != stored.number()
        {
            return Err(StartError::WrongId { stored, requested }.into());
        }

        let cluster = to_hex(&identity.cluster_id);
        let mut origin = self.origin();
        match self.config.force_new_cluster.map(Vec::from) {
            // The new cluster has another id, so the flag has no effect at the next start.
            Some(old_cluster_id) if old_cluster_id == identity.cluster_id => {
                origin = Origin::ForceNewCluster { old_cluster_id };
            }
            Some(_) => {
                tracing::info!(
                    "--force-new-cluster is ignored: the node belongs to cluster {cluster}"
                );
            }
            None => tracing::info!("node {stored} is already a member of cluster {cluster}"),
        }

        self.start_as(origin).await.map_err(|e| match e.downcast_ref() {
            Some(StartError::RestoredCopy(_)) => anyhow!(
                "{e}: use --force-new-cluster {cluster} if no node of that cluster will ever run again"
            ),
            _ => e,
        })
    }

    async fn join(
        self,
        members: Vec<String>,
        options: JoinOptions,
    ) -> anyhow::Result<Node<Machine>> {
        let names = members.join(", ");
        let joined = self.start_as(Origin::Join(members, options)).await;
        joined.with_context(|| format!("joining the cluster of {names}"))
    }

    /// Accepts the first invitation that does not contradict the node's own id.
    async fn join_by_invitation(
        self,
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

            match (self.id, invitation.id) {
                (Some(own), Some(asked)) if own != asked => {
                    let cause = format!("the node has id {own}, by its --id or certificate");
                    tracing::warn!("declined an invitation as node {asked}: {cause}");
                    invitation.declined(cause);
                }
                _ => return self.accept(invitation).await,
            }
        }
    }

    /// Joins the cluster of an invitation, and reports the result to the inviting member.
    async fn accept(self, invitation: Invitation) -> anyhow::Result<Node<Machine>> {
        let mut options = JoinOptions::default();
        options.id = self.id.or(invitation.id);
        options.promote = invitation.promote;

        match self.join(invitation.members.clone(), options).await {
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
}
