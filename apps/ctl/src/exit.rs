//! Exit codes.

use std::fmt;
use std::process::ExitCode;

use raft_rocks::Error;
use raft_rocks::internal::Reason;
use raft_rocks::rocksdb::ErrorKind;

/// The exit code. If a store has several findings, the tool exits with the highest code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exit {
    /// The store is sound, or the command succeeded.
    Sound = 0,
    /// A usage error, or files that cannot be read or written; the store's state is unknown.
    Failed = 1,
    /// The store is corrupt; `repair --yes` repairs it without loss.
    Corrupt = 2,
    /// Acknowledged data is lost, or may be: replace the node, or accept the loss.
    Lost = 3,
    /// Another process has the store open.
    InUse = 4,
    /// A newer raft-rocks wrote the store.
    Newer = 5,
    /// No node was reached, or the certificates were rejected; nothing changed.
    Unreachable = 6,
    /// The cluster or this tool refused the command; nothing changed.
    Refused = 7,
    /// The command timed out; the outcome is unknown.
    OutcomeUnknown = 8,
    /// The backup was made, is sound or was restored, but lacks the external data of some groups.
    Incomplete = 9,
}

/// The exit codes as `--help` prints them.
pub const HELP: &str = "\
Exit codes for closed stores:
  0  the store is sound, or the command succeeded
  1  usage error, or files could not be read or written; the store's state is unknown
  2  the store is corrupt; `repair --yes` repairs it without loss
  3  acknowledged data is lost or may be lost; replace the node or accept the loss
  4  the store, or the source of an import, is in use
  5  a newer raft-rocks wrote the store
  9  the backup was made, verified or restored, but lacks data that is in another database

Exit codes for running clusters:
  0  the command succeeded
  1  usage error, or a file could not be read
  6  no node was reached, or the certificates were rejected; nothing changed
  7  the cluster refused the command; nothing changed
  8  timed out; the outcome is unknown

inspect, verify, dump and doctor do not modify the store.
docs/store/repair.md in the crate raft-rocks explains each finding.";

impl Exit {
    /// Returns the exit code for an error that ended the tool.
    pub fn from_anyhow(error: &anyhow::Error) -> Exit {
        if let Some(error) = error.downcast_ref::<Error>() {
            Exit::from_store(error)
        } else if let Some(failure) = error.downcast_ref::<Failure>() {
            failure.exit
        } else {
            Exit::Failed
        }
    }

    /// Returns the exit code for an error of the store.
    pub fn from_store(error: &Error) -> Exit {
        match error {
            Error(Reason::Locked { .. }) => Exit::InUse,
            Error(Reason::UnsupportedFormat { .. } | Reason::UnsupportedRocksDb { .. }) => {
                Exit::Newer
            }
            Error(Reason::Corruption { .. } | Reason::AcknowledgedWritesLost { .. }) => Exit::Lost,
            // RocksDB has found a corrupt SST file while it read a record.
            Error(Reason::Rocks { source, .. }) if source.kind() == ErrorKind::Corruption => {
                Exit::Lost
            }
            _ => Exit::Failed,
        }
    }
}

/// Returns the error of a command that needs a Cargo feature which this build lacks.
#[cfg(not(all(feature = "cluster", feature = "raft-engine")))]
pub fn missing_feature(command: &str, feature: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{command} needs the feature `{feature}`, which this build lacks; run `cargo install \
         raft-rocks-ctl --features {feature}`, with `--path apps/ctl` in the repository"
    )
}

/// A failed command with its exit code.
#[derive(Debug)]
pub struct Failure {
    exit: Exit,
    message: String,
}

impl Failure {
    fn with_exit(exit: Exit, message: String) -> anyhow::Error {
        Failure { exit, message }.into()
    }

    /// Returns the error of a command that changed nothing.
    pub fn refused(message: impl Into<String>) -> anyhow::Error {
        Failure::with_exit(Exit::Refused, message.into())
    }

    /// Returns the error of a command whose directory another process has open.
    pub fn in_use(message: impl Into<String>) -> anyhow::Error {
        Failure::with_exit(Exit::InUse, message.into())
    }

    /// Returns the error of a command that may have changed the cluster.
    pub fn outcome_unknown(message: impl Into<String>) -> anyhow::Error {
        Failure::with_exit(Exit::OutcomeUnknown, message.into())
    }

    /// Returns the error of a command that has reached no node.
    pub fn unreachable(message: impl Into<String>) -> anyhow::Error {
        Failure::with_exit(Exit::Unreachable, message.into())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}
