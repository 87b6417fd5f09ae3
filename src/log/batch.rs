//! The atomic writes of a group: snapshots, entries, states and compaction.
//!
//! A write has three forms:
//! 1. The caller collects it as a [`request`], whose [`demand`] the group commit reserves.
//! 2. A [`draft`] applies its parts one by one to a copy of the group's state, so each part is
//!    validated against the result of the earlier ones. [`checks`], [`members`] and [`ready`] have
//!    the rules that need no draft, and [`states`] encodes the state records that have changed.
//! 3. The outcome is [`encoded`]: the *changes*, which are the bytes for RocksDB, and the effect on
//!    the state in memory.
//!
//! [`encode`] takes these steps and writes nothing. Plain appends skip the draft; see
//! [`extension`]. If the writes of several groups are one atomic write, [`encode`] puts them all
//! into one [`buffer`], which is dropped if any of them is refused. Each group's [`compressor`]
//! decides on the compression of its entries.
//!
//! A *contract rule* is one of the numbered rules of the storage contract in
//! docs/store/contract.md.
//!
//! The parts of a write take effect in a fixed order: initial configuration, installed snapshot,
//! truncation, entries, hard state, commit index, rewind, configuration and applied index, created
//! snapshot, compaction.

mod buffer;
mod checks;
pub(crate) mod comparison;
pub(crate) mod compressor;
mod demand;
mod draft;
pub(crate) mod encode;
pub(crate) mod encoded;
pub(crate) mod extension;
pub(crate) mod members;
mod owner;
mod ready;
pub(crate) mod request;
mod states;
