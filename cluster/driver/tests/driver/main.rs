//! Tests of whole nodes with their threads, on durable stores and a network within the process.
//! Each known pitfall of drivers has a test (`pitfall_1_..` to `pitfall_10_..`).
//!
//! Random faults depend on a printed seed. `RAFT_ROCKS_SEED` repeats it, as far as threads allow.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod both_drivers;
mod cluster;
mod corruption;
mod divergence;
mod errors;
mod failed_writes;
mod faults;
mod hosts;
mod large_snapshot;
mod lifecycles;
mod limits;
mod loads;
mod machines;
mod membership;
#[cfg(feature = "metrics")]
mod metrics;
mod pitfalls;
mod priorities;
mod remedies;
mod replicas;
mod requests;
mod slow_store;
mod starts;
mod ticks;
