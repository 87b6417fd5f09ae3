//! The results of operations.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// The operation was applied.
    Done,
    /// The condition did not hold; nothing was changed.
    Skipped,
    /// A number.
    Integer(i64),
    /// A value, if the key exists.
    Value(Option<Bytes>),
    /// The operation is invalid and changed nothing. An error reply of the Redis protocol.
    Failed(String),
    /// The values of several keys, `None` for those that do not exist.
    Values(Vec<Option<Bytes>>),
}
