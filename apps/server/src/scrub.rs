//! Watches the health of the store, and publishes the results of its background scrub.

use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use raft_rocks_grpc::Node;
use tokio::time::sleep;

use crate::kv::Machine;
use crate::marker::Marker;

const PASSES: &str = "raft_rocks_server_scrubs_total";
const CORRUPT: &str = "raft_rocks_server_store_corrupt";

/// How often the store is asked for the results.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The passes after which the scrub has read the whole store. The first may begin in the middle.
const PASSES_OF_WHOLE_STORE: u64 = 2;

/// Keeps the metrics up to date until the node stops.
pub async fn publish(node: Node<Machine>, dir: PathBuf) {
    describe_counter!(PASSES, "Complete checks of the store for corruption.");
    describe_gauge!(
        CORRUPT,
        "1 from the discovery of corruption until a clean scrub, otherwise 0."
    );

    let marker = Marker::corruption(&dir);
    let mut was_corrupt = marker.exists();

    let passes = counter!(PASSES);
    let mut known_passes = 0;
    while let Ok(health) = node.store().map(|store| store.health()) {
        let is_corrupt = health.confirmed_corruption.is_some();
        let is_checked =
            health.scrub_passes >= PASSES_OF_WHOLE_STORE && health.scrub_failure.is_none();
        if was_corrupt && is_checked && !is_corrupt {
            was_corrupt = false;
            // After a failure, the next start only repeats this check.
            let _ = marker.remove();
        }
        gauge!(CORRUPT).set(u8::from(is_corrupt || was_corrupt));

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

/// Lets the next start report corruption. This process exits before its next scrape, and a
/// restarted node would look healthy until it met the corruption again.
pub fn remember_corruption(dir: &Path) {
    let marker = Marker::corruption(dir);
    if let Err(e) = marker.create() {
        tracing::warn!("cannot create {}: {e}", marker.path().display());
    }
}
