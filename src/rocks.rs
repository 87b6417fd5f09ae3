//! RocksDB: the database handle, and the checks of the database's files before they are written.

pub(crate) mod build_warnings;
mod check;
pub(crate) mod compactions;
mod compatibility;
pub(crate) mod contents;
pub(crate) mod db;
mod fifo;
mod foreign;
pub(crate) mod format_record;
mod group_map;
mod live_logs;
mod manifest;
pub(crate) mod options;
mod resources;
mod rocksdb_version;
pub(crate) mod segments;
#[cfg(feature = "tools")]
pub(crate) mod tools;
mod version_edit;
mod wal_scan;
