//! The `Cluster` service of a node.

use std::sync::Arc;
use std::time::Duration;

use raft_rocks::internal::EntrySupplier;
use raft_rocks_driver::{BatchMachine, Node, RequestError, Session};
use tonic::{Request, Response, Status};

use crate::add::{AddError, Newcomer, add_member};
use crate::call::{Guard, to_status};
use crate::convert::{
    change_from_proto, consistency_from_proto, entries_response, id_from_proto, member_from_proto,
    status_response,
};
use crate::invitation::Invitations;
use crate::proto::cluster_server::Cluster;
use crate::proto::{
    AddRequest, AddResponse, ChangeMembershipRequest, Consistency, Empty, EntriesRequest,
    EntriesResponse, Member, ProposeRequest, ProposeResponse, ReadRequest, ReadResponse,
    StatusResponse, TransferLeaderRequest,
};
use crate::tls::Party;

/// Upper limit for the time in which an added node must catch up.
const ADD_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The size limit of the entries in a response. Only a single entry can exceed it.
const ENTRIES_BYTES_MAX: u64 = 4 << 20;

/// Returns a part of the running node. It is a function because a repair of the store replaces the
/// node.
pub(crate) type Current<T> = Arc<dyn Fn() -> Option<T> + Send + Sync>;
/// Starts to read the node's whole store.
pub(crate) type StartScrub = Arc<dyn Fn() + Send + Sync>;
/// Returns whether the node knows of corruption in its store.
pub(crate) type IsCorrupt = Arc<dyn Fn() -> bool + Send + Sync>;

pub(crate) struct ClusterService<M: BatchMachine> {
    pub node: Current<Node<M>>,
    pub guard: Guard,
    pub invitations: Option<Invitations>,
    pub entries: Current<EntrySupplier>,
    pub scrub: Option<StartScrub>,
    pub is_corrupt: IsCorrupt,
}

impl<M: BatchMachine> ClusterService<M> {
    /// Returns the node if the caller may use it.
    fn node_for<T>(&self, request: &Request<T>) -> Result<Node<M>, Status> {
        let party = self.guard.check(request)?;
        let node = (self.node)().ok_or_else(|| self.not_running_status())?;

        if let Some(Party::Node(number)) = party
            && node.membership().has_left(number.first_id())
        {
            return Err(Status::permission_denied(format!(
                "node {number} was removed from the cluster"
            )));
        }
        Ok(node)
    }

    /// Returns the response to calls that arrive while the server has no node.
    fn not_running_status(&self) -> Status {
        let invitations = self.invitations.as_ref();
        if invitations.is_some_and(Invitations::is_waiting) {
            Status::unavailable("the node waits for an invitation; add it from a member")
        } else {
            Status::unavailable("the node is starting")
        }
    }
}

#[tonic::async_trait]
impl<M: BatchMachine> Cluster for ClusterService<M> {
    async fn status(&self, request: Request<Empty>) -> Result<Response<StatusResponse>, Status> {
        let node = self.node_for(&request)?;
        let status = node.status().await.map_err(to_status)?;
        let cluster_id = node.cluster_id();
        let corrupt = (self.is_corrupt)();
        Ok(Response::new(status_response(status, cluster_id, corrupt)))
    }

    async fn propose(
        &self,
        request: Request<ProposeRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        let node = self.node_for(&request)?;
        let request = request.into_inner();

        let command = request.command.to_vec();
        let proposed = match request.client {
            None => node.propose(command).await,
            Some(client) => {
                let session = Session {
                    client,
                    sequence: request.sequence,
                    since: request.since,
                };
                node.propose_in(session, command).await
            }
        };
        let proposed = proposed.map_err(to_status)?;

        Ok(Response::new(ProposeResponse {
            index: proposed.index,
            answer: proposed.output.map(Into::into),
        }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let node = self.node_for(&request)?;
        let consistency = request.into_inner().consistency;
        let consistency = Consistency::try_from(consistency)
            .map_err(|_| Status::invalid_argument(format!("unknown consistency {consistency}")))?;

        let read = node.read(consistency_from_proto(consistency)).await;
        let index = read.map_err(to_status)?;
        Ok(Response::new(ReadResponse { index }))
    }

    async fn join(&self, request: Request<Member>) -> Result<Response<Empty>, Status> {
        let node = self.node_for(&request)?;
        let member = request.into_inner();
        empty_response(node.add_learner(member_from_proto(member)).await)
    }

    async fn add(&self, request: Request<AddRequest>) -> Result<Response<AddResponse>, Status> {
        let node = self.node_for(&request)?;
        let request = request.into_inner();
        let timeout = match request.timeout_ms {
            0 => ADD_TIMEOUT_MAX,
            ms => Duration::from_millis(ms).min(ADD_TIMEOUT_MAX),
        };
        let newcomer = Newcomer {
            address: request.address,
            id: id_from_proto(request.id),
            as_voter: request.voter,
        };

        let added = add_member(&node, self.guard.tls.as_ref(), newcomer, timeout).await;
        let id = added.map_err(AddError::into_status)?;
        Ok(Response::new(AddResponse { id: id.0 }))
    }

    async fn change_membership(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> Result<Response<Empty>, Status> {
        let node = self.node_for(&request)?;
        let changes = request.into_inner().changes;
        let changes: Option<Vec<_>> = changes.into_iter().map(change_from_proto).collect();
        let changes = changes.ok_or_else(|| Status::invalid_argument("empty member change"))?;
        empty_response(node.change_membership(changes).await)
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<Empty>, Status> {
        let node = self.node_for(&request)?;
        empty_response(node.transfer_leader(request.into_inner().to).await)
    }

    async fn leave(&self, request: Request<Empty>) -> Result<Response<Empty>, Status> {
        let node = self.node_for(&request)?;
        empty_response(node.leave().await)
    }

    async fn snapshot(&self, request: Request<Empty>) -> Result<Response<Empty>, Status> {
        let node = self.node_for(&request)?;
        node.snapshot_now();
        empty_response(Ok(()))
    }

    async fn scrub(&self, request: Request<Empty>) -> Result<Response<Empty>, Status> {
        self.node_for(&request)?;
        let start = self.scrub.as_ref();
        let start = start.ok_or_else(|| Status::unimplemented("the node has no such check"))?;
        start();
        empty_response(Ok(()))
    }

    async fn entries(
        &self,
        request: Request<EntriesRequest>,
    ) -> Result<Response<EntriesResponse>, Status> {
        let cluster_id = self.node_for(&request)?.cluster_id();
        let refused = Status::failed_precondition;
        let supplier = (self.entries)();
        let supplier =
            supplier.ok_or_else(|| refused("the node supplies no entries".to_owned()))?;

        let EntriesRequest {
            group,
            first,
            end,
            anchor,
        } = request.into_inner();
        if group != supplier.group() {
            let message = format!("the node has group {}, not {group}", supplier.group());
            return Err(refused(message));
        }

        let read = move || supplier.read(first..end, anchor, ENTRIES_BYTES_MAX);
        let read = tokio::task::spawn_blocking(read).await;
        let read = read.map_err(|e| Status::internal(e.to_string()))?;
        let entries = read.map_err(|e| refused(e.to_string()))?;
        let entries = entries.ok_or_else(|| Status::unavailable("the node is shutting down"))?;
        Ok(Response::new(entries_response(entries, cluster_id)))
    }
}

fn empty_response(result: Result<(), RequestError>) -> Result<Response<Empty>, Status> {
    result.map(|()| Response::new(Empty {})).map_err(to_status)
}
