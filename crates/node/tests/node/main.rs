//! `DurableNode` on real stores, with a simulated clock and network. The tests on full disks are in
//! `../node_faults`, and use the same harness.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../../../../tests/common/mod.rs"]
mod common;
#[path = "../../examples/five_nodes.rs"]
mod five_nodes;
mod harness;
#[path = "../../../../tests/common/heap.rs"]
mod heap;

mod calls;
mod catch_ups;
mod changes;
mod checks;
mod digests;
mod divergence;
mod elections;
mod envelopes;
mod external_data;
mod failovers;
mod flow;
mod forced_clusters;
mod forwarding;
mod handovers;
mod hosts;
mod jobs;
mod limits;
mod loads;
mod machines;
mod many_nodes;
mod membership_data;
#[cfg(feature = "metrics")]
mod metrics;
mod overload;
mod pauses;
mod proposals;
mod quotas;
mod random;
mod ranges;
mod reads;
mod required_methods;
mod rows;
mod scripts;
mod services;
mod starts;
mod tombstones;
mod transfers;
mod votes;
mod wakers;
