//! The checks that a store suits the start which the application has chosen. They write nothing.

use raft_rocks::{Admission, RaftMachineStorage, StartingNode};

use crate::error::{Error, Reason, Result};
use crate::machine::context::{Context, WriteMode};
use crate::machine::{self, DataLocation, StateMachine, answers, ownership};
use crate::membership::destroyed::Replica;
use crate::membership::identity::Identity;
use crate::options::NodeConfig;

/// Checks that the store can form the new cluster of `config`, and returns its former identity.
///
/// The store of a plain `RawNode` has no identity. It gets one that allows no other start.
pub(super) fn check_forced_start(
    storage: &RaftMachineStorage,
    config: &NodeConfig,
) -> Result<Identity> {
    let stored = stored_identity(storage)?;
    if storage.conf_state().voters.is_empty() {
        let advice = "has no state for a new cluster; use that of another member, or a backup";
        return Err(Error(Reason::WrongStart {
            advice,
            exists: false,
        }));
    }

    if let Some(identity) = &stored
        && identity.cluster == config.cluster
    {
        let reason = "the store has this name already; choose a new one, or use \
                      DurableNode::restart if the new cluster has been forced";
        return Err(Error::invalid("cluster", reason));
    }

    // This store becomes the only copy of the state. With a corrupt row, the new leader would stop
    // as soon as a joining node needs a snapshot.
    let store = storage.store();
    let families = &store.options().column_families;
    store.pinned_reader().export(families, std::io::sink())?;

    Ok(stored.unwrap_or(Identity {
        first_uncommitted_index: Some(0),
        ..Identity::default()
    }))
}

/// The contents of a store, which decide how its node has to start. The variants are ordered from
/// an empty store to a fully initialized one.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum StoreContents {
    /// The store is empty, as `bootstrap` and `join` expect.
    Nothing,
    /// The store has Raft state but no identity, as `adopt` expects.
    Log,
    /// The store has an identity, as `restart` expects.
    Node,
}

/// Checks the arguments of any start, and returns the identity that they describe. Also waits for
/// the store's pending writes, so that the start sees only durable state.
pub(super) fn new_identity(storage: &RaftMachineStorage, config: &NodeConfig) -> Result<Identity> {
    config.check()?;
    storage.wait_until_durable()?;

    Ok(Identity {
        node: config.raft.id,
        cluster: config.cluster.clone(),
        store_id: storage.store().store_id()?.into(),
        ..Identity::default()
    })
}

/// Returns the identity in the store, if any. Refuses a store that belongs to another driver.
fn stored_identity(storage: &RaftMachineStorage) -> Result<Option<Identity>> {
    let stored = Identity::load(storage)?;
    if stored.is_none() {
        refuse_other_drivers(storage)?;
    }
    Ok(stored)
}

/// Asks the store to admit `node`. The admission then starts its `RawNode`.
pub(super) fn admit(storage: &RaftMachineStorage, node: StartingNode) -> Result<Admission> {
    // raft-rs must not load a whole snapshot to send it. The node sends its data in chunks.
    Ok(storage.clone().with_snapshot_references().admit(node)?)
}

/// Checks that `config` is valid, and that the store has the `expected` contents, admits the node,
/// and is not known to contradict its cluster.
///
/// Returns the stored identity, or at a first start the identity that `config` describes.
pub(super) fn check_start(
    storage: &RaftMachineStorage,
    config: &NodeConfig,
    expected: StoreContents,
) -> Result<(Identity, Admission)> {
    let requested = new_identity(storage, config)?;
    let Some(stored) = stored_identity(storage)? else {
        check_contents(storage, None, expected)?;
        let replica = Replica {
            group: storage.group_id(),
            id: requested.node,
        };
        replica.check_is_new(storage.store())?;

        let admission = admit(storage, StartingNode::Id(requested.node))?;
        return Ok((requested, admission));
    };

    stored.check_not_forced(storage.hard_state().commit)?;
    let admission = admit(storage, stored.restart_as(requested.node))?;
    stored.check_cluster(&requested.cluster)?;
    stored.check_history(storage.log_range().end - 1)?;
    check_contents(storage, Some(&stored), expected)?;
    Ok((stored, admission))
}

/// Refuses a store with this `stored` identity unless it has the `expected` contents.
fn check_contents(
    storage: &RaftMachineStorage,
    stored: Option<&Identity>,
    expected: StoreContents,
) -> Result<()> {
    let has_raft_state = storage.hard_state().term > 0
        || storage.log_range().end > 1
        || !storage.conf_state().voters.is_empty();
    let (contents, advice) = match stored {
        Some(_) => (
            StoreContents::Node,
            "has this node already; use DurableNode::restart",
        ),
        None if has_raft_state => (
            StoreContents::Log,
            "has a log but no node id; use DurableNode::adopt if this node has written the log",
        ),
        None => (
            StoreContents::Nothing,
            "is empty; use DurableNode::bootstrap for a new group, or DurableNode::join with a new \
             id for an existing one",
        ),
    };

    if contents != expected {
        // The error is `AlreadyExists` if the store has more than expected, and else `NotFound`.
        let exists = contents > expected;
        return Err(Error(Reason::WrongStart { advice, exists }));
    }
    Ok(())
}

/// Refuses a machine with durable data that a join would replace.
pub(super) fn check_join(storage: &RaftMachineStorage, machine: &impl StateMachine) -> Result<()> {
    answers::check_start(storage, machine)?;
    let Some(evidence) = describe_data(storage, machine)? else {
        return Ok(());
    };

    let reason = format!(
        "{evidence}, which a join would replace; to keep this data, create the cluster on this \
         node; otherwise move the data aside, and start again"
    );
    Err(Error::invalid("machine", reason))
}

/// Describes the durable data of a machine, or returns `None` if it has none.
fn describe_data(
    storage: &RaftMachineStorage,
    machine: &impl StateMachine,
) -> Result<Option<String>> {
    match machine.location() {
        DataLocation::Memory => return Ok(None),
        DataLocation::External { applied_index } if applied_index > 0 => {
            return Ok(Some(format!(
                "it has data with the applied index {applied_index}"
            )));
        }
        DataLocation::External { .. } | DataLocation::Store => {}
    }

    for family in machine.row_families().unwrap_or_default() {
        if ownership::has_rows(storage, family)? {
            return Ok(Some(format!("its column family {family:?} has rows")));
        }
    }

    let reader = storage.reader();
    let context = Context::new(storage, &reader, WriteMode::Refused, 0);
    let has_data = machine::has_data(machine, &context)?;
    Ok(has_data.then(|| "it has data".to_owned()))
}

/// Refuses the group of another crate of this project. Its entries and snapshots have an encoding
/// of their own, which the machine would take for commands and state.
fn refuse_other_drivers(storage: &RaftMachineStorage) -> Result<()> {
    // Each crate is recognised by the prefix of its metadata records. The tests of
    // raft-rocks-openraft check that it keeps its prefix.
    let owners = [
        ("driver/", "the former raft-rocks-driver"),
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
