//! RocksDB: the database handle, and the checks of the database's files before they are written.

pub(crate) mod build_warnings;
mod compatibility;
pub(crate) mod db;
mod fifo;
mod foreign;
pub(crate) mod format_record;
mod group_map;
mod live_logs;
pub(crate) mod offline;
pub(crate) mod open;
pub(crate) mod options;
mod resources;
#[cfg(feature = "tools")]
pub(crate) mod tools;
