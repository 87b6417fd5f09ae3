//! The errors of a supervised store, and the corruption that an error proves.

use std::error::Error as StdError;
use std::io;
use std::iter::successors;
use std::path::{Path, PathBuf};

use tokio::task::JoinError;

use super::remedy::{Corruption, Obstacle};
use crate::model::error::{Error, ErrorKind, MAJORITY_LOST};
use crate::model::ids::{GroupId, NodeId};
use crate::node::lifecycle::StartError;

/// An error of [`supervise`](super::supervise) or of a [`Store`](super::Store).
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The store failed.
    #[doc(hidden)]
    #[error(transparent)]
    Store(#[from] raft_rocks::Error),
    /// A node did not start.
    #[doc(hidden)]
    #[error(transparent)]
    Start(#[from] StartError),
    /// The store is corrupt, and no remedy is left. It is closed, and has not been set aside.
    #[doc(hidden)]
    #[error(
        "the store is corrupt: {corruption}; it is not replaced: {obstacle}{}",
        last_resort(obstacle)
    )]
    NotReplaced {
        /// The description of the corruption.
        corruption: String,
        /// The reason.
        obstacle: Obstacle,
        /// The cluster of the [awaited group](Obstacle::awaited_group) in hexadecimal digits, if
        /// there is one.
        cluster: Option<String>,
    },
    /// The store is an earlier one of its node.
    #[doc(hidden)]
    #[error(
        "node {by} has replaced this store of node {stored}, which may lack votes; move the store away to \
         copy the data from the other members, and keep it if a group has no others"
    )]
    Replaced {
        /// The node of the store.
        stored: NodeId,
        /// The node's latest id.
        by: NodeId,
    },
    /// The record is corrupt and the store is empty, so the host may have been a member of any
    /// group.
    #[doc(hidden)]
    #[error("{}: {cause}; delete it if this host is new, or joins as a replacement", path.display())]
    InvalidRecord {
        /// The record's file.
        path: PathBuf,
        /// The defect.
        cause: String,
    },
    /// The only member of a group has lost its replica. No node was started.
    #[doc(hidden)]
    #[error(
        "the store in {dir}/store is missing or lacks group {group}, which has no other member; put the store back, \
         or restore a backup there with `raft-rocks-ctl restore` and force a new cluster; to begin again without the \
         data, delete {dir}/member.toml or, if the host has other groups, call Store::destroy for this one",
        dir = dir.display()
    )]
    OnlyReplicaLost {
        /// The supervised directory.
        dir: PathBuf,
        /// The group.
        group: GroupId,
    },
    /// The group has removed this host's node, whose replica is lost. No node was started; other
    /// groups can run.
    #[doc(hidden)]
    #[error(
        "group {group} has removed this node, and the store no longer has its replica; before it joins again, call \
         Store::destroy or, if the host has no other groups, delete {}/member.toml",
        dir.display()
    )]
    Removed {
        /// The supervised directory.
        dir: PathBuf,
        /// The group.
        group: GroupId,
    },
    /// The directory is a store itself. Nothing in the store has changed.
    #[doc(hidden)]
    #[error(
        "{0} is a store; move its content to the subdirectory store, which the supervisor opens"
    )]
    UnsupervisedStore(PathBuf),
    /// A file outside of the store could not be changed.
    #[doc(hidden)]
    #[error("cannot {operation} {}: {cause}", path.display())]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The group already has a node that runs or starts.
    #[doc(hidden)]
    #[error("group {0} is already running; shut its node down first")]
    Running(GroupId),
    /// The store was closed for a remedy, or the runtime shuts down.
    #[doc(hidden)]
    #[error("the store is closed; use the one of the next call")]
    Closed,
}

pub(super) type Result<T, E = RecoveryError> = std::result::Result<T, E>;

/// Returns the additional advice for a group that has no leader, or else an empty text.
fn last_resort(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::NoLeader { .. } => format!("; {MAJORITY_LOST}"),
        _ => String::new(),
    }
}

