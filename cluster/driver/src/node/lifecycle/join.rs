//! The requests of a node that is not a member yet.
//!
//! The node asks its seeds in turn, and follows their hints to the leader. It stops when a leader
//! accepts it, when a leader refuses it for a lasting reason, or at the timeout.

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
/// The id of a node that has none yet. In a request to join, it lets the leader assign one.
pub(super) const NO_ID: NodeId = NodeId(0);
/// The cluster id in the packets of a host that knows no cluster.
pub(super) const NO_CLUSTER: &[u8] = &[];

impl Registration {
    /// Asks the seeds to add `node`, and returns its identity.
    ///
    /// The node joins only the cluster with this id, or any if the id is empty. After a failure the
    /// group keeps its creation id, by which the leader recognises a repeated request.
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

        // A node that asks for an id first tries to join as a new member.
        let first_replaces = if join.id.is_none() {
            join.replaces
        } else {
            None
        };
        let role = match first_replaces {
            Some(lost) => format!(" as a replacement of node {lost}"),
            None => String::new(),
        };
        log::info!("joining the cluster of {}{role}", seeds.join(", "));

        let first_id = if first_replaces.is_some() {
            NO_ID
        } else {
            // With a certificate, the leader alone assigns the generation.
            let certified = self.host.certified_number().map(NodeNumber::first_id);
            certified.or(join.id).unwrap_or(NO_ID)
        };
        node.id = first_id;
        node.replaces = first_replaces;
        node.promote = join.promote;

        let may_replace = match join.id {
            Some(id) => join.replaces == Some(id),
            // This matters only with a certificate, without which the node has no number.
            None => join.promote,
        };

        let started_at = Instant::now();
        let mut last_error = RequestError::Dropped;
        let mut leader_address = None;
        for seed in seeds.iter().cycle() {
            if started_at.elapsed() >= self.options.join_timeout {
                break;
            }

            let address = leader_address.take().unwrap_or_else(|| seed.clone());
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

                Err(RequestError::NotLeader {
                    leader: Some(leader),
                }) => {
                    leader_address = Some(leader.address);
                    if last_error == NO_LEADER {
                        last_error = RequestError::Dropped;
                    }
                }
                // A silent seed must not hide the response of another one.
                Err(RequestError::Dropped | RequestError::OutcomeUnknown)
                    if last_error == NO_LEADER => {}

                // Another store has or had this node's number, so ask to replace that member.
                Err(
                    ref e @ RequestError::InvalidChange(
                        MembershipError::StoreMismatch(id) | MembershipError::RetiredId(id),
                    ),
                ) if may_replace && node.id != NO_ID && node.id.number() == id.number() => {
                    node.id = NO_ID;
                    node.replaces = Some(id);
                    last_error = e.clone();
                }
                // That member is running, or was removed meanwhile, so return to the first request.
                Err(RequestError::InvalidChange(_))
                    if node.replaces.is_some() && join.replaces.is_none() =>
                {
                    node.id = first_id;
                    node.replaces = first_replaces;
                }

                Err(
                    e @ (RequestError::InvalidChange(
                        MembershipError::RetiredId(_) | MembershipError::AddressInUse(_),
                    )
                    | RequestError::Rejected(_)),
                ) => {
                    return Err(StartError::Join(e));
                }
                Err(e @ RequestError::InvalidChange(_)) if node.id != NO_ID => {
                    return Err(StartError::Join(e));
                }
                // Other errors may be temporary. For example, an assigned id may have gone to
                // another new member.
                Err(e) => last_error = e,
            }
        }
        Err(StartError::Join(last_error))
    }

    /// Sends one request, and returns a success or the latest error. A slow response may belong to
    /// an earlier request: it counts, or a cluster farther away than the timeout could never be
    /// joined. Fails if the start was halted.
    async fn ask(
        &self,
        cluster_id: &[u8],
        address: String,
        node: &NodeInfo,
    ) -> Result<RequestResult, Error> {
        if self.mailbox.is_closed() {
            return Err(Error::ShutDown);
        }

        // All requests of a start have the same key, so that a late response still matches.
        let key = RequestKey {
            incarnation: self.incarnation,
            counter: 0,
        };
        let sender = NodeInfo {
            id: NO_ID,
            ..node.clone()
        };
        let request = Body::Request(key, Request::Join(node.clone()));
        let is_sent = self.send_as(&sender, cluster_id, address, request);
        let mut error = if is_sent {
            None
        } else {
            Some(RequestError::Dropped)
        };

        let sent_at = Instant::now();
        let tick = self.host.options().tick;
        loop {
            // Wait even after an error, so that the node sends at most one request per tick.
            let wait_ticks = if error.is_some() { 1 } else { RESPONSE_TICKS };
            let deadline = sent_at + tick * wait_ticks;
            let Some(packets) = self.packets_before(deadline).await? else {
                return Ok(Err(error.unwrap_or(RequestError::OutcomeUnknown)));
            };

            for packet in packets {
                match packet.body {
                    Body::Response(to, Ok(joined)) if to == key => return Ok(Ok(joined)),
                    Body::Response(to, Err(e)) if to == key => error = Some(e),
                    // A node that knows of a cluster, as a replacement does, must not answer that
                    // it is empty.
                    Body::Question(question)
                        if cluster_id.is_empty() && node.replaces.is_none() =>
                    {
                        self.answer_empty(node, Vec::new(), packet.from_address, question);
                    }
                    // The leader repeats its other packets.
                    _ => {}
                }
            }
        }
    }

    /// Tells the host at `address` that this one has no record of a cluster. `numbers` are the
    /// initial members that this host lists, if any.
    pub(super) fn answer_empty(
        &self,
        own: &NodeInfo,
        numbers: Vec<NodeNumber>,
        address: String,
        question: Question,
    ) {
        let answer = Answer::Empty {
            node: own.clone(),
            level: self.options.level,
            numbers,
        };
        self.send_as(own, NO_CLUSTER, address, Body::Answer(question, answer));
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

        let envelope = book.envelope(&node_at(NO_ID, address), body);
        matches!(self.host.send(envelope), Ok(Ok(())))
    }

    /// Returns the next packets, or `None` at the deadline. Fails if the start was halted.
    pub(super) async fn packets_before(
        &self,
        deadline: Instant,
    ) -> Result<Option<Vec<Packet>>, Error> {
        // The timer runs on the host's runtime, because that of the caller may have no timers.
        let timer = async move { sleep_until(deadline.into()).await };
        tokio::select! {
            biased;
            () = self.mailbox.wait() => {
                let packets = self.mailbox.take().ok_or(Error::ShutDown)?.packets;
                Ok(Some(packets.into_iter().map(|(packet, _)| packet).collect()))
            }
            elapsed = self.host.state.executor.handle.spawn(timer) => {
                elapsed.map(|()| None).map_err(|_| Error::RuntimeEnded)
            }
        }
    }
}
