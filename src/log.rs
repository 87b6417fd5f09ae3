//! The log of a group.
//!
//! Start with [`raft_log`], which ties the other modules together:
//! - A write is validated and encoded in [`batch`], and reaches the disk through [`crate::commit`].
//! - A read takes indexes and terms from [`group_state`], and recent entries from [`entry_cache`].
//!   Older entries come from RocksDB, optionally on the thread of [`async_fetch`].
//! - [`safeguards`] and [`member_history`] have the facts by which the store refuses the mistakes
//!   of a node's loop. [`start_rule`] decides which node may start, and [`conf_changes`] reads the
//!   changes of the members.
//! - [`recovery`] loads and verifies a group when it is opened. Afterwards, [`scrub`] looks for
//!   corruption in the background, and [`watchdog`] for deleted files and slow writes.

pub(crate) mod async_fetch;
pub(crate) mod batch;
pub(crate) mod conf_changes;
pub(crate) mod entry_cache;
pub(crate) mod fetch_result;
pub(crate) mod group_state;
pub(crate) mod member_history;
pub(crate) mod metadata;
pub(crate) mod raft_log;
pub(crate) mod recovery;
pub(crate) mod safeguards;
pub(crate) mod scrub;
mod search_budget;
pub(crate) mod start_rule;
pub(crate) mod stored_snapshot;
pub(crate) mod term_index;
pub(crate) mod watchdog;
