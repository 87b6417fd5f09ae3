//! The options of the raft core.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::Config;

use crate::model::NodeId;

/// The options of the raft core.
#[derive(Clone, Debug)]
// A simulator must name every option.
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub struct PeerOptions {
    /// Ticks without a leader until an election; a random part adds up to as many. Default: 10.
    pub election_ticks: usize,
    /// Ticks between heartbeats. Default: 2.
    pub heartbeat_ticks: usize,
    /// Bytes of entries in one message, but at least one entry. Default: 1 MiB. Maximum: 4 MiB.
    pub message_bytes_max: u64,
    /// Unacknowledged messages with entries per follower. The leader reads as many at once for one
    /// that lags, and handles nothing else meanwhile. Default: 32.
    pub inflight_max: usize,
    /// Bytes of uncommitted proposals; more are refused. Default: 64 MiB.
    pub uncommitted_bytes_max: u64,
    /// Bytes of committed entries that raft reads at once, for instance after a restart. Default: 4 MiB.
    pub committed_bytes_max: u64,
    /// A leader hands over to a voter with a higher priority once that has kept up for five election
    /// timeouts, also after a requested transfer. Give nodes that should lead a higher one, for instance
    /// those of the main data centre. Elections and transfers ignore it. Default: 0.
    pub priority: i64,
    /// The zone of each voter by its id, such as its data centre. If the voters are in several zones, the leader
    /// commits an entry only when voters of two zones have stored it, so that the loss of one zone loses no
    /// write. While only one zone has running voters, nothing is committed: remove the zones then, on each node
    /// and again after its restart ([`set_commit_zones`](crate::Node::set_commit_zones)). A voter without a zone
    /// makes commits wait for all voters if the others have the same zone. The same on all nodes. Default: none.
    pub commit_zones: BTreeMap<NodeId, u64>,
    /// How long the leader serves lease reads alone after a quorum has confirmed it; `None`
    /// disables leases. Must be shorter than `election_ticks - 1` ticks, by the drift of two clocks
    /// over that time, and the same on all nodes: with leases a node that knows a leader ignores
    /// requests to campaign. Default: `None`.
    pub lease: Option<Duration>,
    /// Ticks after which a write of any group of the host that is not durable yet makes this leader hand over to a
    /// node that has the same entries on its disk; 0: never. Default: 10.
    pub stall_ticks: u64,
    /// Ticks after which the outcome of a request is unknown. Default: 100.
    pub request_ticks: u64,
    /// Entries that the log and the machine of a learner may lack at its promotion. Default: 100.
    pub promote_lag_max: u64,
    /// Committed entries that a leader may apply before they are on its own disk. A slow disk then does not
    /// delay the responses, as long as a majority of the others is fast. Default: 0.
    #[cfg(feature = "unreleased-raft")]
    pub apply_unpersisted_max: u64,
}

impl Default for PeerOptions {
    fn default() -> Self {
        PeerOptions {
            election_ticks: 10,
            heartbeat_ticks: 2,
            message_bytes_max: 1 << 20,
            inflight_max: 32,
            uncommitted_bytes_max: 64 << 20,
            committed_bytes_max: 4 << 20,
            priority: 0,
            commit_zones: BTreeMap::new(),
            lease: None,
            stall_ticks: 10,
            request_ticks: 100,
            promote_lag_max: 100,
            #[cfg(feature = "unreleased-raft")]
            apply_unpersisted_max: 0,
        }
    }
}

impl PeerOptions {
    /// Returns the name of an option that contradicts the others or this tick, and its rule.
    pub(crate) fn check(&self, tick: Duration) -> Result<(), (&'static str, &'static str)> {
        // A follower's first tick may come directly after its promise.
        let promised_ticks = u32::try_from(self.election_ticks.saturating_sub(1));
        let promised = tick.saturating_mul(promised_ticks.unwrap_or(u32::MAX));
        let broken = if !(1..self.election_ticks).contains(&self.heartbeat_ticks) {
            (
                "peer.heartbeat_ticks",
                "must be from 1 to election_ticks - 1",
            )
        } else if self.lease.is_some_and(|lease| lease >= promised) {
            (
                "peer.lease",
                "must be shorter than election_ticks - 1 ticks",
            )
        } else if self.inflight_max == 0 {
            ("peer.inflight_max", "must be at least 1")
        } else if self.request_ticks == 0 {
            ("peer.request_ticks", "must be at least 1")
        } else if self.uncommitted_bytes_max < self.message_bytes_max {
            (
                "peer.uncommitted_bytes_max",
                "must be at least message_bytes_max",
            )
        } else {
            return Ok(());
        };
        Err(broken)
    }

    pub(super) fn raft_config(&self, id: NodeId, applied: u64) -> Config {
        Config {
            id,
            applied,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: self.inflight_max,
            max_uncommitted_size: self.uncommitted_bytes_max,
            max_committed_size_per_ready: self.committed_bytes_max,
            // The next entries carry it, or `Peer::share_commit` does.
            skip_bcast_commit: true,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        }
    }
}
