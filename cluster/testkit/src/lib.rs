//! Test utilities of the cluster stack: an in-memory log, clusters in one process ([`Nodes`]) and
//! of processes ([`Servers`]), and free local addresses.

mod address;
mod local;
mod memory_log;
mod nodes;
mod process;
mod servers;

pub use address::free_address;
pub use local::{Faults, LocalNetwork, Traffic};
pub use memory_log::{MemoryLog, MemorySnapshot, MemoryStaged};
pub use nodes::{Member, Nodes};
pub use process::{Process, Signal, command};
pub use servers::{Server, Servers};
