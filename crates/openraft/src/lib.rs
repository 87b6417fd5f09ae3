//! Durable log storage for [openraft] 0.9 and 0.10 on [raft-rocks](raft_rocks).
//!
//! [`LogStorage`] implements [`RaftLogStorage`](openraft::storage::RaftLogStorage) and
//! [`RaftLogReader`](openraft::RaftLogReader): it stores entries, votes and the committed log id.
//! The application implements the state machine, which also keeps the snapshots.
//!
//! This adapter is tested with openraft's storage suite, kills and power cuts, but has no record of
//! use in production. Its API may change until 1.0.
//!
//! # Versions of openraft
//!
//! | openraft | Cargo feature | storage | tested with |
//! |---|---|---|---|
//! | 0.9 | `openraft-0-9` (default) | [`LogStorage`] | 0.9.26 |
//! | 0.10 | `openraft-0-10` | `v0_10::LogStorage` | 0.10.2 |
//!
//! The features can be combined. Both storages share their code and format, so this page applies to
//! both.
//!
//! `openraft-0-9` enables openraft's feature `storage-v2` for the whole program. That removes
//! `openraft::storage::Adaptor` and the path `openraft::RaftStorage`. Applications that implement
//! the old trait use [`LegacyStorage`] instead.
//!
//! # Example
//!
//! ```no_run
//! use std::io::Cursor;
//! use std::sync::Arc;
//!
//! use openraft::storage::RaftStateMachine;
//! use openraft::{Config, Raft, RaftNetworkFactory};
//! use raft_rocks_openraft::LogStorage;
//! use raft_rocks_openraft::raft_rocks::StoreOptions;
//!
//! openraft::declare_raft_types!(pub TypeConfig: D = String, R = ());
//!
//! async fn start<N, M>(
//!     id: u64,
//!     is_first_start: bool, // from the operator, never from a missing directory
//!     network: N,
//!     machine: M,
//! ) -> Result<Raft<TypeConfig>, Box<dyn std::error::Error>>
//! where
//!     N: RaftNetworkFactory<TypeConfig>,
//!     M: RaftStateMachine<TypeConfig>,
//! {
//!     let log = if is_first_start {
//!         LogStorage::create("data/raft", StoreOptions::default())?
//!     } else {
//!         LogStorage::open("data/raft", StoreOptions::default())?
//!     };
//!     let config = Arc::new(Config::default().validate()?);
//!     Ok(Raft::new(id, config, network, log, machine).await?)
//! }
//! ```
//!
//! `cargo run -p raft-rocks-openraft --example three_nodes` runs a cluster in one process.
//!
//! # Many groups
//!
//! The groups of a [`RaftStore`](raft_rocks::RaftStore) share writes and syncs. Pass each group to
//! [`LogStorage::new`]. The store lists a group from its first vote on, and deletes log and vote in
//! one write.
//!
//! # Upgrades
//!
//! Entries outlive the version of the application that wrote them. The default codec,
//! [`MessagePack`], stores the names of variants and fields, so the types can change as they can
//! with JSON. [`LogStorage::with_codec`] takes another [`Codec`]. Each entry records the name of
//! its codec.
//!
//! [`Postcard`] stores no names. If a log has such entries, keep the types unchanged until each
//! node has purged them, or has converted them with [`LogStorage::convert_entries`].
//!
//! # Migration
//!
//! [`LogStorage::copy_from`] copies the log of a stopped node from any other storage of the same
//! version of openraft. The chapter "Migration" in the book of [`raft_rocks`] also describes how to
//! replace the nodes of a running cluster.
//!
//! # Copies and backups
//!
//! A restored backup, and a copy of the store in a new directory, may lack later votes and entries.
//! The storage therefore refuses to open on them, unless you say why that is safe:
//!
//! - The store has moved, and its original will never run again. Call
//!   [`confirm_move`](raft_rocks::RaftStore::confirm_move) on the `RaftStore`, or create the empty
//!   file `move-confirmed` in its directory. A restored backup cannot be confirmed.
//! - The node is the only member, or has an id that its cluster has never had. Pass
//!   [`with_unchecked_node_id`](raft_rocks::RaftMachineStorage::with_unchecked_node_id) of the
//!   group to [`LogStorage::new`], for this one start.
//!
//! A backup has neither the state machine nor its snapshots. It therefore names a group as
//! [incomplete](raft_rocks::BackupReport::incomplete_groups) once its log is purged.
//!
//! # Guarantees
//!
//! With the default options:
//!
//! - Votes, truncations and acknowledged entries survive process kills and power cuts.
//! - A power cut can undo the last [`save_committed`] and [`purge`]. The node then learns the
//!   committed log id from the leader, and purges the entries again.
//! - A node starts only from durable state: `Raft::new` waits for the writes of an earlier node of
//!   the group.
//! - A nearly full disk refuses commands, but no vote, purge, election or change of members. A
//!   refusal stops the node, so call [`check_space`](raft_rocks::RaftStore::check_space) on the
//!   [`store`](LogStorage::store) before `client_write`.
//! - After a failed write or sync, the storage acknowledges nothing and refuses all writes.
//!   openraft stops the node, and no node starts on the group while its store stays open. Shut down
//!   the nodes of all groups, drop all handles of the store, and open it again; that fails with
//!   [`Locked`](raft_rocks::ErrorKind::Locked) until the tasks of openraft have ended. Each storage
//!   error contains an [`Error`].
//!
//! [`save_committed`]: openraft::storage::RaftLogStorage::save_committed
//! [`purge`]: openraft::storage::RaftLogStorage::purge
//!
//! # Limits
//!
//! - By default the storage uses [`MessagePack`]. An entry that would return with another structure
//!   gets an encoding of this crate, or [`Postcard`] if only that can read it. The use of postcard
//!   logs one warning per process.
//! - With any codec, [`append`] refuses an entry that cannot be read again, or that returns without
//!   one of its fields, under another type name or with another numeric value. openraft then stops
//!   the node: check all variants of your type in a test. Another width of a number and another
//!   order of a set are harmless. Other changes, such as an added field, are stored, and the
//!   default codec warns of them once per process.
//! - The comparison sees only what `Serialize` shows, and neither text nor bytes. Untagged variants
//!   that serialize identically, such as `Add { amount: u64 }` and `Remove { amount: u64 }`, cannot
//!   be distinguished, and return as the first one. Give such an enum a tag.
//! - openraft 0.9 purges the log before the state machine has installed a snapshot. If the node
//!   stops in between, and the leader does not send the snapshot again, replace the node by one
//!   with a new id. Deleting its data under the old id would lose its vote.
//! - Entries that are no longer in the cache are read from the disk on the calling thread. Writes
//!   block that thread while the [write queue](raft_rocks::StoreOptions::write_queue_bytes) is
//!   full.
//! - `raft_rocks::tools` cannot copy corrupt entries from another member: that needs a single
//!   leader per term, but openraft can have several.
//! - openraft's feature `singlethreaded` (0.10: `single-threaded`) is not supported.
//!
//! [`append`]: openraft::storage::RaftLogStorage::append

// On docs.rs, each item shows the features that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(any(feature = "openraft-0-9", feature = "openraft-0-10")))]
compile_error!(
    "no version of openraft is selected; enable the feature openraft-0-9 or openraft-0-10"
);

mod byte_sequence;
mod changes;
mod codec;
mod conversion;
mod copy;
mod decoders;
mod encoding;
mod error;
mod exact;
mod fields;
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "openraft-0-9")]
mod legacy;
mod log_storage;
mod packed;
mod round_trip;
mod shape;
mod types;
#[cfg(feature = "openraft-0-10")]
pub mod v0_10;
#[cfg(feature = "openraft-0-9")]
mod v0_9;

pub use codec::{Codec, MessagePack, Postcard};
pub use error::{Error, Result};
pub use raft_rocks;
#[cfg(feature = "openraft-0-9")]
pub use {legacy::LegacyStorage, v0_9::LogStorage};
