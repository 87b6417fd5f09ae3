//! The packets between nodes, and the protocols that consist of several.

pub(crate) mod address_book;
pub(crate) mod received_requests;
pub(crate) mod snapshot_stream;
pub(crate) mod transport;
pub(crate) mod wire;
