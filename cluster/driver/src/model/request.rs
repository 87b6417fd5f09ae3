//! Requests to a cluster and their results. The handles, the transport and the core share these
//! types.

use std::sync::Arc;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::model::error::ErrorKind;
use crate::model::ids::NodeId;
use crate::model::membership::{
    MemberChange, Membership, MembershipError, NodeInfo, Roles, bounded,
};

/// Identifies a command, so that a repetition of it is applied once. Get the first one from
/// [`Node::open_session`](crate::Node::open_session).
///
/// A cluster remembers the 10,000 sessions that were used last. Commands of the others fail with
/// [`RequestError::SessionExpired`].
#[derive(Clone, Copy, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct Session {
    /// The client, unique in the cluster and new for each session: a random number, for instance.
    #[prost(uint64, tag = "1")]
    pub client: u64,
    /// The number of the command. Raise it for each new command, and keep it for a retry.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// A recent index that was committed before the command was first sent. Keep it for a retry.
    /// The cluster uses it to distinguish a new session from a forgotten one. If it is 0, a new
    /// session counts as expired once the cluster has 10,000 sessions.
    #[prost(uint64, tag = "3")]
    pub since: u64,
}

/// Identifies a forwarded request across restarts and nodes, so that a response is never matched to
/// another request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message, Serialize, Deserialize)]
pub struct RequestKey {
    /// A random number per start of the node.
    #[prost(fixed64, tag = "1")]
    pub incarnation: u64,
    /// Counts the requests of that start.
    #[prost(uint64, tag = "2")]
    pub counter: u64,
}

/// A command for the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Set if a repetition must not be applied again.
    pub session: Option<Session>,
    /// The command.
    #[serde(with = "serde_bytes")]
    pub command: Vec<u8>,
    /// The only term in which the leader may propose the command. It is set if the forwarding node
    /// looks for the command in its own log.
    pub term: Option<u64>,
}

impl Proposal {
    /// Returns a proposal that is valid in any term.
    pub fn new(session: Option<Session>, command: Vec<u8>) -> Self {
        Proposal {
            session,
            command,
            term: None,
        }
    }
}

/// A request that only the leader carries out. Other nodes forward it, or name the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Replicates a command.
    Propose(Proposal),
    /// Changes the membership. If roles are given, the members must still have exactly these.
    ChangeMembership(
        #[serde(deserialize_with = "bounded")] Vec<MemberChange>,
        Option<Roles>,
    ),
    /// Adds this node as a learner. The leader assigns an id if that is 0, or if the node replaces
    /// a member.
    Join(NodeInfo),
    /// Transfers leadership to this voter.
    TransferLeader(NodeId),
    /// Stores the address and the context of this member.
    Publish(NodeInfo),
}

/// The result of a request that the state machine has applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Applied {
    /// The index of its entry in the log. For a read, an index that the machine has applied.
    pub index: u64,
    /// The state machine's output. `None` for a read, a membership change, a repeated command whose
    /// first output is not kept, and a forwarded command with more than 7 MiB of output.
    #[serde(with = "serde_bytes")]
    pub output: Option<Vec<u8>>,
}

impl Applied {
    /// Creates a result, for instance in a client that has received it over a network.
    pub fn new(index: u64, output: Option<Vec<u8>>) -> Self {
        Applied { index, output }
    }
}

/// The response to a request that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "public only for simulators")]
pub enum Response {
    Applied(Applied),
    /// The node has joined with this id; the membership includes it.
    Joined {
        id: NodeId,
        membership: Membership,
        /// The leader's [abandoned addresses](crate::Identity::abandoned).
        #[serde(deserialize_with = "super::membership::bounded")]
        abandoned: Vec<NodeInfo>,
    },
}

/// The maximum size of an output in a response. A larger one would not fit into a packet.
const OUTPUT_BYTES_MAX: usize = 7 << 20;

