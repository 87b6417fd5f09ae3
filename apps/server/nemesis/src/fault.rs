//! Faults of a cluster under load.
//!
//! A fault returns when the cluster has acknowledged operations during it, or after it if none are
//! possible before. The caller heals the cluster afterwards, but not between a fault that
//! [`Kind::lasts`] and the next one.

mod corruption;
mod foreign;
mod kills;
mod machine;
mod members;
mod network;

use anyhow::{Context as _, Result};
use fastrand::Rng;
use nix::errno::Errno;

pub use foreign::ForeignCluster;

use crate::admin;
use crate::cluster::Cluster;
use crate::history::{Action, Outcome};
use crate::load::{Load, key_name};

/// Operations that the cluster must acknowledge during a fault.
const ACKNOWLEDGED_MIN: u64 = 40;

/// The kind of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// `kill -9` of the leader.
    KillLeader,
    /// `kill -9` of the largest minority of followers.
    KillFollower,
    /// `kill -9` of all nodes.
    KillAll,
    /// A node is paused past an election, and receives reads just before it resumes.
    Pause,
    /// The leader is cut off from all other nodes.
    CutLeader,
    /// A minority is cut off from the majority.
    CutHalves,
    /// One node can only send to the others, or only receive.
    CutOneWay,
    /// Two halves are connected by a single node.
    CutBridge,
    /// Messages between nodes are delayed.
    SlowNetwork,
    /// Syncs are delayed.
    SlowDisk,
    /// The leader's syncs never return, and another node takes over.
    HangingDisk,
    /// The disk of a node is full; the node exits, and the operator restarts it with space.
    FullDisk,
    /// The same with a quota, which the free space does not show.
    Quota,
    /// Idle clients take all file descriptors that a node has for them.
    Descriptors,
    /// Files of a killed node are corrupt or lost.
    Corruption,
    /// The time of day jumps.
    Clock,
    /// A node is removed, wiped, and joins as a new one.
    Members,
    /// One node gets other addresses, and the operator confirms that.
    Move,
    /// Leadership is transferred.
    Transfer,
    /// All nodes are restarted one by one.
    Rolling,
    /// All nodes are restarted one by one with other flags.
    RollingFlags,
    /// Nodes of another cluster, with the same ids, connect to this one.
    ForeignCluster,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 22] = [
        Kind::KillLeader,
        Kind::KillFollower,
        Kind::KillAll,
        Kind::Pause,
        Kind::CutLeader,
        Kind::CutHalves,
        Kind::CutOneWay,
        Kind::CutBridge,
        Kind::SlowNetwork,
        Kind::SlowDisk,
        Kind::HangingDisk,
        Kind::FullDisk,
        Kind::Quota,
        Kind::Descriptors,
        Kind::Corruption,
        Kind::Clock,
        Kind::Members,
        Kind::Move,
        Kind::Transfer,
        Kind::Rolling,
        Kind::RollingFlags,
        Kind::ForeignCluster,
    ];

    /// Returns the name for `--fault` and reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::KillLeader => "kill-leader",
            Kind::KillFollower => "kill-follower",
            Kind::KillAll => "kill-all",
            Kind::Pause => "pause",
            Kind::CutLeader => "cut-leader",
            Kind::CutHalves => "cut-halves",
            Kind::CutOneWay => "cut-one-way",
            Kind::CutBridge => "cut-bridge",
            Kind::SlowNetwork => "slow-network",
            Kind::SlowDisk => "slow-disk",
            Kind::HangingDisk => "hanging-disk",
            Kind::FullDisk => "full-disk",
            Kind::Quota => "quota",
            Kind::Descriptors => "descriptors",
            Kind::Corruption => "corruption",
            Kind::Clock => "clock",
            Kind::Members => "members",
            Kind::Move => "move",
            Kind::Transfer => "transfer",
            Kind::Rolling => "rolling",
            Kind::RollingFlags => "rolling-flags",
            Kind::ForeignCluster => "foreign-cluster",
        }
    }

    /// Returns whether the fault continues during the next one.
    pub fn lasts(self) -> bool {
        matches!(self, Kind::SlowNetwork | Kind::Clock)
    }
}

