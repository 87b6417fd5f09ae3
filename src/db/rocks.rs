//! RocksDB itself: its handle, its options, and the resources that it takes.

pub(crate) mod build_warnings;
pub(crate) mod families;
pub(crate) mod format_record;
pub(crate) mod options;
pub(crate) mod plain_sizes;
pub(crate) mod resources;
mod text_options;
