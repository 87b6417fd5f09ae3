//! The state machine: its entries, snapshots and digests.

pub(crate) mod applier;
pub(crate) mod comparison;
pub(crate) mod digest;
