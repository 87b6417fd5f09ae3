//! The options of the raft core.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::Config;

use crate::model::{NodeId, RaftId};

/// The options of the raft core.
#[derive(Clone, Debug)]
// A simulator must name every option.
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub struct PeerOptions {
    /// The election timeout in ticks. A node without a leader campaigns after a random time between
    /// one and two timeouts. Default: 10.
    pub election_ticks: usize,
    /// Ticks between heartbeats. Default: 2.
    pub heartbeat_ticks: usize,
    /// The maximum size of the entries in one message. A larger entry is sent alone. Default: 1
    /// MiB. Maximum: 4 MiB.
    pub message_bytes_max: u64,
    /// The maximum number of unacknowledged append messages per follower. For a lagging follower
    /// the leader reads this many messages at once, and handles nothing else meanwhile.
    /// Default: 32.
    pub inflight_max: usize,
    /// The maximum total size of uncommitted proposals. The leader refuses further ones. Default:
    /// 64 MiB.
    pub uncommitted_bytes_max: u64,
    /// Bytes of committed entries that raft reads at once, for instance after a restart. Default: 4
    /// MiB.
    pub committed_bytes_max: u64,
    /// The preference for this node as the leader, for instance in the main data centre.
    /// Default: 0.
    ///
    /// A leader hands over to a voter with a higher priority once that voter has kept up for five
    /// election timeouts. Elections and requested transfers ignore priorities, so such a handover
    /// may follow them.
    pub priority: i64,
    /// The zone of each voter, such as its data centre. Use the same map on all nodes. Default:
    /// empty.
    ///
    /// If the voters are in several zones, the leader commits an entry only when voters of two
    /// zones have stored it. The loss of one zone then loses no write, but nothing is committed
    /// while only one zone runs. To continue with one zone, clear the map with
    /// [`set_commit_zones`](crate::Node::set_commit_zones) on each node, and again after a restart.
    ///
    /// If one voter has no zone and all others share one, each commit waits for all voters.
    pub commit_zones: BTreeMap<NodeId, u64>,
    /// The time for which the leader serves lease reads alone after a quorum has confirmed it.
    /// Default: `None`, which disables leases.
    ///
    /// The lease plus the drift between two clocks must be shorter than `election_ticks - 1` ticks.
    /// Use the same value on all nodes. With leases, a node that knows a leader ignores requests to
    /// campaign.
    pub lease: Option<Duration>,
    /// The number of ticks after which the disk counts as stalled. If a write of any group on the
    /// host waits this long, the leader hands over to a node that has stored the same entries. 0
    /// disables the handover. Default: 10.
    pub stall_ticks: u64,
    /// The timeout of a request in ticks. After it, the outcome is unknown. Default: 100.
    pub request_ticks: u64,
    /// The number of entries by which a learner's log and state machine may lag when the leader
    /// promotes it. Default: 100.
    pub promote_lag_max: u64,
    /// Committed entries that a leader may apply before they are on its own disk. A slow disk then
    /// does not delay the responses, as long as a majority of the others is fast. Default: 0.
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

    pub(super) fn raft_config(&self, id: RaftId, applied: u64) -> Config {
        Config {
            id,
            applied,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: self.inflight_max,
            max_uncommitted_size: self.uncommitted_bytes_max,
            max_committed_size_per_ready: self.committed_bytes_max,
            // The next entries carry the commit, or `Replication::share_commit` sends it.
            skip_bcast_commit: true,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        }
    }
}
