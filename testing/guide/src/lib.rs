//! Compiles the examples of the guide that need more than the engine.
//!
//! The published crates cannot include these pages, which lie outside their packages.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/node-operation.md")]
mod guide_node_operation {}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/openraft.md")]
mod guide_openraft {}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/sizing.md")]
mod guide_sizing {}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/grpc.md")]
mod guide_grpc {}
