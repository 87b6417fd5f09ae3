//! Reads of raft records, and their encoding for a write.
//!
//! [`raw`] reads any column family by its keys, and changes the raft family. A [`layout`] knows the
//! family and the key of each state and entry, and reads its entries through [`entries`]. The
//! [`view`] joins both for the code above the database.

#[cfg(any(test, feature = "tools"))]
mod by_key;
pub(crate) mod entries;
pub(crate) mod layout;
pub(crate) mod live_bytes;
pub(crate) mod raw;
pub(crate) mod view;
