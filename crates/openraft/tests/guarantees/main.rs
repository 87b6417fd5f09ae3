//! The guarantees of the store, through both versions of openraft.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[cfg(target_os = "linux")]
mod full_disk;
#[path = "../v0_10/machine.rs"]
#[expect(dead_code, reason = "these tests read no history")]
mod machine_0_10;
#[path = "../../examples/three_nodes/machine.rs"]
#[expect(dead_code, reason = "these tests read no pairs")]
mod machine_0_9;
#[path = "../v0_10/network.rs"]
mod network_0_10;
#[path = "../../examples/three_nodes/network.rs"]
mod network_0_9;
mod storage;

/// The paths under which the networks of other programs expect their types.
mod machine {
    pub use crate::machine_0_9::TypeConfig;
    pub use crate::machine_0_10::{History, Machine};
}

mod types {
    openraft_0_10::declare_raft_types!(pub Types: R = ());
}

#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();
