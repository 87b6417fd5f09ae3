//! The files next to the database: the sync marker, locks, and the location of the WALs. Also has
//! the general calls of the file system, and the random ids.

pub(crate) mod borrowed_marker;
pub(crate) mod changes;
pub(crate) mod copy;
pub(crate) mod free_space;
pub(crate) mod incremental;
pub(crate) mod listing;
pub(crate) mod lock;
pub(crate) mod mounts;
pub(crate) mod page_cache;
pub(crate) mod paths;
pub(crate) mod presence;
pub(crate) mod probe;
pub(crate) mod random;
pub(crate) mod sync_marker;
pub(crate) mod wal_dir;
pub(crate) mod whole_dir;
