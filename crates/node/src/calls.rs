//! The bookkeeping of the application's calls.
//!
//! A call that drives the node first checks that the node has not stopped. A proposal, a read or a
//! handover then becomes a request, whose outcome a later `handle_readies` returns.
//!
//! - [`fuse`] refuses all calls after a failure or a panic.
//! - [`requests`] keeps each request until it has an outcome.

pub(crate) mod fuse;
pub(crate) mod requests;
