//! The state machine: its entries, snapshots and digests.

pub(crate) mod applier;
pub(crate) mod comparison;
pub(crate) mod digest;

pub(crate) use self::applier::{AppliedEntry, Applier, Progress};
pub(crate) use self::comparison::{Comparison, DigestReport};
