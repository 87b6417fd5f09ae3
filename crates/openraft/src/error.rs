//! The error type of the crate.

use std::fmt;

use raft_rocks::ErrorKind;

/// The result of an operation of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// A failure of the store, or a refusal of a codec, of the application's types or of a copy.
///
/// Code decides on the [`kind`](Self::kind). The text is for people, and ends with the remedy.
pub struct Error(Cause);

enum Cause {
    Store(raft_rocks::Error),
    Adapter(ErrorKind, String),
}

impl Error {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match &self.0 {
            Cause::Store(error) => error.kind(),
            Cause::Adapter(kind, _) => *kind,
        }
    }

    /// Returns the error of the store, if that is the cause.
    pub fn store_error(&self) -> Option<&raft_rocks::Error> {
        match &self.0 {
            Cause::Store(error) => Some(error),
            Cause::Adapter(..) => None,
        }
    }

    pub(crate) fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Error(Cause::Adapter(kind, text.into()))
    }

    pub(crate) fn invalid(what: &str, reason: impl fmt::Display) -> Self {
        Error::new(ErrorKind::InvalidInput, format!("invalid {what}: {reason}"))
    }
}

impl From<raft_rocks::Error> for Error {
    fn from(error: raft_rocks::Error) -> Self {
        Error(Cause::Store(error))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            // The store's remedy for a copy is one for raft-rs.
            Cause::Store(error) if error.provenance().is_some() => write!(
                f,
                "{}; the only member, or a node with an id that its cluster has never had, can \
                 start if you pass RaftMachineStorage::with_unchecked_node_id to LogStorage::new once",
                error.facts()
            ),
            Cause::Store(error) => error.fmt(f),
            Cause::Adapter(_, text) => text.fmt(f),
        }
    }
}

/// Includes the text, because `unwrap` and a `main` that returns the error print only this.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.kind())
    }
}

impl std::error::Error for Error {}
