//! The work of a node on tokio: requests, joins, and the maintenance of its membership.
//!
//! A [`request`] consists of [attempts](attempt), each of which goes to this node's thread or to
//! the leader. The handle and the service for administration make the same requests. [`joining`]
//! gives an empty node its cluster, which it creates only on the evidence of a [`vacancy`].
//! [`maintenance`] runs in the background, and includes the search for [`rivals`]. [`readiness`]
//! and [`stop_check`] answer an orchestrator.

pub(crate) mod attempt;
pub(crate) mod joining;
pub(crate) mod maintenance;
mod probe;
pub(crate) mod readiness;
pub(crate) mod request;
mod rivals;
pub(crate) mod stop_check;
pub(crate) mod vacancy;
