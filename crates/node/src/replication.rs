//! The way of entries from a leader to its followers.
//!
//! A leader keeps a record for each other member. Before each Ready, it sends each member the
//! waiting entries that fit in its window, and each acknowledgement lets further ones follow. A
//! member whose next entry is already compacted gets a [snapshot](super::snapshot) instead.
//!
//! - [`followers`] has these records, and passes the responses of the members to raft-rs.
//! - [`flow`] decides which entries one follower gets next, and when to send them again.
//! - [`pacing`] has the window and the timeout of a link, for entries and for snapshots.
//! - [`catch_up`] decides for how long the leader keeps entries for a member that lags.
//! - [`disputes`] finds a leader with another history, and decides which side stops.
//! - [`overload`] decides whom the majority needs, and which commands the leader takes.
//! - [`stall`] notices that the entries reach no majority.
//! - [`reorder`] is the follower's side, which keeps the appends that arrive too early.

pub(crate) mod catch_up;
pub(crate) mod disputes;
mod flow;
pub(crate) mod followers;
pub(crate) mod overload;
pub(crate) mod pacing;
pub(crate) mod reorder;
pub(crate) mod stall;
