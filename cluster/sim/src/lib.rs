//! A simulator for clusters of the driver's replicas, with simulated time and a seeded scheduler.
//!
//! Ticks, messages, syncs, applied entries, client requests and faults are events. The seed
//! determines the options, the kinds of faults and the order, so that a run can be repeated. Some
//! runs have several groups on the same hosts. After every event, the simulator checks the safety
//! properties of Raft. At the end it stops all faults. All nodes must then reach the same state,
//! and the operations of the clients must be linearizable.

mod checks;
mod client;
mod faults;
mod group;
mod host;
mod ids;
mod machine;
mod network;
mod node;
mod report;
mod store;
mod swarm;
mod world;

pub use faults::COUNTED;
pub use report::{Options, Report, Violation};

use raft_rocks_cluster_testkit::MemoryLog;

/// Simulates one run.
///
/// # Errors
/// The first violation of a checked property.
pub fn run(options: &Options) -> Result<Report, Box<Violation>> {
    let run = || match options.durable_dir {
        None => world::World::<MemoryLog>::new(options).run(),
        Some(_) => world::World::<store::DurableLog>::new(options).run(),
    };

    // raft-rs panics if its assumptions are violated.
    std::panic::catch_unwind(run).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(Box::new(Violation {
            seed: options.seed,
            rule: "nothing panics",
            seen: text.unwrap_or_default(),
            event: 0,
            trace: Vec::new(),
        }))
    })
}