/// Injects faults into a cluster.
pub struct Injector<'a> {
    /// The cluster.
    pub cluster: &'a mut Cluster,
    /// The clients of the cluster.
    pub load: &'a Load,
    /// The source of random choices.
    pub rng: &'a mut Rng,
    /// The other cluster of [`Kind::ForeignCluster`], kept for the next time.
    pub foreign: &'a mut Option<ForeignCluster>,
}

impl Injector<'_> {
    /// Injects a fault and returns whether it had any effect.
    ///
    /// # Errors
    /// The cluster does not tolerate the fault: it stops responding, does not recover, or a node
    /// exits by itself.
    pub async fn inject(&mut self, kind: Kind) -> Result<bool> {
        let result = match kind {
            Kind::KillLeader => self.kill_leader().await,
            Kind::KillFollower => self.kill_followers().await,
            Kind::KillAll => self.kill_all().await,
            Kind::Pause => self.pause().await,
            Kind::CutLeader => self.cut_leader().await,
            Kind::CutHalves => self.cut_halves().await,
            Kind::CutOneWay => self.cut_one_way().await,
            Kind::CutBridge => self.cut_bridge().await,
            Kind::SlowNetwork => self.slow_network().await,
            Kind::SlowDisk => self.slow_disk().await,
            Kind::HangingDisk => self.hang_disk().await,
            Kind::FullDisk => self.fill_disk(Errno::ENOSPC).await,
            Kind::Quota => self.fill_disk(Errno::EDQUOT).await,
            Kind::Descriptors => self.take_descriptors().await,
            Kind::Corruption => self.corrupt_store().await,
            Kind::Clock => self.shift_clock().await,
            Kind::Members => self.replace_member().await,
            Kind::Move => self.move_node().await,
            Kind::Transfer => self.transfer_leadership().await,
            Kind::Rolling => self.restart_one_by_one().await,
            Kind::RollingFlags => self.restart_with_other_flags().await,
            Kind::ForeignCluster => self.connect_foreign_cluster().await,
        };
        result.with_context(|| format!("during {}", kind.name()))
    }

    fn node_count(&self) -> usize {
        self.cluster.nodes.len()
    }

    fn others(&self, than: usize) -> Vec<usize> {
        (0..self.node_count()).filter(|at| *at != than).collect()
    }

    fn shuffled(&mut self) -> Vec<usize> {
        let mut all: Vec<usize> = (0..self.node_count()).collect();
        self.rng.shuffle(&mut all);
        all
    }

    /// Returns the leader in half of the cases, otherwise any node.
    async fn leader_or_any(&mut self) -> Result<usize> {
        let leader = self.cluster.leader().await?;
        if self.rng.bool() {
            return Ok(leader);
        }
        Ok(self.rng.usize(..self.node_count()))
    }

    async fn wait_for_progress(&self) -> Result<()> {
        self.load.wait_for_acknowledged(ACKNOWLEDGED_MIN).await
    }

    /// Sends a read of every key in use over `connection`, then calls `meanwhile`. The responses
    /// are part of the history, which makes stale ones violations.
    async fn read_keys(
        &self,
        mut connection: redis::aio::MultiplexedConnection,
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut reads = tokio::task::JoinSet::new();
        for key in self.load.keys() {
            let recorder = std::sync::Arc::clone(&self.load.recorder);
            let name = key_name(&self.load.plan.prefix, key);
            let mut connection = connection.clone();
            let invoked = recorder.now();
            reads.spawn(async move {
                let words = ["GET", &name];
                let outcome = match admin::request::<Option<String>>(&mut connection, &words).await
                {
                    Ok(value) => Outcome::Done(Action::Get(value.map(Into::into))),
                    // A read without a response constrains nothing.
                    Err(_) => Outcome::NotExecuted,
                };
                recorder.record(key, invoked, outcome);
            });
        }

        // The wait for this response gives the connection's task time to send the reads.
        let ping = admin::request::<String>(&mut connection, &["PING"]);
        let _ = tokio::time::timeout(std::time::Duration::from_millis(20), ping).await;
        meanwhile()?;
        reads.join_all().await;
        Ok(())
    }
}
