//! The starts of a node.
//!
//! Invariants:
//! 1. A store gets its identity atomically with, or after, all else that a restart needs. An
//!    interrupted first start can therefore be repeated.
//! 2. A first start refuses a store with an identity, so it cannot become part of each start.
//! 3. All arguments are checked before the first write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft::{Config, RawNode, ReadOnlyOption};

use super::DurableNode;
use super::fuse::Fuse;
use super::identity::Identity;
use super::logger::raft_logger;
use super::machine::{Applier, DataLocation, StateMachine};
use super::requests::Requests;
use crate::config::SnapshotPayload;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::rocks::format_record::random_id;
use crate::storage::{RaftMachineStorage, SnapshotRequest};

/// The configuration of a [`DurableNode`].
#[derive(Clone)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The name of the cluster, which is the same on all members and never changes. The node
    /// refuses the stores and messages of clusters with other names.
    pub cluster: String,
    /// The options of raft-rs. The node sets `applied` itself, and enables `pre_vote` and
    /// `check_quorum`, so that a removed node cannot disturb the group. It refuses `priority`,
    /// `batch_append` and lease-based reads.
    pub raft: Config,
    /// The number of applied entries that a compaction leaves for slow followers; the default is
    /// 10,000. The node compacts its log when it has more than twice as many, and keeps fewer
    /// if disk space is short.
    pub kept_entries: u64,
}

impl NodeConfig {
    /// Returns the defaults for the node `id`, which must not be 0: a heartbeat every 2 ticks, an
    /// election after 20 to 40, and up to 1 MiB of entries per message.
    pub fn new(cluster: impl Into<String>, id: u64) -> Self {
        let (cluster, mut raft) = (cluster.into(), Config::new(id));
        raft.max_size_per_msg = 1 << 20;
        NodeConfig {
            cluster,
            raft,
            kept_entries: 10_000,
        }
    }
}

impl<M: StateMachine> DurableNode<M> {
    /// Starts an initial member of a new group on an empty store. All initial members pass the same
    /// `voters`, and machines whose snapshots have the same bytes. Otherwise they refuse each
    /// other's messages.
    ///
    /// Call it once per node, on a command of the operator. A node that has lost its store has
    /// also lost its votes, so its replacement has to [`join`](Self::join) under a new id. In case
    /// the call is repeated by mistake, the node votes for no candidate with committed entries
    /// until it has received an entry itself. This cannot make the mistake safe: a majority of
    /// nodes without committed entries begins a second history, and the replicas diverge.
    ///
    /// # Errors
    /// As [`restart`](Self::restart). Nothing was written after these errors:
    /// - [`ErrorKind::AlreadyExists`]: the store has a node or a log.
    /// - [`ErrorKind::InvalidInput`]: `voters` lacks this node, has the id 0, or has an id twice.
    pub fn bootstrap(
        storage: RaftMachineStorage,
        config: NodeConfig,
        machine: M,
        voters: &[u64],
    ) -> Result<Self> {
        let mut identity = check(&storage, &config, Found::Nothing)?;
        if !voters.contains(&identity.node) {
            let reason = format!("{voters:?} lacks this node; start it with DurableNode::join");
            return Err(Error::invalid("voters", reason));
        }
        let applier = Applier::new(machine, &storage)?;
        let (mut voters, state) = (voters.to_vec(), applier.encode(&storage, 1)?);
        voters.sort_unstable();
        let add_voter = |crc, id: &u64| crc32c::crc32c_append(crc, &id.to_be_bytes());
        identity.origin = voters.iter().fold(crc32c::crc32c(&state), add_voter).max(1);
        identity
            .batch(&storage)
            .bootstrap((voters, Vec::new()), &state)
            .write()?;
        DurableNode::start(storage, config, applier.machine, identity)
    }

    /// Starts a further member on an empty store, under an id that the group has never had. It gets
    /// its state once the leader has [added it](Self::change_members), and does not vote before.
    ///
    /// # Errors
    /// As [`restart`](Self::restart). [`ErrorKind::AlreadyExists`]: the store has a node or a log;
    /// nothing was written.
    pub fn join(storage: RaftMachineStorage, config: NodeConfig, machine: M) -> Result<Self> {
        let identity = check(&storage, &config, Found::Nothing)?;
        DurableNode::start(storage, config, machine, identity)
    }

    /// Starts an existing member under its id, on a store that an import or a plain `RawNode` has
    /// written. The other members may still be plain `RawNode`s.
    ///
    /// Unless the machine has [external](DataLocation::External) data that reaches the
    /// [stored applied index](RaftMachineStorage::applied_index), it is restored from the snapshot
    /// at that index. If there is none, store the state with
    /// [`create_snapshot`](RaftMachineStorage::create_snapshot) first. If the index is 0, the
    /// machine has to be in its initial state.
    ///
    /// # Errors
    /// As [`restart`](Self::restart). Nothing was written after these errors:
    /// - [`ErrorKind::AlreadyExists`]: the store has a node. [`ErrorKind::NotFound`]: it is empty.
    /// - [`ErrorKind::InvalidInput`]: the snapshot is missing.
    /// - [`ErrorKind::Failed`]: the machine cannot restore the snapshot.
    pub fn adopt(storage: RaftMachineStorage, config: NodeConfig, machine: M) -> Result<Self> {
        let identity = check(&storage, &config, Found::Log)?;
        DurableNode::start(storage, config, machine, identity)
    }

