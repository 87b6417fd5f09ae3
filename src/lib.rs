//! Durable log storage for [raft-rs](raft) on RocksDB.
//!
//! raft-rs leaves it to the application to store the log, votes and snapshots. Raft is safe only if
//! no node loses an acknowledged entry or vote. [`RaftMachineStorage`] implements
//! [`raft::Storage`] and writes each [`raft::Ready`] atomically, with one sync if Raft needs it, and at least two
//! more for the file of a snapshot above [`StoreOptions::snapshot_inline_bytes_max`].
//! [`RaftStore`] keeps the logs of many groups in one database, and [`StoreBatch`] changes several at once.
//!
//! If you use `MemStorage` today, start with [Coming from MemStorage].
//!
//! # Example
//!
//! ```
//! use raft::{Config, RawNode};
//! use raft_rocks::{RaftMachineStorage, StoreOptions};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let creates_the_group = true;
//! // Once, on a command of the operator, and with the same voters and data on each initial member.
//! if creates_the_group {
//!     let storage = RaftMachineStorage::create(dir.path(), StoreOptions::default())?;
//!     storage.bootstrap((vec![1], vec![]), b"")?;
//! }
//! let storage = RaftMachineStorage::open(dir.path(), StoreOptions::default())?;
//! let mut config = Config::new(1);
//! config.applied = storage.applied_index();
//! let logger = slog::Logger::root(slog::Discard, slog::o!());
//! let mut node = RawNode::new(&config, storage.clone(), &logger)?;
//! node.campaign()?;
//!
//! // The state machine is in memory, so after a restart raft applies all entries again. For a
//! // durable one, see obligation 5.
//! let mut applied = Vec::new();
//! # let mut proposed = false;
//! # while applied.len() < 2 {
//! # if node.raft.state == raft::StateRole::Leader && !proposed {
//! #     proposed = true;
//! node.propose(vec![], b"command".to_vec())?;
//! # }
//! // For each Ready, in this order:
//! # while node.has_ready() {
//! let mut ready = node.ready();
//! storage.write_ready(&ready)?; //                     one write, one sync if required
//! send(ready.take_messages()); //                      obligation 1 says when it may come earlier
//! send(ready.take_persisted_messages()); //            never before the write
//! applied.extend(ready.take_committed_entries());
//! let mut light = node.advance(ready);
//! send(light.take_messages());
//! applied.extend(light.take_committed_entries());
//! node.advance_apply();
//! # }
//! # }
//! # assert_eq!(&applied[1].data[..], b"command");
//! # fn send(_: Vec<raft::eraftpb::Message>) {}
//! # Ok(())
//! # }
//! ```
//!
//! # Obligations of the caller
//!
//! These obligations follow from rules that raft-rs relies on; [Testing] lists the rules. The
//! [recipes] are tested code that meets all of them.
//!
//! 1. **Order.** Send a Ready's `messages` at any time, but those of a sole voter only after the write:
//!    it leads before its term is durable. Send the Ready's `persisted_messages` and call
//!    `advance` only after [`write_ready`](RaftMachineStorage::write_ready) has returned `Ok`.
//!    Write the Ready even when sending fails.
//! 2. **Errors.** If a write returns an error with [`is_fatal`](Error::is_fatal), stop sending
//!    messages, drop the node and the store, and open the store again. Until then the store refuses
//!    all writes and each `RawNode::new`, because the state on disk is unknown.
//! 3. **Commit.** Write entries with `write_ready` or [`Batch::ready`]. The store then records the
//!    commit of all configuration changes but the last, which is enough for safety. With
//!    [`append`](RaftMachineStorage::append), also store the commit index of each `Ready` and
//!    `LightReady`: a node that forgets it may be elected by outdated voters. Sync the commit of a
//!    change that you apply, or a restarted node may wait for voters that were removed.
//! 4. **Configurations.** Record the result of `apply_conf_change` together with the applied index:
//!    with [`Batch::set_applied_and_conf_state`], or in a snapshot. The store refuses an applied index that passes a
//!    configuration change without a configuration ([`ErrorKind::InvalidInput`]).
//! 5. **Applied index.** Set `Config::applied` to [`applied_index`](RaftMachineStorage::applied_index),
//!    and never record an index whose data a crash could lose:
//!    - [Data in this store](recipes#data-in-the-store): write data and index in one
//!      [`batch`](RaftMachineStorage::batch).
//!    - [Data elsewhere](recipes#data-elsewhere): sync the data together with its index, and then record
//!      index and configuration here. After a restart the data can be ahead, and raft-rs returns these
//!      entries again: skip their commands, but apply their configuration changes.
//!    - [Data in memory](recipes#data-in-memory): only
//!      [`create_snapshot`](RaftMachineStorage::create_snapshot) may record index and configuration.
//! 6. **Snapshots.** Create a snapshot with the index of its data and the configuration *at that
//!    index*. After a Ready with a snapshot, restore the state machine from it before applying
//!    later entries. At start, restore the stored snapshot if its index equals the applied index,
//!    because a crash may have prevented the restore. After adding a node, create a new snapshot or
//!    have a [`SnapshotProducer`]: raft-rs ignores one whose configuration lacks the receiver, so the
//!    store does not return it.
//! 7. **Identity.** A node id belongs to one directory. If the directory is lost, corrupt or
//!    restored from a copy, votes are lost too, and the node needs a new id. Only the initial members of a
//!    group call [`bootstrap`](RaftMachineStorage::bootstrap). Restart a node with
//!    [`open`](RaftMachineStorage::open), which does not take a lost directory for a new one.
//!
//! # Asynchronous writes and reads
//!
//! [`submit_ready`](RaftMachineStorage::submit_ready) and [`Batch::submit`] return before the write
//! is durable; a callback reports the result. Use them with `RawNode::advance_append_async`: after
//! a callback with `Ok`, send `persisted_messages` and call `on_persist_ready`; after one with an
//! error, stop the node. Concurrent writes of all groups share one sync.
//! [`set_async_fetch`](RaftMachineStorage::set_async_fetch) reads entries for lagging followers
//! without blocking raft's thread.
//!
//! # Long logs
//!
//! By default an open reads and verifies all entries. With [`CorruptionPolicy::Continue`] it verifies only those that
//! are not applied, and a thread reads the others in the background. [`RaftStore::health`] and
//! [`StoreOptions::on_corruption`] report the corruption that it finds.
//!
//! # Guarantees
//!
//! Under [`FsyncPolicy::Always`], the default, acknowledged entries, votes and snapshots survive
//! process kills and power cuts. Each write is atomic. A refused write changes nothing. After a
//! failed write or sync, the store refuses all writes until it is opened again. An open or a read
//! reports corrupt data with its key. [Durability] lists the exceptions and the tests.
//!
//! # Cargo features
//!
//! - `protobuf-codec` (default, as in raft) or `prost-codec`: the codec of `raft`; enable exactly
//!   one. The format on disk is the same.
//! - `metrics`: reports to the recorder of the [`metrics`](https://docs.rs/metrics) crate;
//!   [Metrics] explains the metrics.
//! - `fork-jopemachine`, `fork-rmqtt`: adapt the store to a fork of raft-rs; see [Dependencies and forks].
//! - `tools`: reads, repairs and restores stores that [`RaftStore::open`] refuses, for
//!   `raft-rocks-ctl`.
//!
//! [Coming from MemStorage]: https://docs.rs/crate/raft-rocks/latest/source/docs/guide/memstorage.md
//! [Testing]: https://docs.rs/crate/raft-rocks/latest/source/docs/internals/testing.md
//! [Dependencies and forks]: https://docs.rs/crate/raft-rocks/latest/source/docs/guide/dependencies.md
//! [Durability]: https://docs.rs/crate/raft-rocks/latest/source/docs/reference/durability.md
//! [Metrics]: https://docs.rs/crate/raft-rocks/latest/source/docs/reference/metrics.md

