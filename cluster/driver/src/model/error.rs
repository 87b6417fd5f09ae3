//! The kinds of all errors, and the errors that stop a node.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::model::ids::NodeId;

/// The kind of an error of the driver or of its gRPC transport.
///
/// Programs decide on the kind. The message is for people: it contains the cause and the remedy, so
/// [`source`](std::error::Error::source) returns `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An option or an argument is invalid.
    InvalidInput,
    /// The store has no node to restart. Bootstrap a cluster, or join one.
    NotFound,
    /// The store already has a node, so it cannot bootstrap a cluster. Restart that node.
    AlreadyExists,
    /// The state of the store, the host or the cluster does not allow the operation. Follow the
    /// remedy in the message before a retry.
    Refused,
    /// The operation cannot run now, for instance without a leader. A retry is safe.
    Unavailable,
    /// The operation may have taken effect, or may still do so.
    OutcomeUnknown,
    /// The node has stopped, or its store was closed.
    Stopped,
    /// The group has removed this node. Destroy its replica.
    Removed,
    /// The data of the node is corrupt, outdated or lost. Repair or replace its store.
    Corruption,
    /// The store, the state machine or the operating system has failed, or a thread has panicked.
    Failed,
}

/// An error that stops a node. The outcome of its last writes is unknown.
///
/// Wait until the node has [stopped](crate::Node::stopped), and correct the cause. Then open the
/// node again with a new machine, unless the error [is corruption](Error::is_corruption). After a
/// failed write or sync, first stop the nodes of all groups of the store, drop all its handles, and
/// open the store again: until then each start is refused.
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node was shut down, halted or dropped.
    #[doc(hidden)]
    #[error("it was shut down; open it again")]
    ShutDown,
    /// The group has removed the node, as a learner or before its start. A voter that is removed
    /// while it runs continues, because members that have missed that commit may need its vote.
    #[doc(hidden)]
    #[error("it was removed from its group; delete this replica, and join again if it is needed")]
    Removed,
    /// The runtime of the host has ended before the node.
    #[doc(hidden)]
    #[error("its runtime was shut down; open it on a new host with a running runtime")]
    RuntimeEnded,
    /// This part of the node has panicked.
    #[doc(hidden)]
    #[error("{0} panicked")]
    Panicked(&'static str),
    /// The log store failed or refused a write.
    #[doc(hidden)]
    #[error(transparent)]
    Store(#[from] raft_rocks::Error),
    /// raft-rs failed, or cannot decode its log.
    #[doc(hidden)]
    #[error("{0}")]
    Raft(raft::Error),
    /// The state machine failed.
    #[doc(hidden)]
    #[error("state machine failed to {operation}: {cause}")]
    StateMachine {
        /// The failed operation.
        operation: String,
        /// Its error.
        cause: io::Error,
    },
    /// The log begins after the state of the machine: the entries between them are gone.
    #[doc(hidden)]
    #[error(
        "state machine is at entry {applied}, but the log begins at {first}; open its former \
         storage, or join with an empty directory"
    )]
    MissingState {
        /// The machine's applied index.
        applied: u64,
        /// The first index of the log.
        first: u64,
    },
    /// The cluster uses features that this version would ignore. The store is intact.
    #[doc(hidden)]
    #[error(
        "the cluster uses level {level}, but this version supports {supported}; run the later version again"
    )]
    UnsupportedLevel {
        /// The [level](crate::NodeOptions::level) in force.
        level: u32,
        /// The level of this version.
        supported: u32,
    },
    /// The log lacks entries that this node has acknowledged to the leader: the store is an older
    /// copy, or has lost synced writes. It may lack votes too.
    #[doc(hidden)]
    #[error(
        "the log ends at entry {last}, but this node has acknowledged entry {acknowledged}; do not use \
         this store again: join with an empty directory"
    )]
    AcknowledgedEntriesLost {
        /// The last entry that the leader counts on this node.
        acknowledged: u64,
        /// The last index of the log.
        last: u64,
    },
    /// A majority of the voters have applied other entries than this node, or with other results.
    #[doc(hidden)]
    #[error(
        "the state has diverged: a majority of the voters have other results up to entry {index}; do not \
         use this store again: join with an empty directory"
    )]
    StateDiverged {
        /// The last entry of the compared interval.
        index: u64,
    },
    /// The store is an older copy: a later one at the same address has replaced it.
    #[doc(hidden)]
    #[error(
        "node {by} has replaced this store, which may lack votes; do not use this store again: join with \
         an empty directory"
    )]
    StoreReplaced {
        /// The node of the later store.
        by: NodeId,
    },
    /// Hosts in the node's origin have another cluster. The store is intact.
    #[doc(hidden)]
    #[error(
        "the store belongs to another cluster than the listed members at {}; correct the \
         directory or the list, or join them with an empty directory",
        addresses.join(", ")
    )]
    OtherCluster {
        /// The addresses of these hosts.
        addresses: Vec<String>,
    },
    /// A thread could not be started.
    #[doc(hidden)]
    #[error("cannot start thread {name}: {cause}; raise the thread limit, then try again")]
    Thread {
        /// The thread's name.
        name: &'static str,
        /// The system's error.
        cause: io::Error,
    },
    /// The system provides no random bytes.
    #[doc(hidden)]
    #[error(
        "cannot read random bytes: {0}; make the system's random source available, then try again"
    )]
    Random(io::Error),
    /// A record in the store was not written by this driver, or is corrupt.
    #[doc(hidden)]
    #[error("invalid {what}: {found}; open the store with the program that wrote it")]
    Format {
        /// The record.
        what: &'static str,
        /// Its content.
        found: String,
    },
}

