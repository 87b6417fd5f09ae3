//! The leader's clock. It is no part of the replicated state.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use prost::Message as _;
use raft_rocks_grpc::{Consistency, Node, Result};
use tokio::task::JoinSet;

use crate::machine::Locks;
use crate::proto::command::Kind;
use crate::proto::{Command, ExpireSession};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Ends the expired sessions whenever this node leads. Run it on every member.
pub async fn run(node: Node<Locks>) {
    while let Ok(status) = node.wait_for(|status| status.leading_term.is_some()).await {
        let Some(term) = status.leading_term else {
            continue;
        };

        // A new leader does not know the age of the leases, so each gets its full time again.
        let mut first_seen = HashMap::new();
        while node.status().leading_term == Some(term) {
            if let Err(error) = end_expired(&node, term, &mut first_seen).await {
                log::info!("cannot end the expired sessions: {error}");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// `first_seen` has the time at which this leader has first seen each renewal, by its log index.
async fn end_expired(
    node: &Node<Locks>,
    term: u64,
    first_seen: &mut HashMap<u64, Instant>,
) -> Result<()> {
    let copying = node.query(Consistency::Local, |locks, _| locks.leases.clone());
    let leases = copying.await?;

    let earlier = std::mem::take(first_seen);
    let mut expired = Vec::new();
    for (session, lease) in leases {
        let renewed_at = lease.renewed_at;
        let since = earlier
            .get(&renewed_at)
            .copied()
            .unwrap_or_else(Instant::now);
        first_seen.insert(renewed_at, since);

        if since.elapsed() >= Duration::from_millis(lease.ttl_ms) {
            expired.push(ExpireSession {
                session,
                renewed_at,
            });
        }
    }

    // Concurrent commands share their syncs, so many sessions can end at once.
    let mut proposals = JoinSet::new();
    for expire in expired {
        let kind = Some(Kind::Expire(expire));
        let command = Command { kind }.encode_to_vec();
        let node = node.clone();
        proposals.spawn(async move { node.propose_in_term(term, command).await });
    }

    for result in proposals.join_all().await {
        result?;
    }
    Ok(())
}
