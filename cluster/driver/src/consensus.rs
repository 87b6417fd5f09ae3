//! One `RawNode` and the order of its Readies.

pub(crate) mod peer;
