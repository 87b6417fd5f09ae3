//! Compiles the examples of the README and the book that need more than the engine.
//!
//! The published crates cannot include these pages, which lie outside their packages.

#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
mod readme {}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/store/openraft.md")]
mod reference_openraft {}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/cluster/grpc.md")]
mod guide_grpc {}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/cluster/transport.md")]
mod guide_transport {}
