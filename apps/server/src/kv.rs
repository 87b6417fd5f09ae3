//! The replicated key-value state machine: Redis strings that can expire.
//!
//! - [`Operation`], [`OperationResult`], [`encode`]: commands and their results.
//! - [`Machine`]: applies them, to rows in the store or in memory.
//! - [`Reader`]: reads the state between two commands.
//!
//! Time is part of the state: the leader stamps each command with its clock, and the machine's time
//! is the latest stamp it has applied. A key has expired when its expiry is not later than that. No
//! node reads its own clock to apply a command, so all nodes agree on which keys exist.

mod clock;
mod command;
mod edit;
mod entry;
mod machine;
mod memory;
mod reader;
mod result;
mod rocks;
mod rows;
mod snapshot;
mod state;
mod transaction;
mod view;
mod watch;

pub use clock::{ClusterClock, now};
pub use command::{
    CommandError, Condition, ExpireIf, Expiry, OnlyIf, Operation, decode_results, encode,
    encode_transaction,
};
pub(crate) use edit::parse_decimal;
pub use entry::{Entry, InvalidVersion, VALUE_BYTES_MAX, Version};
pub use machine::Machine;
pub(crate) use reader::DueKeys;
pub use reader::{Keys, Reader};
pub use result::OperationResult;
pub use rows::FAMILY;
pub use state::NextPurge;
pub(crate) use transaction::RESULT_BYTES_MAX;
pub use view::View;
pub use watch::{Watch, WatchedKey};