impl RecoveryError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Store(error) if error.is_corruption() => ErrorKind::Corruption,
            Self::Start(error) => error.kind(),
            Self::NotReplaced { .. } | Self::Replaced { .. } => ErrorKind::Corruption,
            Self::InvalidRecord { .. }
            | Self::OnlyReplicaLost { .. }
            | Self::UnsupervisedStore(_)
            | Self::Running(_) => ErrorKind::Refused,
            Self::Removed { .. } => ErrorKind::Removed,
            Self::Closed => ErrorKind::Stopped,
            Self::Store(_) | Self::Io { .. } => ErrorKind::Failed,
        }
    }

    /// Returns the error of the log store, if that is the cause.
    pub fn store_error(&self) -> Option<&raft_rocks::Error> {
        match self {
            Self::Store(error) => Some(error),
            Self::Start(error) => error.store_error(),
            _ => None,
        }
    }

    /// Returns the reason why a corrupt store was not replaced, if that is the error.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        match self {
            Self::NotReplaced { obstacle, .. } => Some(obstacle),
            _ => None,
        }
    }

    /// Returns a function for `map_err` that wraps the error of a file operation.
    pub(super) fn io(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |cause| RecoveryError::Io {
            operation,
            path: path.to_owned(),
            cause,
        }
    }
}

impl From<Error> for RecoveryError {
    fn from(error: Error) -> Self {
        RecoveryError::Start(error.into())
    }
}

/// Returns the result of a task, or resumes its panic. A cancelled task counts as a closed store.
pub(super) fn joined<T>(result: Result<Result<T>, JoinError>) -> Result<T> {
    match result.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => Err(RecoveryError::Closed),
    }
}

/// Runs `work` on a thread that may block. It completes even if the future is dropped.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    joined(tokio::task::spawn_blocking(work).await)
}

impl Error {
    /// Returns whether the data cannot be used although it may be readable: it lacks acknowledged
    /// entries, or the state is wrong. Other corruption is found by reads, and may exist only in
    /// memory.
    pub fn needs_new_store(&self) -> bool {
        matches!(
            self,
            Error::AcknowledgedEntriesLost { .. }
                | Error::StateDiverged { .. }
                | Error::StoreReplaced { .. }
        )
    }
}

/// Returns an error and its causes, also those that a wrapper does not return as its source.
fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    successors(Some(error), |&error| {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Some(error.get_ref()?);
        }
        if let Some(StartError::Node(error)) = error.downcast_ref() {
            return Some(error);
        }

        match error.downcast_ref() {
            Some(Error::Store(cause)) => return Some(cause),
            Some(Error::StateMachine { cause, .. }) => return Some(cause),
            Some(Error::Raft(raft::Error::Store(raft::StorageError::Other(cause)))) => {
                return Some(&**cause);
            }
            _ => {}
        }

        match error.downcast_ref() {
            Some(RecoveryError::Io { cause, .. }) => Some(cause),
            Some(RecoveryError::Store(cause)) => Some(cause),
            Some(RecoveryError::Start(cause)) => Some(cause),
            _ => error.source(),
        }
    })
}

/// Returns the corruption that an error or one of its causes proves. A read of corrupt data counts
/// as `failed_read`.
pub(super) fn corruption_of(
    error: &(dyn StdError + 'static),
    failed_read: Corruption,
) -> Option<Corruption> {
    for cause in causes(error) {
        let is_replaced = matches!(cause.downcast_ref(), Some(RecoveryError::Replaced { .. }));
        if is_replaced || cause.downcast_ref().is_some_and(Error::needs_new_store) {
            return Some(Corruption::Unusable);
        }
        if cause
            .downcast_ref()
            .is_some_and(raft_rocks::Error::is_corruption)
        {
            return Some(failed_read);
        }
    }
    None
}

/// Returns whether a full disk or quota has caused an error.
pub(super) fn is_storage_full(error: &(dyn StdError + 'static)) -> bool {
    causes(error).any(|cause| {
        if let Some(store_error) = cause.downcast_ref::<raft_rocks::Error>() {
            return store_error.is_storage_full();
        }
        matches!(
            cause.downcast_ref().map(io::Error::kind),
            Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the application failed")]
    struct Wrapper(#[source] Error);

    #[test]
    fn corruption_is_found_within_the_error_of_a_machine() {
        let cause = io::Error::other(Wrapper(Error::StateDiverged { index: 1 }));
        let error = RecoveryError::from(Error::machine("apply commands")(cause));
        assert!(corruption_of(&error, Corruption::Unusable).is_some());
    }
}
