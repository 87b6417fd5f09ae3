//! The types that all other modules use, and the records in the store.

pub(crate) mod budget;
pub(crate) mod destruction;
pub(crate) mod error;
pub(crate) mod identity;
pub(crate) mod ids;
pub(crate) mod log_store;
pub(crate) mod membership;
pub(crate) mod request;
pub(crate) mod retention;
pub(crate) mod sessions;
pub(crate) mod snapshot_data;
pub(crate) mod state_machine;
