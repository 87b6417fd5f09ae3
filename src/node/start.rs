//! The starts of a node, and the record that binds its id to one store.
//!
//! Invariants:
//! 1. A store gets the record once, in the last write of a first start. An interrupted first start
//!    can therefore be repeated, and a complete one cannot become part of each start.
//! 2. The record contains the id of the store, which changes with a restore from a backup.
//! 3. All arguments are checked before the first write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft::{Config, RawNode, ReadOnlyOption};

use super::DurableNode;
use super::logger::raft_logger;
use super::machine::{Applier, StateMachine};
use super::requests::Requests;
use crate::config::SnapshotPayload;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::rocks::format_record::random_id;
use crate::storage::{Batch, RaftMachineStorage, SnapshotRequest};

/// The metadata record with the node id in 8 big-endian bytes, and then the store id.
const IDENTITY: &str = "node-id";
const KEPT_ENTRIES: u64 = 10_000;

impl<M: StateMachine> DurableNode<M> {
    /// Starts an initial member of a new group on an empty store. All initial members pass the same
    /// `voters`, and machines with the same state.
    ///
    /// Call it once per node, on a command of the operator. A node that has lost its store has
    /// also lost its votes, so its replacement has to [`join`](Self::join) under a new id.
    ///
    /// # Errors
    /// As [`restart`](Self::restart). Nothing was written after these errors:
    /// - [`ErrorKind::AlreadyExists`]: the store has a node or a log.
    /// - [`ErrorKind::InvalidInput`]: `voters` lacks this node, has the id 0, or has an id twice.
    pub fn bootstrap(
        storage: RaftMachineStorage,
        config: Config,
        machine: M,
        voters: &[u64],
    ) -> Result<Self> {
        check(&storage, &config, Found::Nothing)?;
        if !voters.contains(&config.id) {
            let reason = format!("{voters:?} lacks this node; start it with DurableNode::join");
            return Err(Error::invalid("voters", reason));
        }
        let applier = Applier::new(machine, &storage)?;
        let (members, state) = ((voters.to_vec(), Vec::new()), applier.encode(&storage, 1)?);
        let batch = identity(&storage, config.id)?;
        batch.bootstrap(members, &state).write()?;
        DurableNode::start(storage, config, applier)
    }

    /// Starts a further member on an empty store, under an id that the group has never had. It gets
    /// its state once the leader has [added it](Self::change_members), and does not vote before.
    ///
    /// # Errors
    /// As [`restart`](Self::restart). [`ErrorKind::AlreadyExists`]: the store has a node or a log;
    /// nothing was written.
    pub fn join(storage: RaftMachineStorage, config: Config, machine: M) -> Result<Self> {
        check(&storage, &config, Found::Nothing)?;
        let applier = Applier::new(machine, &storage)?;
        identity(&storage, config.id)?.write()?;
        DurableNode::start(storage, config, applier)
    }

    /// Starts an existing member under its id, on a store that an import or a plain `RawNode` has
    /// written. `state` is the machine's [snapshot](StateMachine::snapshot) at the
    /// [stored applied index](RaftMachineStorage::applied_index). It is unused if that index is 0.
    ///
    /// # Errors
    /// As [`restart`](Self::restart). Nothing was written after these errors:
    /// - [`ErrorKind::AlreadyExists`]: the store has a node. [`ErrorKind::NotFound`]: it is empty.
    /// - [`ErrorKind::Failed`]: the machine cannot restore `state`.
    pub fn adopt(
        storage: RaftMachineStorage,
        config: Config,
        machine: M,
        state: &[u8],
    ) -> Result<Self> {
        check(&storage, &config, Found::Log)?;
        let (mut applier, applied) = (Applier::new(machine, &storage)?, storage.applied_index());
        if applied > 0 {
            // This trial also takes external data that is ahead back to the applied index.
            applier.load(&storage, state)?;
            applier.index = 0;
            storage.create_snapshot(applied, &storage.conf_state(), state)?;
        }
        identity(&storage, config.id)?.write()?;
        DurableNode::start(storage, config, applier)
    }

    /// Starts a node that has run on this store before, and restores its machine if necessary.
    ///
    /// `Config::new(id)` is a safe configuration. The node sets `applied` itself. It also enables
    /// `pre_vote` and `check_quorum`, so that a removed node cannot disturb the group. A sole voter
    /// campaigns at once.
    ///
    /// # Errors
    /// The errors of the store and of the machine. Nothing was written after these errors:
    /// - [`ErrorKind::NotFound`]: the store has no node. The text names the right call.
    /// - [`ErrorKind::InvalidInput`]: the store belongs to another node, is a restored copy, does
    ///   not match the machine's data, or uses [`SnapshotPayload::Reference`]. Or `config` is
    ///   invalid, or sets `priority`, `batch_append` or lease-based reads.
    pub fn restart(storage: RaftMachineStorage, config: Config, machine: M) -> Result<Self> {
        check(&storage, &config, Found::Node)?;
        let applier = Applier::new(machine, &storage)?;
        DurableNode::start(storage, config, applier)
    }

    fn start(
        storage: RaftMachineStorage,
        mut config: Config,
        mut applier: Applier<M>,
    ) -> Result<Self> {
        applier.restore(&storage)?;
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
            kept_entries: KEPT_ENTRIES,
            needs_snapshot,
            failure: None,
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

fn check(storage: &RaftMachineStorage, config: &Config, expected: Found) -> Result<()> {
    check_options(storage, config)?;
    storage.wait_until_durable()?;
    let has_raft_state = storage.hard_state().term > 0
        || storage.log_range().end > 1
        || !storage.conf_state().voters.is_empty();
    let (found, advice) = match storage.metadata(IDENTITY)? {
        Some(record) => {
            check_identity(storage, config.id, &record)?;
            (
                Found::Node,
                "has this node already; use DurableNode::restart",
            )
        }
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

fn check_identity(storage: &RaftMachineStorage, id: u64, record: &[u8]) -> Result<()> {
    let store_id = storage.store().store_id()?;
    let owner = record.strip_suffix(&store_id);
    let reason = match owner.and_then(|id| id.try_into().ok().map(u64::from_be_bytes)) {
        Some(owner) if owner == id => return Ok(()),
        Some(owner) => format!("it belongs to node {owner}, not {id}; correct the path or the id"),
        None => "it is a restored copy, which can lack votes; use DurableNode::join with a new id \
                 and an empty directory"
            .to_owned(),
    };
    Err(Error::invalid("store", reason))
}

fn identity(storage: &RaftMachineStorage, id: u64) -> Result<Batch<'_>> {
    let record = [&id.to_be_bytes()[..], &storage.store().store_id()?].concat();
    Ok(storage.batch().put_metadata(IDENTITY, record).must_sync())
}

fn invalid_config(error: raft::Error) -> Error {
    Error::invalid("config", format!("{error}; correct the raft::Config"))
}