impl From<raft::Error> for Error {
    fn from(error: raft::Error) -> Self {
        Error::Raft(error)
    }
}

/// The result of the driver's fallible operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Store(_) | Self::Raft(_) | Self::StateMachine { .. } if self.is_corruption() => {
                ErrorKind::Corruption
            }
            Self::AcknowledgedEntriesLost { .. }
            | Self::StateDiverged { .. }
            | Self::StoreReplaced { .. } => ErrorKind::Corruption,
            Self::ShutDown | Self::RuntimeEnded => ErrorKind::Stopped,
            Self::Removed => ErrorKind::Removed,
            Self::MissingState { .. }
            | Self::UnsupportedLevel { .. }
            | Self::OtherCluster { .. }
            | Self::Format { .. } => ErrorKind::Refused,
            Self::Panicked(_)
            | Self::Store(_)
            | Self::Raft(_)
            | Self::StateMachine { .. }
            | Self::Thread { .. }
            | Self::Random(_) => ErrorKind::Failed,
        }
    }

    /// Returns the error of the log store, if that is the cause.
    pub fn store_error(&self) -> Option<&raft_rocks::Error> {
        match self {
            Self::Store(error) => Some(error),
            Self::Raft(raft::Error::Store(raft::StorageError::Other(error))) => {
                error.downcast_ref()
            }
            _ => None,
        }
    }

    /// Returns the error of the state machine, if that is the cause.
    pub fn machine_error(&self) -> Option<&io::Error> {
        match self {
            Self::StateMachine { cause, .. } => Some(cause),
            _ => None,
        }
    }

    /// Returns whether the node's data is corrupt or lost. Its store must not be opened again; the
    /// node can [replace](crate::JoinOptions::replaces) it.
    pub fn is_corruption(&self) -> bool {
        match self {
            Error::Store(error) => error.is_corruption(),
            Error::StateMachine { cause, .. } => {
                let source = cause.get_ref().and_then(|inner| inner.downcast_ref());
                source.is_some_and(raft_rocks::Error::is_corruption)
            }
            Error::Raft(raft::Error::Store(raft::StorageError::Other(source))) => {
                let source = source.downcast_ref();
                source.is_some_and(raft_rocks::Error::is_corruption)
            }
            Error::AcknowledgedEntriesLost { .. }
            | Error::StateDiverged { .. }
            | Error::StoreReplaced { .. } => true,
            Error::Raft(_)
            | Error::ShutDown
            | Error::Removed
            | Error::RuntimeEnded
            | Error::Panicked(_)
            | Error::MissingState { .. }
            | Error::UnsupportedLevel { .. }
            | Error::Thread { .. }
            | Error::Random(_)
            | Error::OtherCluster { .. }
            | Error::Format { .. } => false,
        }
    }

    /// Returns a function for `map_err` that wraps an error of the state machine.
    pub(crate) fn machine(operation: &'static str) -> impl Fn(io::Error) -> Error {
        move |cause| Error::StateMachine {
            operation: operation.to_owned(),
            cause,
        }
    }

    /// Returns the error for the invalid stored record `what`.
    pub(crate) fn format(what: &'static str, found: impl ToString) -> Error {
        let found = found.to_string();
        Error::Format { what, found }
    }
}

/// Calls the state machine. Its error or panic becomes an error that names the `operation`, which
/// the operator needs to find the command or snapshot.
pub(crate) fn call_machine<T>(
    operation: impl FnOnce() -> String,
    call: impl FnOnce() -> io::Result<T>,
) -> Result<T> {
    let result = catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        Err(io::Error::other(format!(
            "it panicked: {text}; correct the state machine, because it gets the same input after a restart"
        )))
    });

    result.map_err(|cause| Error::StateMachine {
        operation: operation(),
        cause,
    })
}

/// The remedy for a group that can never elect a leader. Its condition comes first, because the
/// remedy loses data.
pub(crate) const MAJORITY_LOST: &str = "only if too few voters still have their stores, as after the \
    loss of a sole voter, force a new cluster on the most recent remaining member (a learner will \
    do), and let the others join it with empty directories and new ids; writes that it lacks \
    are lost";

/// Decodes the stored record `what`.
pub(crate) fn decode<T: prost::Message + Default>(what: &'static str, bytes: &[u8]) -> Result<T> {
    T::decode(bytes).map_err(|e| Error::format(what, e))
}
