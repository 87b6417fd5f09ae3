//! Changes of membership and leadership, for the Redis protocol and HTTP alike.

use std::time::Duration;

use raft_rocks_grpc::{AdminClient, Error, NewMember};

use crate::service::address::client_address;
use crate::service::frontend::{Frontend, FrontendError};
use crate::status::{NodeInfo, NodeStatus};

/// Time for a new node to join and catch up. Shorter than the timeout of an HTTP request.
const ADD_TIMEOUT: Duration = Duration::from_secs(25);

/// An error of a change of membership or leadership. Nothing was changed, unless
/// [`FrontendError`] or [`Error::is_outcome_unknown`] says otherwise.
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
        ids: Vec<u64>,
    },
    /// The node could not be added, or has not joined in time.
    #[error(transparent)]
    Add(Error),
    /// The member at this address has another id.
    #[error("the node at '{}' is node {found}, not {expected}; omit the id or correct it",
        address.escape_debug())]
    OtherId {
        /// Address of the node.
        address: String,
        /// Its id.
        found: u64,
        /// The requested id.
        expected: u64,
    },
    /// A voter cannot become a learner.
    #[error("node {0} is a voter; remove it and add it again without a vote")]
    IsVoter(u64),
    /// The cluster failed to serve the request, or refused it.
    #[error(transparent)]
    Frontend(#[from] FrontendError),
}

impl From<Error> for AdminError {
    fn from(error: Error) -> Self {
        AdminError::Frontend(error.into())
    }
}

/// A node to be added.
#[derive(Debug)]
pub struct Newcomer {
    /// Its address for other nodes. A member can also be named by its address for clients.
    pub address: String,
    /// Its id; `None`: its own, or an unused one.
    pub id: Option<u64>,
    /// Whether it gets a vote.
    pub as_voter: bool,
}

impl Newcomer {
    /// Describes a future voter.
    pub fn new(address: String) -> Self {
        Newcomer {
            address,
            id: None,
            as_voter: true,
        }
    }
}

/// Returns the member with this id, or with this address for clients or for nodes.
fn find_member<'a>(status: &'a NodeStatus, name: &str) -> Result<Option<&'a NodeInfo>, AdminError> {
    let has_name = |node: &&NodeInfo| {
        node.address == name || client_address(node) == name || node.id.to_string() == name
    };
    let mut found = Vec::from_iter(status.members.iter().filter(has_name));
    // A node is listed twice while it replaces its store.
    found.dedup_by_key(|node| node.id);

    if found.len() > 1 {
        return Err(AdminError::AmbiguousAddress {
            address: name.to_owned(),
            ids: found.iter().map(|node| node.id).collect(),
        });
    }
    Ok(found.pop())
}

/// Makes a node a member and returns its id. Promotes a learner if it shall be a voter; invites a
/// node that waits for an invitation, and returns once it has joined.
///
/// # Errors
/// [`AdminError`].
pub async fn add(frontend: &Frontend, newcomer: Newcomer) -> Result<u64, AdminError> {
    let status = frontend.status();
    let Some(found) = find_member(&status, &newcomer.address)? else {
        return invite(frontend, newcomer).await.map_err(AdminError::Add);
    };

    // The node is already a member, so at most its vote changes.
    if let Some(expected) = newcomer.id
        && expected != found.id
    {
        return Err(AdminError::OtherId {
            address: newcomer.address,
            found: found.id,
            expected,
        });
    }

    if found.is_voter && !newcomer.as_voter {
        return Err(AdminError::IsVoter(found.id));
    }
    if newcomer.as_voter && !found.is_voter {
        frontend.check_redirect()?;
        frontend.node().promote(found.id).await?;
    }
    Ok(found.id)
}

async fn invite(frontend: &Frontend, newcomer: Newcomer) -> Result<u64, Error> {
    // The runtime would keep trying a wrong address until the timeout.
    AdminClient::connect(&newcomer.address, frontend.settings().tls.as_ref()).await?;

    let mut member = if newcomer.as_voter {
        NewMember::voter(newcomer.address)
    } else {
        NewMember::learner(newcomer.address)
    };
    if let Some(id) = newcomer.id {
        member = member.number(id);
    }
    frontend.node().with_timeout(ADD_TIMEOUT).add(member).await
}

/// Removes the member with this address or id.
///
/// # Errors
/// [`AdminError`].
pub async fn remove(frontend: &Frontend, name: &str) -> Result<(), AdminError> {
    let id = require_member(&frontend.status(), name)?;
    frontend.check_redirect()?;
    Ok(frontend.node().remove(id).await?)
}

/// Transfers leadership to the member with this address or id.
///
/// # Errors
/// [`AdminError`].
pub async fn transfer(frontend: &Frontend, to: &str) -> Result<(), AdminError> {
    let to = require_member(&frontend.status(), to)?;
    frontend.check_redirect()?;
    Ok(frontend.node().hand_over_to(to).await?)
}

/// Starts a snapshot of this node's state in the background.
pub fn start_snapshot(frontend: &Frontend) {
    let node = frontend.node().clone();
    tokio::spawn(async move {
        // A large snapshot continues after the timeout of the request.
        if let Err(e) = node.snapshot().await
            && !e.is_outcome_unknown()
        {
            tracing::warn!("the requested snapshot has failed: {e}");
        }
    });
}

fn require_member(status: &NodeStatus, name: &str) -> Result<u64, AdminError> {
    match find_member(status, name)? {
        Some(member) => Ok(member.id),
        None => Err(AdminError::UnknownMember(name.to_owned())),
    }
}
