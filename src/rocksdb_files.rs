//! Readers of RocksDB's own files. They need no open database, and write nothing.
//!
//! - [`wal_scan`] finds the valid records of one WAL, and [`note_search`] the sync notes after them.
//!   [`wals`] checks the WALs of a database together.
//! - [`manifest`] reads the MANIFEST, and [`version_edit`] decodes its records.
//! - [`sst_file`] verifies the end of an SST file, and [`options_file`] finds the options.

#[cfg(feature = "tools")]
pub(crate) mod fuzzing;
pub(crate) mod manifest;
mod note_search;
pub(crate) mod options_file;
pub(crate) mod sst_file;
pub(crate) mod version_edit;
pub(crate) mod wal_scan;
pub(crate) mod wals;
