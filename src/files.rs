//! The files next to the database: the sync marker, locks, and the location of the WALs.

pub(crate) mod borrowed_marker;
pub(crate) mod copy;
pub(crate) mod fs;
pub(crate) mod incremental;
pub(crate) mod mounts;
pub(crate) mod presence;
pub(crate) mod sync_marker;
pub(crate) mod wal_dir;
