//! The interface between the log and a version of openraft.

use std::fmt::{Debug, Display};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The types of an application in one version of openraft.
pub(crate) trait Types: 'static {
    type Entry: Serialize + DeserializeOwned + Send + 'static;
    type LogId: Record + Clone + PartialEq + Debug + Display;
    type Vote: Record;

    fn log_id(entry: &Self::Entry) -> Self::LogId;

    /// Returns whether an entry is the blank one of a new leader, or changes the members.
    fn is_of_raft(entry: &Self::Entry) -> bool;

    fn index(log_id: &Self::LogId) -> u64;

    /// Returns the term, which never decreases along a log.
    fn term(log_id: &Self::LogId) -> u64;
}

/// A value in the metadata of a group.
pub(crate) trait Record: Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Record for T {}
