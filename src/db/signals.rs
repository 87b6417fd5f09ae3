//! The signals between the threads of a store.

pub(crate) mod closing;
pub(crate) mod mailbox;
