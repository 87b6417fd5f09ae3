//! The tasks, threads and clocks that run the replicas of a store.
//!
//! ```text
//! transport -> TransportHandle -> Mailbox <- Node
//!                                    |
//!                         group's task: Replica
//!                           |-> LogStore::submit_ready -> Mailbox, transport (acknowledgements)
//!                           |-> transport
//!                           |-> apply pool -> Replica::on_applied -> responses
//!                           |-> snapshot pool: snapshots, compactions, received data
//!                           |-> restore pool
//!                           |-> a task per outgoing snapshot
//! ```

pub(crate) mod group;
pub(crate) mod mailbox;
pub(crate) mod state;
mod streams;
pub(crate) mod task;
pub(crate) mod transport_handle;
pub(crate) mod worker;

pub(crate) use self::mailbox::{Event, Mailbox, Permit, Responder};
pub(crate) use self::state::{Host, Registration};
pub(crate) use self::task::Queries;
pub(crate) use self::worker::IS_HOST_THREAD;
