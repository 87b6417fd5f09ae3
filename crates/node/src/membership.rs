//! The members of a group, and the choice of their leader.
//!
//! A new node stores its identity, and the leader adds it as a learner with a configuration change.
//! Once the node has caught up, a second change makes it a voter, which takes part in elections. A
//! leader hands over to another voter before it is stopped or removed.
//!
//! - [`identity`] binds a store to one node and one cluster, and refuses the messages of others.
//! - [`changes`] checks a configuration change before the leader proposes it.
//! - [`roll_call`] holds a change of the voters until a majority of the future ones has answered.
//! - [`data`] replicates the application's data about the members, such as their addresses.
//! - [`election`] decides when this node may vote and campaign.
//! - [`handover`] passes the lead to another voter.

pub(crate) mod changes;
pub(crate) mod data;
pub(crate) mod election;
pub(crate) mod handover;
pub(crate) mod identity;
pub(crate) mod roll_call;

/// The index of the snapshot with which each initial member begins.
pub(super) const BOOTSTRAP_INDEX: u64 = 1;
