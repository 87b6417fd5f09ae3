//! The requests of a node that is no member yet.

use std::time::Instant;

use tokio::time::sleep_until;

use super::{Builder, StartError, check_number, invalid};
use crate::host::Registration;
use crate::model::{
    Error, Identity, LogStore, MembershipError, NodeId, NodeInfo, NodeNumber, Request,
    RequestError, RequestKey, RequestResult, Response, StateMachine,
};
use crate::node::Node;
use crate::node::origin::JoinOptions;
use crate::protocol::{AddressBook, Body, node_at};

/// Ticks after which a request without a response is repeated.
const RESPONSE_TICKS: u32 = 10;

impl<S: LogStore, M: StateMachine> Builder<S, M> {
    /// Joins only the cluster with this id, or any if the id is empty. After a failure the group
    /// keeps its creation id, by which the leader recognises a repeated request.
    pub(crate) async fn join_cluster(
        self,
        cluster_id: Vec<u8>,
        seeds: Vec<String>,
        join: JoinOptions,
    ) -> Result<Node<M>, StartError> {
        let host = self.host().clone();
        let pool = &host.0.snapshot_pool;
        let (builder, node) = pool
            .run(move || self.describe_newcomer().map(|node| (self, node)))
            .await??;
        let Some(node) = node else {
            return pool.run(move || builder.open()).await?;
        };
        let identity = builder
            .place
            .request_to_join(&cluster_id, &seeds, node, &join)
            .await;
        // A failure may close the store, which blocks too.
        pool.run(move || builder.start_as(identity?)).await?
    }

    /// Returns the description of this node, unless its store belongs to a member.
    fn describe_newcomer(&self) -> Result<Option<NodeInfo>, StartError> {
        if self.identity()?.is_some() {
            return Ok(None);
        }
        self.check_empty()?;
        self.node_info(0).map(Some)
    }
}

impl Registration {
    async fn request_to_join(
        &self,
        cluster_id: &[u8],
        seeds: &[String],
        mut node: NodeInfo,
        join: &JoinOptions,
    ) -> Result<Identity, StartError> {
        if seeds.is_empty() {
            return Err(invalid("seeds", "must contain at least one address"));
        }
        for id in join.id.into_iter().chain(join.replaces) {
            check_number(&self.host, id)?;
        }
        let first = match (join.id, join.replaces) {
            (None, Some(lost)) => (NodeId(0), Some(lost)),
            // With a certificate, the leader alone assigns the generation.
            (id, _) => {
                let certified = self.host.certified_number().map(NodeNumber::first_id);
                (certified.or(id).unwrap_or_default(), None)
            }
        };
        ((node.id, node.replaces), node.promote) = (first, join.promote);
        let may_replace = match join.id {
            Some(id) => join.replaces == Some(id),
            None => join.replaces_by_address && join.promote,
        };
        let begun = Instant::now();
        let has_time = |_: &_| begun.elapsed() < self.options.join_timeout;
        let (mut last, mut leader) = (RequestError::NotLeader { leader: None }, None);
        for seed in seeds.iter().cycle().take_while(has_time) {
            let address = leader.take().unwrap_or_else(|| seed.clone());
            match self.ask(cluster_id, address, &node).await? {
                Ok(Response::Joined { id, membership }) => {
                    return Ok(Identity {
                        node_id: id,
                        cluster_id: membership.cluster_id,
                        members: membership.nodes,
                        ..Identity::default()
                    });
                }
                Ok(_) => {}
                Err(RequestError::NotLeader { leader: Some(node) }) => leader = Some(node.address),
                Err(
                    ref e @ RequestError::InvalidChange(
                        MembershipError::StoreMismatch(id) | MembershipError::RetiredId(id),
                    ),
                ) if may_replace && node.id != 0 && node.id.number() == id.number() => {
                    (node.id, node.replaces, last) = (NodeId(0), Some(id), e.clone())
                }
                Err(e @ RequestError::InvalidChange(MembershipError::AddressInUse(id))) => {
                    if !(join.replaces_by_address && join.promote && node.id == 0) {
                        return Err(StartError::Join(e));
                    }
                    (node.replaces, last) = (Some(id), e);
                }
                // The member at this address is running, or was removed meanwhile.
                Err(RequestError::InvalidChange(_))
                    if node.replaces.is_some() && join.replaces.is_none() =>
                {
                    (node.id, node.replaces) = first
                }
                Err(
                    e @ (RequestError::InvalidChange(MembershipError::RetiredId(_))
                    | RequestError::Rejected(_)),
                ) => {
                    return Err(StartError::Join(e));
                }
                Err(e @ RequestError::InvalidChange(_)) if node.id != 0 => {
                    return Err(StartError::Join(e));
                }
                // An assigned id may have gone to another new member.
                Err(e) => last = e,
            }
        }
        Err(StartError::Join(last))
    }

    /// Sends one request, and returns a success or the latest error. A slow response may belong to an earlier
    /// request: it counts, or a cluster farther away than the timeout could never be joined.
    /// Fails if the start was halted.
    async fn ask(
        &self,
        cluster_id: &[u8],
        address: String,
        node: &NodeInfo,
    ) -> Result<RequestResult, Error> {
        let (host, mailbox) = (&self.host, &self.mailbox);
        if mailbox.is_closed() {
            return Err(Error::ShutDown);
        }
        let identity = Identity {
            cluster_id: cluster_id.to_vec(),
            store_id: node.store_id.clone(),
            ..Identity::default()
        };
        let level = self.options.level;
        let book = AddressBook::new(self.group, node.address.clone(), level, identity);
        let key = RequestKey {
            incarnation: self.incarnation,
            counter: 0,
        };
        let request = Request::Join(node.clone());
        let sent =
            host.send(book.envelope(&node_at(NodeId(0), address), Body::Request(key, request)));
        let mut error = (!matches!(sent, Ok(Ok(())))).then_some(RequestError::Dropped);
        let (begun, tick) = (Instant::now(), host.options().tick);
        loop {
            // At most one request per tick.
            let deadline = begun + tick * error.as_ref().map_or(RESPONSE_TICKS, |_| 1);
            // The caller's runtime may have no timers.
            let timer = async move { sleep_until(deadline.into()).await };
            tokio::select! {
                biased;
                () = mailbox.wait() => {}
                elapsed = host.0.executor.handle.spawn(timer) => {
                    elapsed.map_err(|_| Error::RuntimeEnded)?;
                    return Ok(Err(error.unwrap_or(RequestError::OutcomeUnknown)));
                }
            }
            // The leader repeats its other packets.
            for (packet, _) in mailbox.take().ok_or(Error::ShutDown)?.packets {
                match packet.body {
                    Body::Response(to, Ok(joined)) if to == key => return Ok(Ok(joined)),
                    Body::Response(to, Err(e)) if to == key => error = Some(e),
                    _ => {}
                }
            }
        }
    }
}
