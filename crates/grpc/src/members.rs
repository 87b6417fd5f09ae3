//! The members of a cluster. These modules do no I/O.
//!
//! The replicated [`table`] says which members the cluster should have. The leader derives each
//! configuration change from it with a [`plan`], so a new leader finishes what the last one began.
//! Each node's [`address_book`] adds the addresses that the table lacks so far, and checks senders.
//! An empty node has no table, and watches for [`callers`] that take it for a member.
//! The [`lineage`] of a forced cluster names the clusters that it replaces.

pub(crate) mod address_book;
pub(crate) mod callers;
mod lineage;
pub(crate) mod plan;
pub(crate) mod silence;
pub(crate) mod survivor;
pub(crate) mod table;
#[cfg(test)]
mod tests;
