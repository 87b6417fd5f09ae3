//! Test utilities: an in-memory log, clusters in one process ([`Nodes`]) and of processes
//! ([`Servers`]), free local addresses, functions that wait for a condition, and kinds of [`Corruption`] to a
//! file. [`model`] checks the engine against a model with random operations.

mod address;
mod background;
mod corruption;
pub mod environment;
mod full_wal;
#[cfg(feature = "driver")]
mod local;
#[cfg(feature = "driver")]
mod memory_log;
pub mod model;
#[cfg(feature = "driver")]
mod nodes;
mod process;
mod records;
mod scratch;
mod servers;
mod wait;

pub use address::free_address;
pub use background::settle;
pub use corruption::Corruption;
pub use full_wal::fail_wal_writes;
#[cfg(feature = "driver")]
pub use local::{Faults, LocalNetwork, Traffic};
#[cfg(feature = "driver")]
pub use memory_log::{MemoryLog, MemorySnapshot, MemoryStaged};
#[cfg(feature = "driver")]
pub use nodes::{Member, Nodes};
pub use process::{Process, Signal, command};
pub use records::{GROUP_ZERO_FAMILY, Records, SEGMENT_FAMILY, tamper};
pub use scratch::{scratch, small_files};
pub use servers::{Server, Servers};
pub use wait::{DEADLINE, TimedOut, try_until, until, until_blocking};
