//! Changes of membership and leadership, for the Redis protocol and HTTP alike.

use std::time::Duration;

use raft_rocks_driver::{NodeId, NodeInfo, RaftStatus, RequestError};
use raft_rocks_driver_grpc::{AddError, Newcomer, add_member};

use crate::service::address::client_address;
use crate::service::frontend::{Frontend, FrontendError};

/// Time for a new node to join and catch up. Shorter than the timeout of an HTTP request.
const ADD_TIMEOUT: Duration = Duration::from_secs(25);

/// An error of a change of membership or leadership. Nothing was changed, unless
/// [`FrontendError`] or [`AddError::is_outcome_unknown`] says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// No member has this address or id.
    #[error("no member has the address or id '{}'", .0.escape_debug())]
    UnknownMember(String),
    /// Several members publish the same address.
    #[error(
        "members {ids:?} share the address '{}'; use an id, and give each node its own \
         --client-advertise", address.escape_debug()
    )]
    AmbiguousAddress {
        /// The address.
        address: String,
        /// Ids of the members.
        ids: Vec<NodeId>,
    },
    /// The node could not be added, or has not joined in time.
    #[error(transparent)]
    Add(AddError),
    /// The member at this address has another id.
    #[error("the node at '{}' is node {found}, not {expected}; omit the id or correct it",
        address.escape_debug())]
    OtherId {
        /// Address of the node.
        address: String,
        /// Its id.
        found: NodeId,
        /// The requested id.
        expected: NodeId,
    },
    /// A voter cannot become a learner.
    #[error("node {0} is a voter; remove it and add it again without a vote")]
    IsVoter(NodeId),
    /// The cluster failed to serve the request, or refused it.
    #[error(transparent)]
    Frontend(#[from] FrontendError),
}

impl From<RequestError> for AdminError {
    fn from(error: RequestError) -> Self {
        AdminError::Frontend(error.into())
    }
}

/// Returns the id of the member with this id or number, or with this address for clients or for
/// nodes.
///
/// # Errors
/// [`AdminError::AmbiguousAddress`].
pub fn find_member(status: &RaftStatus, name: &str) -> Result<Option<NodeId>, AdminError> {
    let has_name = |node: &&NodeInfo| {
        node.address == name || client_address(node) == name || node.id.to_string() == name
    };
    let has_number = |node: &&NodeInfo| node.id.number().to_string() == name;
    let nodes = status.membership.nodes.iter();
    let mut ids: Vec<NodeId> = nodes.clone().filter(has_name).map(|node| node.id).collect();
    if ids.is_empty() {
        ids.extend(nodes.filter(has_number).map(|node| node.id));
    }

    match ids.as_slice() {
        [] => Ok(None),
        [id] => Ok(Some(*id)),
        // A node has several ids with one number while it replaces its store.
        [first, .., last] if first.number() == last.number() => Ok(Some(*first)),
        _ => Err(AdminError::AmbiguousAddress {
            address: name.to_owned(),
            ids,
        }),
    }
}

/// Makes a node a member and returns its id. Promotes a learner if it shall be a voter; invites a
/// node that waits for an invitation, and returns once it has joined.
///
/// # Errors
/// [`AdminError`].
pub async fn add(frontend: &Frontend, newcomer: Newcomer) -> Result<NodeId, AdminError> {
    let status = raft_status(frontend).await?;
    let Some(found) = find_member(&status, &newcomer.address)? else {
        let tls = frontend.settings().tls.as_ref();
        let added = add_member(frontend.node(), tls, newcomer, ADD_TIMEOUT).await;
        return added.map_err(|error| match error {
            AddError::Request(error) => error.into(),
            error => AdminError::Add(error),
        });
    };

    // The node is already a member, so at most its vote changes.
    if let Some(expected) = newcomer.id
        && expected != found
    {
        return Err(AdminError::OtherId {
            address: newcomer.address,
            found,
            expected,
        });
    }

    let is_voter = status.conf_state.get_voters().contains(&found.0);
    if is_voter && !newcomer.as_voter {
        return Err(AdminError::IsVoter(found));
    }
    if newcomer.as_voter && !is_voter {
        frontend.retry(|| frontend.node().promote(found)).await?;
    }
    Ok(found)
}

/// Removes the member with this address or id.
///
/// # Errors
/// [`AdminError`].
pub async fn remove(frontend: &Frontend, name: &str) -> Result<(), AdminError> {
    let status = raft_status(frontend).await?;
    let id = require_member(&status, name)?;
    let node = frontend.node();
    if id == node.id() {
        return Ok(frontend.retry(|| node.leave()).await?);
    }

    let is_voter = status.conf_state.get_voters().contains(&node.id().0);
    if Some(id) == status.leader && is_voter {
        // A leader that removes itself leaves the cluster without one until an election.
        frontend.retry(|| node.transfer_leader(node.id())).await?;
    }
    Ok(frontend.retry(|| node.remove(id)).await?)
}

/// Transfers leadership to the member with this address or id.
///
/// # Errors
/// [`AdminError`].
pub async fn transfer(frontend: &Frontend, to: &str) -> Result<(), AdminError> {
    let to = require_member(&raft_status(frontend).await?, to)?;
    let node = frontend.node();
    Ok(frontend.retry(|| node.transfer_leader(to)).await?)
}

async fn raft_status(frontend: &Frontend) -> Result<RaftStatus, AdminError> {
    Ok(frontend.node().status().await?.raft)
}

fn require_member(status: &RaftStatus, name: &str) -> Result<NodeId, AdminError> {
    find_member(status, name)?.ok_or_else(|| AdminError::UnknownMember(name.to_owned()))
}
