//! Starts a node: in the cluster of its store, in a new one, or in one that it joins.
//!
//! Invariants:
//! 1. A node creates a cluster by itself only without seeds, if no other machine can reach it, and
//!    if its directory has never had a member.
//! 2. Only a removed member continues alone. A replaced store is out of date, and stays down.

use std::time::Duration;

use anyhow::Context as _;
use raft_rocks::internal::LOG_MEMTABLE_BYTES;
use raft_rocks::{ScrubPolicy, StoreOptions};
use raft_rocks_grpc::{Node, Options, Phase};

use crate::http::NodeSlot;
use crate::kv::{FAMILY, Machine};
use crate::marker::Marker;
use crate::settings::config::{Backend, Config, Settings};

/// The least number of ticks without a leader before an election.
const ELECTION_TICKS: usize = 10;

/// Translates the settings into the options of a node that the others reach at `address`.
pub fn node_options(settings: &Settings, address: String, id: Option<u64>) -> Options {
    let config = &settings.config;
    let mut options = Options::new(address)
        .seeds(&config.join)
        .tick(Duration::from_millis(config.tick_ms))
        .timeout(settings.limits.request_timeout)
        .store(store_options(settings))
        .node_config(|node| {
            node.raft.election_tick = ELECTION_TICKS;
            node.raft.heartbeat_tick = 1;
            node.kept_entries = config.keep_entries;
            node.kept_bytes = config.keep_mib << 20;
        });

    if let Some(id) = id {
        options = options.number(id);
    }
    if let Some(tls) = &settings.tls {
        options = options.tls(tls.clone());
    }
    if let Some(value) = &config.force_new_cluster {
        options = options.force_new_cluster(value);
    }
    if config.insecure {
        options = options.insecure();
    }
    options
}

fn store_options(settings: &Settings) -> StoreOptions {
    let config = &settings.config;

    let mut store = settings.store.clone();
    store.fsync = config.fsync_policy();
    store.wal_dir.clone_from(&config.wal_dir);
    store.compress_bytes_min = Some(config.compress_bytes_min).filter(|min| *min > 0);
    store.scrub = match config.scrub_kib.saturating_mul(1 << 10) {
        0 => ScrubPolicy::OnDemand,
        bytes_per_second => ScrubPolicy::Continuous { bytes_per_second },
    };
    if let Some(mib) = config.reserve_mib {
        store.reserve_bytes = Some(mib << 20);
    }

    store.column_families = vec![FAMILY.to_owned()];
    if config.backend != Backend::Rocksdb {
        // The keys are in memory, so only the log needs a memtable.
        store.memtable_bytes.get_or_insert(LOG_MEMTABLE_BYTES);
    }
    store
}

/// Waits until the node is a member with a copy of the state, and shows its progress in `slot`.
/// `is_local` says whether only this machine can reach the peer address.
pub async fn become_member(
    node: &Node<Machine>,
    config: &Config,
    is_local: bool,
    slot: &NodeSlot,
) -> anyhow::Result<()> {
    let mut status = node.status();
    if let (Some(id), Some(cluster)) = (status.number, &status.cluster) {
        tracing::info!("node {id} is already a member of cluster {cluster}");
    }

    let marker = Marker::member(&config.dir, config.backend);
    let was_member = marker.exists();
    let is_new = status.phase == Phase::Empty && !was_member;
    if is_new && is_local && !config.expects_cluster() {
        node.with_timeout(Duration::MAX).init().await?;
        status = node.status();
    }

    loop {
        let phase = status.phase;
        let progress = match phase {
            Phase::Running => break,
            Phase::Stopped => return Ok(node.stopped().await?),
            Phase::Empty if config.await_invitation => {
                "waiting for an invitation: add this node from a member"
            }
            Phase::Empty if was_member => {
                "waiting for a cluster: this node has lost its store; start the other members, or \
                 restore a backup; `raft-rocks-ctl init` would create a cluster without the data"
            }
            Phase::Empty => {
                "waiting for a cluster: start the nodes of --join, or run `raft-rocks-ctl init` once \
                 for a new cluster; the log has the details"
            }
            Phase::Moved => {
                "moved: run `raft-rocks-ctl confirm-move` for this node if its original is gone"
            }
            _ => "starting: joining the cluster or restoring the state",
        };
        tracing::info!("{progress}");
        slot.set_progress(progress);

        status = node.wait_for(|status| status.phase != phase).await?;
    }

    let created = marker.create();
    created.with_context(|| format!("cannot create {}", marker.path().display()))
}

/// Warns once when a node without seeds gains members, which it would not find after the loss of
/// its directory.
pub async fn warn_if_outgrown(node: Node<Machine>, config: Config) {
    if config.expects_cluster() {
        return;
    }

    // A watch of the status would wake this task for each command.
    while node.status().members.len() <= 1 {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    tracing::warn!(
        "the cluster has members that the settings of this node do not list, so a start with an \
         empty directory could create a second cluster; list all nodes in --join"
    );
}

#[cfg(test)]
mod tests {
    use raft_rocks::FsyncPolicy;

    use super::*;
    use crate::settings::config::Durability;

    #[test]
    fn durability_chooses_the_fsync_policy_of_the_store() {
        let each_second = FsyncPolicy::Interval(Duration::from_secs(1));
        let mut settings = Settings::load(Config::default()).unwrap();

        for (durability, policy) in [
            (Durability::Low, FsyncPolicy::Never),
            (Durability::Medium, each_second),
            (Durability::High, FsyncPolicy::Always),
        ] {
            settings.config.durability = durability;
            assert_eq!(store_options(&settings).fsync, policy);
        }
    }
}
