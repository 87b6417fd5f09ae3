//! A conformance test suite for implementations of `raft::Storage`, the storage trait of
//! [raft-rs](https://github.com/tikv/raft-rs) (crate `raft`).
//!
//! The trait contains only methods for reading. The rules for writes follow from the code of
//! raft-rs. A storage that violates them causes a panic, a second vote or a lost entry. This suite
//! states these [rules](RULES) and checks each of them.
//!
//! The suite is a development tool that does not depend on raft-rocks. It is new, so later versions
//! may add checks.
//!
//! # Usage
//! Implement [`StoreUnderTest`] for your store. A macro generates one `#[test]` per check:
//!
//! ```
//! use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
//! use raft::storage::MemStorage;
//! use raft_storage_conformance::{ReadyWrite, Step, StepError, StoreUnderTest};
//!
//! struct Memory(MemStorage);
//!
//! impl StoreUnderTest for Memory {
//!     type Storage = MemStorage;
//!     fn fresh() -> Result<Self, StepError> {
//!         Ok(Memory(MemStorage::new()))
//!     }
//!     fn storage(&self) -> &MemStorage {
//!         &self.0
//!     }
//!     fn append(&mut self, entries: &[Entry]) -> Step {
//!         Ok(self.0.wl().append(entries)?)
//!     }
//!     // ... and the other operations of the trait.
//! #   fn applied(&self) -> Result<u64, StepError> { Ok(0) }
//! #   fn set_hard_state(&mut self, _: &HardState) -> Step { Ok(()) }
//! #   fn set_conf_state(&mut self, _: &ConfState, _: u64) -> Step { Ok(()) }
//! #   fn set_applied(&mut self, _: u64) -> Step { Ok(()) }
//! #   fn write(&mut self, _: &ReadyWrite) -> Step { Ok(()) }
//! #   fn install(&mut self, _: &Snapshot) -> Step { Ok(()) }
//! #   fn create_snapshot(&mut self, _: u64, _: &ConfState, _: &[u8]) -> Step { Ok(()) }
//! #   fn compact(&mut self, _: u64) -> Step { Ok(()) }
//! #   fn reopen(&mut self) -> Step { Ok(()) }
//! }
//!
//! raft_storage_conformance::conformance_tests!(memory, Memory);
//! # fn main() {
//! #     raft_storage_conformance::verify::<Memory>("rule_11_append_extends_the_log");
//! # }
//! ```
//!
//! [`ReopenAfterEveryStep`] reopens the store after each operation, so that the same checks cover
//! only data on disk. A list of [`Deviation`]s documents the checks that a store is known to fail;
//! the suite's own tests contain the list for `MemStorage`.
//!
//! Additional [rules](ASYNC_RULES) apply to a storage that writes or reads asynchronously: see
//! [`AsyncStoreUnderTest`] and [`async_conformance_tests!`].
//!
//! The module [`linearizability`] checks whether a history of client operations is linearizable. It
//! needs no storage.

mod asynchronous;
mod case;
mod catalogue;
mod check;
mod compaction;
mod entries;
pub mod linearizability;
mod macros;
mod snapshots;
mod states;
mod store;
mod terms;
mod verify;

pub use asynchronous::store::{AsyncStoreUnderTest, OnDurable, OnFetched};
pub use asynchronous::{ASYNC_RULES, async_checks, verify_async};
pub use catalogue::{RULES, checks};
pub use check::{Check, Failure, Rule};
pub use entries::entry_size;
pub use store::{ReadyWrite, ReopenAfterEveryStep, Step, StepError, StoreUnderTest};
pub use verify::{Deviation, verify, verify_deviating};
