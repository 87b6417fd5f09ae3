//! Watches the health of the store, and publishes the results of its background scrub.

use std::future::pending;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use raft_rocks_grpc::Node;
use tokio::time::sleep;

use crate::kv::Machine;

const PASSES: &str = "raft_rocks_server_scrubs_total";
const CORRUPT: &str = "raft_rocks_server_store_corrupt";

/// How often the store is asked for the results.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Keeps the metrics up to date until the node stops.
pub async fn publish(node: Node<Machine>) {
    describe_counter!(PASSES, "Complete checks of the store for corruption.");
    describe_gauge!(CORRUPT, "1 if the store is corrupt, otherwise 0.");

    let passes = counter!(PASSES);
    let mut known_passes = 0;
    while let Ok(health) = node.store().map(|store| store.health()) {
        gauge!(CORRUPT).set(u8::from(health.confirmed_corruption.is_some()));

        // A pass that has skipped unreadable data is not complete.
        if health.scrub_failure.is_none() {
            passes.increment(health.scrub_passes - known_passes);
        }
        known_passes = health.scrub_passes;
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for confirmed corruption, and describes it. The runtime itself stops only when it needs
/// the corrupt data.
pub async fn corruption(node: &Node<Machine>) -> String {
    while let Ok(health) = node.store().map(|store| store.health()) {
        if let Some(corruption) = health.confirmed_corruption {
            return corruption.to_string();
        }
        sleep(POLL_INTERVAL).await;
    }
    pending().await
}
