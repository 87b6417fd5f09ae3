//! Adding a node to the cluster of a member.

use std::error::Error as _;
use std::time::Duration;

use raft_rocks_driver::{
    BatchMachine, ErrorKind, Node, NodeId, NodeInfo, RaftStatus, RequestError,
};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};
use tonic::{Code, Status};

use crate::call::{AddVersion, to_status};
use crate::client::{CONNECT_TIMEOUT, ClientError, TIMEOUT_MAX, connect};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::newcomer_client::NewcomerClient;
use crate::proto::{Empty, Invitation};
use crate::tls::Tls;

/// The interval at which [`add_member`] polls the node and the membership.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node to be added.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Newcomer {
    /// The `host:port` at which other nodes reach the node. It must wait for an invitation, or be a
    /// learner.
    pub address: String,
    /// The id of the node. With `None`, the node uses its configured id, or the leader assigns one.
    pub id: Option<NodeId>,
    /// Whether the node becomes a voter, or stays a learner.
    pub as_voter: bool,
}

impl Newcomer {
    /// Describes a future voter at this address, without a requested id.
    pub fn new(address: impl Into<String>) -> Self {
        Newcomer {
            address: address.into(),
            id: None,
            as_voter: true,
        }
    }
}

/// An error of [`add_member`].
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddError {
    /// The cluster refused the change, or its outcome is unknown.
    #[doc(hidden)]
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The node could not be invited.
    #[doc(hidden)]
    #[error("{0}{hint}", hint = hint(.0))]
    Invite(ClientError),
    /// The member at this address has another id.
    #[doc(hidden)]
    #[error("the node at {address} is member {found}, not {expected}; omit the id or correct it")]
    OtherId {
        /// Address of the node.
        address: String,
        /// Its id.
        found: NodeId,
        /// The requested id.
        expected: NodeId,
    },
    /// The member at this address is down, or has lost its store.
    #[doc(hidden)]
    #[error("member {0} has this address but does not respond there; start, replace or remove it")]
    MemberAbsent(NodeId),
    /// The node was invited or promoted, but its state cannot be read.
    #[doc(hidden)]
    #[error("node {id} was invited or promoted, but its progress is unknown: {cause}")]
    ProgressUnknown {
        /// Id of the node.
        id: NodeId,
        /// Why the state cannot be read.
        cause: RequestError,
    },
    /// The node is a member and has not caught up.
    #[doc(hidden)]
    #[error(
        "node {id} has joined but did not catch up within {timeout:?}; it becomes a voter when it \
         has caught up"
    )]
    Behind {
        /// Id of the node.
        id: NodeId,
        /// How long this call waited.
        timeout: Duration,
    },
    /// The node was invited and has not joined.
    #[doc(hidden)]
    #[error("the node at {address} was invited but has not joined within {timeout:?}; see its log")]
    NotJoined {
        /// Address of the node.
        address: String,
        /// How long this call waited.
        timeout: Duration,
    },
}

impl From<ClientError> for AddError {
    fn from(error: ClientError) -> Self {
        AddError::Invite(error)
    }
}

/// Returns the remedy that follows the message of a failed invitation, which may be empty.
fn hint(error: &ClientError) -> &'static str {
    match error {
        // The flags have no effect on a directory that belongs to a node.
        ClientError::Unreachable { .. } | ClientError::Refused { .. } => {
            "; start the node with an empty directory and --await-invitation, or --join and \
             the address of a member"
        }
        _ => "",
    }
}

impl AddError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Request(error) => error.kind(),
            Self::Invite(error) => error.kind(),
            Self::OtherId { .. } | Self::MemberAbsent(_) => ErrorKind::Refused,
            Self::ProgressUnknown { .. } | Self::Behind { .. } | Self::NotJoined { .. } => {
                ErrorKind::OutcomeUnknown
            }
        }
    }

    /// Returns whether the node may have been added, or may still be added.
    pub fn is_outcome_unknown(&self) -> bool {
        self.kind() == ErrorKind::OutcomeUnknown
    }

    /// Maps the error to the status that the .proto file documents.
    pub(crate) fn into_status(self) -> Status {
        let code = match self {
            AddError::Request(e) => return to_status(e),
            AddError::Behind { .. } | AddError::NotJoined { .. } => Code::DeadlineExceeded,
            AddError::ProgressUnknown { .. } => Code::Unknown,
            AddError::Invite(ref e) if e.is_outcome_unknown() => Code::Unknown,
            AddError::Invite(_) | AddError::OtherId { .. } | AddError::MemberAbsent(_) => {
                Code::FailedPrecondition
            }
        };
        Status::new(code, self.to_string())
    }
}

