//! One `RawNode` and the order of its Readies.

mod logger;
pub(crate) mod peer;
pub(crate) mod reads;
