//! The requests of a node that is no member yet.

use std::time::Instant;

use tokio::time::sleep_until;

use super::{StartError, check_number, invalid};
use crate::host::Registration;
use crate::model::{
    Error, Identity, MembershipError, NodeId, NodeInfo, NodeNumber, Request, RequestError,
    RequestKey, RequestResult, Response,
};
use crate::node::origin::JoinOptions;
use crate::protocol::{AddressBook, Answer, Body, Packet, Question, node_at};

/// Ticks after which a request without a response is repeated.
const RESPONSE_TICKS: u32 = 10;
const NO_LEADER: RequestError = RequestError::NotLeader { leader: None };

impl Registration {
    /// Joins only the cluster with this id, or any if the id is empty. After a failure the group
    /// keeps its creation id, by which the leader recognises a repeated request.
    pub(super) async fn request_to_join(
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
        let role = match (join.id, join.replaces) {
            (None, Some(lost)) => format!(" as a replacement of node {lost}"),
            _ => String::new(),
        };
        log::info!("joining the cluster of {}{role}", seeds.join(", "));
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
            // Only a certificate gives such a node a number.
            None => join.promote,
        };
        let begun = Instant::now();
        let has_time = |_: &_| begun.elapsed() < self.options.join_timeout;
        let (mut last, mut leader) = (RequestError::Dropped, None);
        for seed in seeds.iter().cycle().take_while(has_time) {
            let address = leader.take().unwrap_or_else(|| seed.clone());
            match self.ask(cluster_id, address, &node).await? {
                Ok(Response::Joined {
                    id,
                    membership,
                    abandoned,
                }) => {
                    return Ok(Identity {
                        node_id: id,
                        cluster_id: membership.cluster_id,
                        members: membership.nodes,
                        abandoned,
                        ..Identity::default()
                    });
                }
                Ok(_) => {}
                Err(RequestError::NotLeader { leader: Some(node) }) => {
                    leader = Some(node.address);
                    if last == NO_LEADER {
                        last = RequestError::Dropped;
                    }
                }
                // A silent seed must not hide the response of another one.
                Err(RequestError::Dropped | RequestError::OutcomeUnknown) if last == NO_LEADER => {}
                Err(
                    ref e @ RequestError::InvalidChange(
                        MembershipError::StoreMismatch(id) | MembershipError::RetiredId(id),
                    ),
                ) if may_replace && node.id != 0 && node.id.number() == id.number() => {
                    (node.id, node.replaces, last) = (NodeId(0), Some(id), e.clone())
                }
                // The member with this number is running, or was removed meanwhile.
                Err(RequestError::InvalidChange(_))
                    if node.replaces.is_some() && join.replaces.is_none() =>
                {
                    (node.id, node.replaces) = first
                }
                Err(
                    e @ (RequestError::InvalidChange(
                        MembershipError::RetiredId(_) | MembershipError::AddressInUse(_),
                    )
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
        if self.mailbox.is_closed() {
            return Err(Error::ShutDown);
        }
        let key = RequestKey {
            incarnation: self.incarnation,
            counter: 0,
        };
        let sender = NodeInfo {
            id: NodeId(0),
            ..node.clone()
        };
        let request = Body::Request(key, Request::Join(node.clone()));
        let is_sent = self.send_as(&sender, cluster_id, address, request);
        let mut error = (!is_sent).then_some(RequestError::Dropped);
        let (begun, tick) = (Instant::now(), self.host.options().tick);
        loop {
            // At most one request per tick.
            let deadline = begun + tick * error.as_ref().map_or(RESPONSE_TICKS, |_| 1);
            let Some(packets) = self.packets_before(deadline).await? else {
                return Ok(Err(error.unwrap_or(RequestError::OutcomeUnknown)));
            };
            // The leader repeats its other packets.
            for packet in packets {
                match packet.body {
                    Body::Response(to, Ok(joined)) if to == key => return Ok(Ok(joined)),
                    Body::Response(to, Err(e)) if to == key => error = Some(e),
                    // A replacement knows that a cluster exists.
                    Body::Question(question)
                        if cluster_id.is_empty() && node.replaces.is_none() =>
                    {
                        self.answer_empty(node, Vec::new(), packet.from_address, question);
                    }
                    _ => {}
                }
            }
        }
    }

    /// Tells the host at `address` that this one has no record of a cluster.
    pub(super) fn answer_empty(
        &self,
        own: &NodeInfo,
        numbers: Vec<NodeNumber>,
        address: String,
        question: Question,
    ) {
        let (node, level) = (own.clone(), self.options.level);
        let answer = Answer::Empty {
            node,
            level,
            numbers,
        };
        self.send_as(own, &[], address, Body::Answer(question, answer));
    }

    /// Sends a packet to any node at `address`. Returns whether the transport has accepted it.
    pub(super) fn send_as(
        &self,
        own: &NodeInfo,
        cluster_id: &[u8],
        address: String,
        body: Body,
    ) -> bool {
        let identity = Identity {
            node_id: own.id,
            cluster_id: cluster_id.to_vec(),
            store_id: own.store_id.clone(),
            ..Identity::default()
        };
        let book = AddressBook::new(
            self.group,
            own.address.clone(),
            self.options.level,
            identity,
        );
        let sent = self
            .host
            .send(book.envelope(&node_at(NodeId(0), address), body));
        matches!(sent, Ok(Ok(())))
    }

    /// Returns the next packets, or `None` at the deadline. Fails if the start was halted.
    pub(super) async fn packets_before(
        &self,
        deadline: Instant,
    ) -> Result<Option<Vec<Packet>>, Error> {
        // The caller's runtime may have no timers.
        let timer = async move { sleep_until(deadline.into()).await };
        tokio::select! {
            biased;
            () = self.mailbox.wait() => {
                let packets = self.mailbox.take().ok_or(Error::ShutDown)?.packets;
                Ok(Some(packets.into_iter().map(|(packet, _)| packet).collect()))
            }
            elapsed = self.host.0.executor.handle.spawn(timer) => {
                elapsed.map(|()| None).map_err(|_| Error::RuntimeEnded)
            }
        }
    }
}
