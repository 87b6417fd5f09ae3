//! The tasks, threads and clocks that run nodes.

pub(crate) mod apply_queue;
pub(crate) mod apply_thread;
pub(crate) mod divergence;
pub(crate) mod mailbox;
pub(crate) mod network;
pub(crate) mod pending;
pub(crate) mod raft_task;
pub(crate) mod routes;
pub(crate) mod runtime;
pub(crate) mod shared;
pub(crate) mod streams;
pub(crate) mod transport_handle;
