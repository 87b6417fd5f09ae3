use std::path::Path;

use raft_rocks::StoreOptions;

use super::support::{RaftMachineStorage, Result};

/// The metadata record that binds the store to one node.
const NODE_ID: &str = "node-id";

/// Creates the store of a new node, under an id that the group has never had.
///
/// Every initial member of a group passes the same `initial_members`. A node that joins later passes `None`, and
/// gets its first state from the leader once a configuration change has added it.
///
/// Run this on a command of the operator, never because the store is missing: a node that has lost
/// its directory would vote a second time. An interrupted call can be repeated.
pub fn create(
    dir: &Path,
    options: StoreOptions,
    id: u64,
    initial_members: Option<&[u64]>,
) -> Result<()> {
    if id == 0 || initial_members.is_some_and(|initial_members| !initial_members.contains(&id)) {
        return Err(
            "invalid id; ids start at 1, and the initial members must include this node".into(),
        );
    }
    let storage = RaftMachineStorage::open_or_create(dir, options)?;
    if storage.creation_id().is_some() {
        return check_id(&storage, id);
    }
    let mut batch = storage
        .batch()
        .put_metadata(NODE_ID, identity(&storage, id)?);
    if let Some(voters) = initial_members {
        // The bytes are a snapshot of the initial state, which has no counters here.
        batch = batch.bootstrap((voters.to_vec(), vec![]), b"");
    }
    Ok(batch.must_sync().write()?)
}

/// Replaces [`create`] for a store that was imported from the former storage of node `id`. `data` is
/// a snapshot of the state machine at the imported applied index.
pub fn adopt(dir: &Path, options: StoreOptions, id: u64, data: &[u8]) -> Result<()> {
    let storage = RaftMachineStorage::open(dir, options)?;
    if storage.metadata(NODE_ID)?.is_some() {
        return check_id(&storage, id);
    }
    let applied = storage.applied_index();
    if applied > 0 {
        storage.create_snapshot(applied, &storage.conf_state(), data)?;
    }
    // Without entry 1, a node that joins gets a snapshot, and with it the configuration.
    let batch = storage.batch().compact(applied.min(1) + 1).must_sync();
    Ok(batch
        .put_metadata(NODE_ID, identity(&storage, id)?)
        .write()?)
}

/// Opens the store for each start of the node, including the first one.
pub fn open(dir: &Path, options: StoreOptions, id: u64) -> Result<RaftMachineStorage> {
    let storage = RaftMachineStorage::open(dir, options)?;
    check_id(&storage, id)?;
    Ok(storage)
}

/// Includes the id of the store, which changes with a restore from a backup.
fn identity(storage: &RaftMachineStorage, id: u64) -> Result<Vec<u8>> {
    Ok([&id.to_be_bytes()[..], &storage.store().store_id()?].concat())
}

fn check_id(storage: &RaftMachineStorage, id: u64) -> Result<()> {
    let expected = identity(storage, id)?;
    let refusal = match storage.metadata(NODE_ID)? {
        Some(stored) if stored == expected => return Ok(()),
        Some(stored) if stored.get(8..) == expected.get(8..) => {
            "belongs to another node; correct the path or the id"
        }
        Some(_) => "is a restored copy; create a node with a new id in an empty directory",
        None if storage.creation_id().is_some() => {
            "has a log but no node id; adopt it if it was imported for this node"
        }
        None => "was not created completely; repeat its creation",
    };
    Err(format!("the store {refusal}").into())
}