    /// Starts a node that has run on this store before, and restores its machine if necessary. The
    /// only voter of the stored configuration campaigns at once.
    ///
    /// # Errors
    /// The errors of the store and of the machine. Nothing was written after these errors:
    /// - [`ErrorKind::NotFound`]: the store has no node. The text names the right call.
    /// - [`ErrorKind::InvalidInput`]: `config` is invalid. Or the store belongs to another node or
    ///   cluster, to the multi-group driver or to openraft, is a restored copy, does not match the
    ///   machine's data, or uses [`SnapshotPayload::Reference`].
    pub fn restart(storage: RaftMachineStorage, config: NodeConfig, machine: M) -> Result<Self> {
        let identity = check(&storage, &config, Found::Node)?;
        DurableNode::start(storage, config, machine, identity)
    }

    fn start(
        storage: RaftMachineStorage,
        config: NodeConfig,
        machine: M,
        mut identity: Identity,
    ) -> Result<Self> {
        let mut applier = Applier::new(machine, &storage)?;
        let is_in_store = applier.location == DataLocation::Store;
        applier.restore(&storage, is_in_store && identity.has_data)?;
        identity.has_data = is_in_store;
        identity.batch(&storage).write()?;

        let (kept_entries, mut config) = (config.kept_entries, config.raft);
        (config.pre_vote, config.check_quorum) = (true, true);
        config.applied = storage.applied_index();
        let needs_snapshot = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&needs_snapshot);
        let producer = move |_: SnapshotRequest| flag.store(true, Ordering::Relaxed);
        storage.set_snapshot_producer(Some(Arc::new(producer)));
        storage.trust_conf_states();
        let (members, logger) = (storage.conf_state(), raft_logger(storage.group_id()));
        let mut raw = RawNode::new(&config, storage, &logger).map_err(invalid_config)?;
        if raw.raft.promotable() && raw.raft.prs().is_singleton() {
            raw.campaign().map_err(invalid_config)?;
        }
        Ok(DurableNode {
            raw,
            applier,
            requests: Requests::new(random_id()?, config.election_tick),
            members,
            identity,
            kept_entries,
            ticks: 0,
            heard: BTreeMap::new(),
            needs_snapshot,
            next_snapshot_tick: 0,
            applied_bytes: 0,
            next_space_check: 0,
            refused_ready: None,
            fuse: Fuse::default(),
        })
    }
}

/// The contents of a store, which decide how its node starts.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Found {
    Nothing,
    Log,
    Node,
}

/// Returns the stored identity, or a new one.
fn check(storage: &RaftMachineStorage, config: &NodeConfig, expected: Found) -> Result<Identity> {
    check_options(storage, &config.raft)?;
    storage.wait_until_durable()?;
    let new = Identity {
        node: config.raft.id,
        cluster: config.cluster.clone(),
        store_id: storage.store().store_id()?.into(),
        ..Identity::default()
    };
    let stored = new.load(storage)?;
    if stored.is_none() {
        refuse_other_drivers(storage)?;
    }

    let has_raft_state = storage.hard_state().term > 0
        || storage.log_range().end > 1
        || !storage.conf_state().voters.is_empty();
    let (found, advice) = match stored {
        Some(_) => (
            Found::Node,
            "has this node already; use DurableNode::restart",
        ),
        None if has_raft_state => (
            Found::Log,
            "has a log but no node id; use DurableNode::adopt if this node has written the log",
        ),
        None => (
            Found::Nothing,
            "is empty; use DurableNode::bootstrap for a new group, or DurableNode::join with a new \
             id for an existing one",
        ),
    };
    if found != expected {
        let exists = found > expected;
        return Err(Error(Reason::WrongStart { advice, exists }));
    }
    Ok(stored.unwrap_or(new))
}

/// Refuses the group of another crate of this project. Its entries and snapshots have an encoding
/// of their own, which the machine would take for commands and state.
fn refuse_other_drivers(storage: &RaftMachineStorage) -> Result<()> {
    // The tests of these crates check that their metadata records have these prefixes.
    let owners = [
        ("driver/", "raft-rocks-driver"),
        ("openraft/", "raft-rocks-openraft"),
    ];
    for (prefix, owner) in owners {
        if !storage.metadata_with_prefix(prefix)?.is_empty() {
            let reason = format!(
                "it belongs to {owner}; start it with that crate, or pass a machine with its state \
                 to DurableNode::bootstrap on a new store"
            );
            return Err(Error::invalid("store", reason));
        }
    }
    Ok(())
}

fn check_options(storage: &RaftMachineStorage, config: &Config) -> Result<()> {
    config.validate().map_err(invalid_config)?;
    let (field, fault) = if config.read_only_option != ReadOnlyOption::Safe {
        ("read_only_option", "a paused leader would serve old data")
    } else if config.priority != 0 {
        ("priority", "it can prevent all elections")
    } else if config.batch_append {
        ("batch_append", "DurableNode is not tested with it")
    } else if storage.store().options().snapshot_payload != SnapshotPayload::Inline {
        ("snapshot_payload", "DurableNode transfers no files")
    } else {
        return Ok(());
    };
    Err(Error::invalid(field, format!("{fault}; keep the default")))
}

fn invalid_config(error: raft::Error) -> Error {
    Error::invalid("config", format!("{error}; correct NodeConfig::raft"))
}
