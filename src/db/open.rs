//! Opens a store's own database. [`adoption`] opens a borrowed one, and [`offline`] a store without
//! its threads.
//!
//! RocksDB's recovery can silently drop corrupt data, and then deletes the files that would prove
//! the loss. The store therefore reads RocksDB's files itself before it lets RocksDB recover.
//!
//! # Terms
//!
//! - RocksDB gives each change of a key a *sequence number*. These numbers have no gaps in a store.
//! - An *edit* is a record of the MANIFEST. It adds or deletes SST files, for example.
//! - A *torn write* is a write that a crash has left incomplete. It was never acknowledged.
//! - A *cut* truncates a WAL or the MANIFEST to the part that RocksDB may read.
//! - An *orphan* is an SST file that no edit mentions, such as that of an interrupted flush.
//!
//! # Steps
//!
//! 1. [`inspect`] reads the sync marker, the MANIFEST, the WALs and the ends of the SST files.
//! 2. [`plan`] does no I/O. It refuses the store, or returns the cuts, the orphans and the sequence
//!    number that the recovery must reach.
//! 3. [`apply`] makes the cuts, deletes the orphans, lets RocksDB recover, and compares the result
//!    with the plan. By default it first verifies the [`checksums`] of the SST files of entries.
//!
//! # Failures
//!
//! Invariant: before `apply`, the open creates at most a missing directory and lock file.
//! [`contents`] decides whether even those may be created. A store that the plan refuses therefore
//! stays unchanged for a repair. After a crash in `apply`, the next open makes a new plan.

pub(crate) mod adoption;
pub(crate) mod apply;
pub(crate) mod assemble;
pub(crate) mod checksums;
pub(crate) mod contents;
pub(crate) mod inspect;
pub(crate) mod offline;
pub(crate) mod plan;
pub(crate) mod read_only;
pub(crate) mod rocksdb_version;