/// Invites a waiting node, or promotes a learner. Returns the node's id once it is a member and, if
/// requested, a voter.
///
/// # Errors
/// The node may still become a member if the [outcome is unknown](AddError::is_outcome_unknown).
pub async fn add_member<M: BatchMachine>(
    node: &Node<M>,
    tls: Option<&Tls>,
    newcomer: Newcomer,
    timeout: Duration,
) -> Result<NodeId, AddError> {
    let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
    let status = node.status().await?.raft;
    let members = &status.membership.nodes;
    let known = members
        .iter()
        .find(|member| member.address == newcomer.address);

    let id = match known {
        Some(known) => {
            check_id(&newcomer, known.id)?;

            let response_deadline = deadline.min(Instant::now() + CONNECT_TIMEOUT);
            timeout_at(response_deadline, wait_for_response(known, tls))
                .await
                .map_err(|_| AddError::MemberAbsent(known.id))?;

            if newcomer.as_voter && !is_voter(&status, known.id) {
                node.promote(known.id).await?;
            }
            known.id
        }
        None => {
            let addresses = members.iter().map(|member| member.address.clone());
            let invitation = invite(tls, &newcomer, addresses.collect());
            let Ok(invited) = timeout_at(deadline, invitation).await else {
                return Err(AddError::NotJoined {
                    address: newcomer.address.clone(),
                    timeout,
                });
            };
            invited?
        }
    };

    wait_for_member(node, id, &newcomer, timeout, deadline).await
}

/// Fails if the caller has requested another id than that of the member at the same address.
fn check_id(newcomer: &Newcomer, found: NodeId) -> Result<(), AddError> {
    match newcomer.id {
        Some(expected) if expected != found => Err(AddError::OtherId {
            address: newcomer.address.clone(),
            found,
            expected,
        }),
        _ => Ok(()),
    }
}

/// Waits until a member responds at its address, which takes a moment after it has joined.
async fn wait_for_response(member: &NodeInfo, tls: Option<&Tls>) {
    loop {
        if let Ok(channel) = connect(&member.address, tls).await {
            let mut client = ClusterClient::with_interceptor(channel, AddVersion);
            let status = client.status(Empty {}).await;
            if status.is_ok_and(|status| status.get_ref().id == member.id.0) {
                return;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Invites a node to join through the addresses `members`, and returns its id once it has joined.
async fn invite(
    tls: Option<&Tls>,
    newcomer: &Newcomer,
    members: Vec<String>,
) -> Result<NodeId, ClientError> {
    let address = &newcomer.address;
    let channel = connect(address, tls).await?;

    // The first response, even an error, proves that the receiver is a node that accepts our
    // certificate. Only then does a broken connection mean that the outcome is unknown.
    let mut probe = ClusterClient::with_interceptor(channel.clone(), AddVersion);
    match timeout(CONNECT_TIMEOUT, probe.status(Empty {})).await {
        // Only the status of a failed connection has a source.
        Ok(Err(status)) if status.source().is_some() => {
            return Err(ClientError::of_first_call(address, &status, tls.is_some()));
        }
        Ok(_) => {}
        Err(_) => {
            return Err(ClientError::Unavailable {
                address: address.clone(),
                problem: format!("no response within {CONNECT_TIMEOUT:?}"),
            });
        }
    }

    let mut client = NewcomerClient::with_interceptor(channel, AddVersion);
    let invitation = Invitation {
        id: newcomer.id.map_or(0, u64::from),
        members,
        promote: newcomer.as_voter,
    };

    let joined = client.invite(invitation).await;
    let joined = joined.map_err(|status| ClientError::of_invitation(address, &status))?;
    Ok(NodeId(joined.into_inner().id))
}

/// Waits until the node is a member and, if requested, a voter. The wait ends at `deadline`;
/// `timeout` only appears in the error.
async fn wait_for_member<M: BatchMachine>(
    node: &Node<M>,
    id: NodeId,
    newcomer: &Newcomer,
    timeout: Duration,
    deadline: Instant,
) -> Result<NodeId, AddError> {
    let mut poll = interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let unknown = |cause| AddError::ProgressUnknown { id, cause };
        let status = node.status().await.map_err(unknown)?.raft;
        let is_member = status.membership.node(id).is_some();
        if is_member && (!newcomer.as_voter || is_voter(&status, id)) {
            return Ok(id);
        }

        if timeout_at(deadline, poll.tick()).await.is_err() {
            if is_member {
                return Err(AddError::Behind { id, timeout });
            }
            let address = newcomer.address.clone();
            return Err(AddError::NotJoined { address, timeout });
        }
    }
}

fn is_voter(status: &RaftStatus, id: NodeId) -> bool {
    status.conf_state.get_voters().contains(&id.0)
}
