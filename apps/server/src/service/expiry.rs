//! Removes expired keys: the leader proposes a purge when one is due.

use std::sync::Arc;
use std::time::Duration;

use raft_rocks_grpc::Node;
use tokio::time::{MissedTickBehavior, interval};

use crate::kv::{ClusterClock, Machine, NextPurge, Operation, encode};

/// Time between two checks whether a purge is due.
const PERIOD: Duration = Duration::from_millis(20);

/// Purges until the future is dropped.
pub async fn purge_periodically(
    node: Node<Machine>,
    next_purge: NextPurge,
    clock: Arc<ClusterClock>,
) {
    let mut period = interval(PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let purge = encode(&[Operation::Purge]);
    loop {
        next_purge.wait_until_scheduled().await;
        period.tick().await;
        let is_due = clock.is_compared() && next_purge.is_due(clock.now());
        if !is_due || node.status().leading_term.is_none() {
            continue;
        }
        // After an error the purge stays due, so this leader or the next proposes it again.
        if let Err(e) = node.propose_or_redirect(purge.clone()).await {
            tracing::debug!("purge failed: {e}");
        }
    }
}
