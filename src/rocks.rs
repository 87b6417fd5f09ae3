//! RocksDB: the database handle, and the checks of the database's files before they are written.

pub(crate) mod build_warnings;
mod compatibility;
pub(crate) mod db;
pub(crate) mod families;
mod fifo;
mod foreign;
pub(crate) mod format_record;
mod group_map;
pub(crate) mod health;
pub(crate) mod offline;
pub(crate) mod open;
pub(crate) mod options;
pub(crate) mod records;
mod resources;
pub(crate) mod segments;
pub(crate) mod space;
mod states;
#[cfg(feature = "tools")]
pub(crate) mod tools;
pub(crate) mod wal;
