//! The open of a store's own database, in three steps.
//!
//! 1. [`inspect`] reads the sync marker, the MANIFEST, the WALs and the ends of the SST files.
//! 2. [`plan`] is pure. It refuses the store, or returns the cuts, the orphans and the sequence
//!    number that the recovery must reach.
//! 3. [`apply`] makes these changes, lets RocksDB recover, and compares. By default it first
//!    verifies the [`checksums`] of the files of entries.
//!
//! Invariant: before the third step, nothing is written but a missing directory and lock file.
//! [`contents`] decides whether even those may be created.

pub(crate) mod apply;
mod checksums;
pub(crate) mod contents;
#[cfg(feature = "tools")]
pub(crate) mod fuzzing;
pub(super) mod inspect;
pub(super) mod manifest;
pub(super) mod plan;
pub(crate) mod read_only;
pub(super) mod rocksdb_version;
mod sst_file;
pub(super) mod version_edit;
pub(super) mod wal_scan;
pub(super) mod wals;
