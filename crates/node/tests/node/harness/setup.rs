//! The options and sizes of a cluster.
//!
//! Tests of loads divide their sizes and the node's limits by the same factor. With
//! `RAFT_ROCKS_FULL_SIZE=true`, they have their full sizes and the default options.

use raft_rocks::StoreOptions;
use raft_rocks_node::NodeConfig;
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::small_files;

use super::counters::{BALLAST_FAMILY, FAMILY, Place};

pub const CLUSTER: &str = "test";
pub use crate::common::sizes::{is_full_size, scaled};

pub const KIB: u64 = 1 << 10;
pub const MIB: u64 = 1 << 20;
/// The bytes of a megabit.
pub const MBIT: u64 = 125_000;

/// Returns whether the nodes have wakers unless their test chooses. `make check` repeats the tests
/// with `RAFT_ROCKS_WAKER=true`.
pub fn has_waker() -> bool {
    var("RAFT_ROCKS_WAKER").unwrap_or(false)
}

#[derive(Clone)]
pub struct Setup {
    pub place: Place,
    pub options: StoreOptions,
    /// The configuration of all nodes. Each node replaces the id in it by its own.
    pub config: NodeConfig,
    /// Returns the bytes of padding in a snapshot, given the number of applied commands. This
    /// padding simulates a large state.
    pub ballast: fn(u64) -> u64,
    /// Whether the machines freeze their states. The test then has to end each job.
    pub can_freeze: bool,
    /// Whether a node waits for the job of a snapshot before it handles its Readies.
    pub waits_for_jobs: bool,
    /// Whether the nodes have wakers. Their stores then sync commands only when the harness asks.
    pub has_waker: bool,
    /// The commands after which a call of a node pauses. Each start in a random run draws its own.
    pub commands_per_call: Option<u32>,
    /// Whether all nodes of a random run are the plain `RawNode` of `examples/embed_async.rs`.
    pub is_plain: bool,
}

impl Setup {
    pub fn new(place: Place) -> Self {
        Setup {
            place,
            options: with_families(small_files()),
            config: NodeConfig::new(CLUSTER, 1),
            ballast: |_| 0,
            can_freeze: false,
            waits_for_jobs: false,
            has_waker: has_waker(),
            commands_per_call: None,
            is_plain: false,
        }
    }

    /// Returns the setup for a test of loads, in which the node's limits in bytes are [`scaled`].
    pub fn scaled(place: Place, ballast: fn(u64) -> u64) -> Self {
        let mut options = if is_full_size() {
            StoreOptions::default()
        } else {
            small_files()
        };
        if place == Place::Store {
            options = with_families(options);
        }

        let mut config = NodeConfig::new(CLUSTER, 1);
        for limit in [
            &mut config.kept_bytes,
            &mut config.in_flight_bytes,
            &mut config.raft.max_size_per_msg,
            &mut config.raft.max_uncommitted_size,
        ] {
            *limit = scaled(*limit);
        }
        Setup {
            options,
            config,
            ballast,
            ..Setup::new(place)
        }
    }
}

pub fn with_families(options: StoreOptions) -> StoreOptions {
    options.with_column_families([FAMILY, BALLAST_FAMILY])
}
