//! The work of a node on tokio: requests, joins, and the maintenance of its membership.
//!
//! A request consists of [attempts](attempt), each of which goes to this node's thread or to the
//! leader, and [`retry`] repeats them. The handle and the service for administration make the same
//! requests: [`commands`] has those of the application, and [`membership`], [`invitation`],
//! [`handover`] and [`backups`] have those of an operator.
//!
//! [`joining`] gives an empty node its cluster, which it creates only on the evidence of a
//! [`vacancy`]. [`maintenance`] runs in the background, and includes the search for [`rivals`].
//! [`readiness`] and [`stop_check`] answer an orchestrator.

pub(crate) mod attempt;
mod backups;
mod commands;
mod handover;
pub(crate) mod invitation;
pub(crate) mod joining;
pub(crate) mod maintenance;
mod membership;
mod probe;
pub(crate) mod readiness;
mod retry;
mod rivals;
pub(crate) mod stop_check;
pub(crate) mod vacancy;
