//! Reads and repairs a closed database, even one that an open refuses.

pub(crate) mod foreign_wal;
pub(crate) mod rewrite;
pub(crate) mod salvage;
pub(crate) mod view;
mod wal_cuts;