impl Response {
    /// Drops an output that is too large to be sent; the rest of the response is still useful.
    pub(crate) fn fit_to_send(mut self) -> Self {
        if let Response::Applied(Applied { output, .. }) = &mut self {
            output.take_if(|output| output.len() > OUTPUT_BYTES_MAX);
        }
        self
    }
}

/// The reason why a request was not carried out, or why its outcome is unknown.
///
/// Most callers need only its [`kind`](Self::kind). The variants are part of the protocol between
/// nodes, so their fields do not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RequestError {
    /// Nothing has happened: this node is not the leader.
    #[error("not the leader; {}", where_to_retry(leader.as_deref()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Box<NodeInfo>>,
    },
    /// Nothing has happened and nothing will.
    #[error("request dropped without effect; retry it")]
    Dropped,
    /// The request may have taken effect, or may still do so.
    #[error("outcome unknown: the request may still take effect; repeat it only if that is safe")]
    OutcomeUnknown,
    /// Nothing has happened: the leader has too many forwarded requests, or a host is at its memory
    /// limit.
    #[error("request queue full; retry later")]
    Busy,
    /// Nothing has happened: another membership change is in progress.
    #[error("another membership change is in progress; retry when it is done")]
    ChangeInProgress,
    /// Nothing has happened: the membership change is invalid.
    #[error("invalid membership change: {0}")]
    InvalidChange(MembershipError),
    /// Nothing has happened: the state machine's preprocessor rejected the command, or a
    /// [`JoinFilter`](crate::JoinFilter) the join.
    #[error("command rejected by the state machine: {0}")]
    Rejected(String),
    /// The command was not applied: a later one of the same client was.
    #[error(
        "stale sequence number: a later command of this client is applied; use increasing numbers"
    )]
    StaleSequence,
    /// This request had no effect, but an earlier one with the same command may have had.
    #[error(
        "session expired: the outcome of earlier attempts is unknown; open a new session, and \
         repeat the command only if that is safe"
    )]
    SessionExpired,
    /// Nothing has happened: the command is too large.
    #[error("command too large: {bytes} bytes, at most {max} allowed; split it")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// Nothing has happened: this node is no longer a member.
    #[error(
        "node removed from the cluster; ask another node, or delete this replica and join again"
    )]
    Removed,
    /// Nothing has happened: the node has stopped.
    #[error("node has stopped: {cause}")]
    Stopped {
        /// The text of the [`Error`](crate::Error), with its remedy.
        cause: Arc<str>,
    },
    /// Nothing has happened: the leader's disk is full although it has compacted its logs, or too
    /// few voters have space for a majority. Commands are accepted again as soon as there is space.
    #[error(
        "disk full on the leader or on too many voters; free space or enlarge the disks, then retry"
    )]
    StorageFull,
}

impl From<MembershipError> for RequestError {
    fn from(error: MembershipError) -> Self {
        RequestError::InvalidChange(error)
    }
}

fn where_to_retry(leader: Option<&NodeInfo>) -> String {
    match leader {
        Some(node) => format!("ask node {} at {}", node.id, node.address),
        None => "no leader is known, retry after an election".to_owned(),
    }
}

impl RequestError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotLeader { .. }
            | Self::Dropped
            | Self::Busy
            | Self::ChangeInProgress
            | Self::StorageFull => ErrorKind::Unavailable,
            Self::OutcomeUnknown => ErrorKind::OutcomeUnknown,
            Self::InvalidChange(error) => error.kind(),
            Self::Rejected(_) | Self::StaleSequence | Self::SessionExpired => ErrorKind::Refused,
            Self::TooLarge { .. } => ErrorKind::InvalidInput,
            Self::Removed => ErrorKind::Removed,
            Self::Stopped { .. } => ErrorKind::Stopped,
        }
    }

    /// Returns whether nothing has happened and the same request may succeed on a retry.
    pub fn is_retryable(&self) -> bool {
        self.kind() == ErrorKind::Unavailable
    }
}

/// The result of a request.
pub type RequestResult = Result<Response, RequestError>;
