//! The information that a node gives its operator. No decision of the node depends on it.
//!
//! - [`status`] has the types that `DurableNode::status` returns on demand.
//! - [`labels`] has the values and labels that each `handle_readies` reports.
//! - [`events`] has log messages of the node, and forwards those of raft-rs.

pub(crate) mod events;
pub(crate) mod labels;
pub(crate) mod status;
