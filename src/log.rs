//! The log of a group, and the group commit that all groups share.

pub(crate) mod async_fetch;
pub(crate) mod batch;
pub(crate) mod entry_cache;
pub(crate) mod group_commit;
pub(crate) mod group_state;
pub(crate) mod metadata;
pub(crate) mod raft_log;
pub(crate) mod recovery;
pub(crate) mod scrub;
pub(crate) mod term_index;
pub(crate) mod watchdog;