#[cfg(all(feature = "prost-codec", feature = "protobuf-codec"))]
compile_error!(
    "raft-rs has one codec per build: enable protobuf-codec (the default) or prost-codec, not \
     both; for prost-codec add `default-features = false`"
);
#[cfg(not(any(feature = "prost-codec", feature = "protobuf-codec")))]
compile_error!("raft-rs needs a codec: enable prost-codec or protobuf-codec");

mod config;
mod error;
mod files;
mod format;
mod log;
mod memory;
#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(not(feature = "metrics"))]
#[path = "metrics/off.rs"]
mod metrics;
#[cfg(all(doc, not(doctest)))]
pub mod recipes;
mod rocks;
mod storage;
mod thread;
#[cfg(feature = "tools")]
pub mod tools;

pub use crate::files::snapshot::SnapshotReference;
pub use crate::files::snapshot::reader::SnapshotReader;
pub use crate::files::snapshot::writer::{SnapshotWriter, StagedSnapshot};
pub use crate::format::messages::RaftMessage;
#[cfg(feature = "tools")]
pub use crate::format::{keys, record};
pub use crate::rocks::db::reader::{DatabaseReader, Row};
pub use config::{
    COLUMN_FAMILIES, CorruptionCallback, CorruptionPolicy, CorruptionReport, FsyncPolicy,
    SnapshotPayload, StoreOptions, SyncMarkerPolicy, VerifyOnOpen,
};
pub use error::{Error, ErrorKind, Result};
pub use memory::{MemoryBudget, MemoryUsage};
pub use raft;
pub use rocksdb;
pub use storage::corruption::Health;
pub use storage::sizes::{DiskUsage, GroupSize};
pub use storage::stats::Stats;
pub use storage::store_batch::StoreBatch;
pub use storage::{Batch, RaftMachineStorage, RaftStore, SnapshotProducer, SnapshotRequest};

/// Types for the other crates of this project, which depend on an exact version of this one. They can change in any
/// release, and so can the hidden methods.
#[doc(hidden)]
pub mod internal {
    pub use crate::config::STATE_COLUMN_FAMILY;
    pub use crate::error::{CorruptionKind, ForeignKind, Reason, RocksOp};
    pub use crate::rocks::db::health::scrub::ScrubPosition;
    pub use crate::storage::supply::{EntryId, EntrySupplier, SuppliedEntries, WeakStore};
}

/// Compiles the examples in these documents.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/guide/engine.md")]
#[doc = include_str!("../docs/guide/migration.md")]
struct Pages;
