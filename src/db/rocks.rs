//! RocksDB itself: its handle, its options, and the differences between its versions.

pub(crate) mod build_warnings;
pub(crate) mod compatibility;
pub(crate) mod families;
pub(crate) mod format_record;
pub(crate) mod options;
pub(crate) mod resources;
