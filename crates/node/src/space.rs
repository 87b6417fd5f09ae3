//! The disk space of a node.
//!
//! Normally, the node compacts its log at a configured size, and each write fits. If one does not,
//! the node refuses it before raft-rs has accepted it, and deletes more of its log so that a retry
//! can succeed. These modules make the decisions, and [`super::state`] does the compactions.
//!
//! - [`policy`] decides when to compact the log, and how far.
//! - [`retention`] decides how long the log may grow while there is enough space.
//! - [`admission`] checks that a write fits, and measures the space that the node reports.
//! - [`reclaim`] decides how much of the log to delete after a refused write.
//! - [`backoff`] delays the retry of a snapshot that did not fit.
//! - [`restore_size`] estimates the space for a restore, and warns before the state outgrows it.
//! - [`row_sizes`] measures the rows of a `RowMachine` after they have changed.
//! - [`sizes`] counts the bytes of entries for these decisions.

pub(crate) mod admission;
pub(crate) mod backoff;
pub(crate) mod policy;
pub(crate) mod reclaim;
pub(crate) mod restore_size;
pub(crate) mod retention;
pub(crate) mod row_sizes;
pub(crate) mod sizes;
