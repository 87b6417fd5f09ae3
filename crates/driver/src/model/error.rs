//! The errors that stop a node.

use std::io;

use crate::model::ids::NodeId;

/// An error that stops a node. The outcome of its last writes is unknown.
///
/// Wait until the node has [stopped](crate::Node::stopped), and correct the cause. Then open the node again with a
/// new machine, unless the error [is damage](Error::is_damage). After a failed write or sync, first stop the nodes of all
/// groups of the store, drop all its handles, and open the store again: until then each start is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The node was shut down, halted or dropped.
    #[error("it was shut down; open it again")]
    ShutDown,
    /// The node was a learner, and its group has removed it. A removed voter keeps running until it is shut down,
    /// because members that have missed the commit of its removal may need its vote.
    #[error("it was removed from its group; delete this replica, and join again if it is needed")]
    Removed,
    /// The runtime of the host has ended before the node.
    #[error("its runtime was shut down; open it on a new host with a running runtime")]
    RuntimeEnded,
    /// This part of the node has panicked.
    #[error("{0} panicked")]
    Panicked(&'static str),
    /// The log store failed or refused a write.
    #[error(transparent)]
    Store(#[from] raft_rocks::Error),
    /// raft-rs failed, or cannot decode its log.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// The state machine failed.
    #[error("state machine failed to {operation}: {source}")]
    StateMachine {
        /// The failed operation.
        operation: &'static str,
        /// Its error.
        source: io::Error,
    },
    /// The log begins after the state of the machine: the entries between them are gone.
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
    #[error(
        "the cluster uses level {level}, but this version supports {supported}; run the later version again"
    )]
    UnsupportedLevel {
        /// The [level](crate::NodeOptions::level) in force.
        level: u32,
        /// The level of this version.
        supported: u32,
    },
    /// The log lacks entries that this node has acknowledged to the leader: the store is an older copy,
    /// or has lost synced writes. It may lack votes too.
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
    #[error(
        "the state has diverged: a majority of the voters have other results up to entry {index}; do not \
         use this store again: join with an empty directory"
    )]
    StateDiverged {
        /// The last entry of the compared interval.
        index: u64,
    },
    /// The store is an older copy: a later one at the same address has replaced it.
    #[error(
        "node {by} has replaced this store, which may lack votes; do not use this store again: join with \
         an empty directory"
    )]
    StoreReplaced {
        /// The node of the later store.
        by: NodeId,
    },
    /// A thread could not be started.
    #[error("cannot start thread {name}: {source}; raise the thread limit, then try again")]
    Thread {
        /// The thread's name.
        name: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// The system provides no random bytes.
    #[error(
        "cannot read random bytes: {0}; make the system's random source available, then try again"
    )]
    Random(io::Error),
    /// A record in the store was not written by this driver, or is damaged.
    #[error("invalid {what}: {found}; open the store with the program that wrote it")]
    Format {
        /// The record.
        what: &'static str,
        /// Its content.
        found: String,
    },
}

/// The result of the driver's fallible operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns whether the node's data is damaged or lost. Its store must not be opened again; the node
    /// can [replace](crate::JoinOptions::replaces) it.
    pub fn is_damage(&self) -> bool {
        match self {
            Error::Store(error) => error.is_damage(),
            Error::StateMachine { source, .. } => {
                let source = source.get_ref().and_then(|inner| inner.downcast_ref());
                source.is_some_and(raft_rocks::Error::is_damage)
            }
            Error::Raft(raft::Error::Store(raft::StorageError::Other(source))) => {
                let source = source.downcast_ref();
                source.is_some_and(raft_rocks::Error::is_damage)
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
            | Error::Format { .. } => false,
        }
    }

    pub(crate) fn machine(operation: &'static str) -> impl Fn(io::Error) -> Error {
        move |source| Error::StateMachine { operation, source }
    }

    pub(crate) fn format(what: &'static str, found: impl ToString) -> Error {
        let found = found.to_string();
        Error::Format { what, found }
    }
}

/// Decodes the stored record `what`.
pub(crate) fn decode<T: prost::Message + Default>(what: &'static str, bytes: &[u8]) -> Result<T> {
    T::decode(bytes).map_err(|e| Error::format(what, e))
}
