//! Test utilities of the cluster stack: an in-memory log, and clusters in one process ([`Nodes`]) and
//! of processes ([`Servers`]).

mod local;
mod memory_log;
mod nodes;
mod process;
mod servers;

pub use local::{Faults, LocalNetwork, Traffic};
pub use memory_log::{MemoryLog, MemorySnapshot, MemoryStaged};
pub use nodes::{Member, Nodes};
pub use process::{Process, Signal, command};
pub use raft_rocks_testkit::free_address;
pub use servers::{Server, Servers};
