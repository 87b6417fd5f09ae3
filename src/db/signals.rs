//! What the threads of a store tell each other.

pub(crate) mod closing;
pub(crate) mod mailbox;
