//! Starts a node as a member: of the cluster in its store, of a new one, or of one that it joins.

use std::future::Future;
use std::pin::pin;

use anyhow::{Context as _, anyhow, bail};
use raft_rocks::tools::describe;
use raft_rocks_driver::recovery::Store;
use raft_rocks_driver::{
    Identity, JoinOptions, Node, NodeId, NodeOptions, Origin, RequestError, StartError,
};
use raft_rocks_grpc::{Invitation, Invitations};

use crate::hex::to_hex;
use crate::kv::Machine;
use crate::settings::config::Config;
use crate::store::{GROUP, lift};

/// A node that is ready to start.
pub struct Starter<'a> {
    pub store: &'a Store,
    pub machine: Machine,
    pub options: NodeOptions,
    pub config: &'a Config,
    /// The id of `--id` or of the certificate.
    pub id: Option<NodeId>,
}

impl Starter<'_> {
    /// Starts the node in the store, or the replacement of a lost one. A new node waits for one of the
    /// `invitations` until `cancelled` completes, joins the cluster of `--join`, or creates a new one.
    ///
    /// # Errors
    /// Returns why the node cannot start, and a remedy.
    pub async fn start(
        self,
        invitations: Option<&Invitations>,
        cancelled: impl Future<Output = ()>,
    ) -> anyhow::Result<Node<Machine>> {
        let (id, config) = (self.id, self.config);
        if let Some(identity) = self.store.identity(GROUP).await.map_err(lift)? {
            return self.restart(&identity).await;
        }
        if let Some(former) = self.store.member_id(GROUP).await.map_err(lift)? {
            let path = config.dir.join("member.toml");
            let returned = self
                .start_as(Origin::Join(config.join.clone(), JoinOptions::default()))
                .await;
            return returned.with_context(|| {
                format!(
                    "returning as node {former}; to join another cluster, delete {}",
                    path.display()
                )
            });
        }
        if let Some(invitations) = invitations {
            return self.join_by_invitation(invitations, cancelled).await;
        }
        if config.force_new_cluster.is_some() {
            bail!(
                "--force-new-cluster: no node in the directory; restore the backup into it or correct \
                 --dir"
            );
        }
        if config.join.is_empty() {
            let id = id.unwrap_or(NodeId(1));
            tracing::info!("creating a new cluster as node {id}");
            return self.start_as(Origin::Bootstrap(id)).await;
        }
        let mut options = JoinOptions::default();
        options.id = id;
        // Not by default: the disk may not be mounted yet.
        options.replaces = id.filter(|_| config.replace);
        options.replaces_by_address = config.replace;
        self.join(config.join.clone(), options).await
    }

    async fn start_as(self, origin: Origin) -> anyhow::Result<Node<Machine>> {
        let started = self.store.start(GROUP, self.machine, self.options, origin);
        started.await.map_err(lift)
    }

    async fn restart(self, identity: &Identity) -> anyhow::Result<Node<Machine>> {
        let (stored, config) = (identity.node_id, self.config);
        if let Some(requested) = self
            .id
            .filter(|id| *id != stored && *id != stored.number().first_id())
        {
            return Err(StartError::WrongId { stored, requested }.into());
        }
        let cluster = to_hex(&identity.cluster_id);
        if config
            .force_new_cluster
            .is_some_and(|old| identity.cluster_id == old)
        {
            // The new cluster has another id, so the flag has no effect at the next start.
            let old_cluster_id = identity.cluster_id.clone();
            return self
                .start_as(Origin::ForceNewCluster { old_cluster_id })
                .await;
        }
        if config.force_new_cluster.is_some() {
            tracing::info!("--force-new-cluster is ignored: the node belongs to cluster {cluster}");
        }
        if !config.join.is_empty() {
            tracing::info!(
                "node {stored} is already a member; --join can only help to find the others"
            );
        }
        self.start_as(Origin::Existing).await.map_err(|e| match e.downcast_ref() {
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
        tracing::info!("joining the cluster of {names}");
        let joined = self.start_as(Origin::Join(members, options)).await;
        joined.with_context(|| format!("joining the cluster of {names}"))
    }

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

    async fn accept(self, invitation: Invitation) -> anyhow::Result<Node<Machine>> {
        let mut options = JoinOptions::default();
        options.id = self.id.or(invitation.id);
        options.promote = invitation.promote;
        options.replaces = None;
        options.replaces_by_address = false;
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
