//! Segments: the layout of entries that returns their space without a copy.
//!
//! A segment is the entries of one memtable, and later one table. Their keys begin with its number, so tables do not
//! overlap and RocksDB never merges them. The keys of group 0 have no number; they ascend in a family of their own.
//! A log dies in the order in which it was written, so most tables can be dropped whole.
//!
//! [`map`] knows which entries are live.

pub(crate) mod map;
