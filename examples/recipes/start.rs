use std::path::Path;

use raft_rocks::StoreOptions;

use super::support::{RaftMachineStorage, Result};

/// The metadata record that binds the store to one node.
const NODE_ID: &str = "node-id";

/// Creates the store of a new node, under an id that the group has never had.
///
/// Every founder of a group passes the same `founders`. A node that joins later passes `None`, and
/// gets its first state from the leader once a configuration change has added it.
///
/// Run this on a command of the operator, never because the store is missing: a node that has lost
/// its directory would vote a second time. An interrupted call can be repeated.
pub fn create(dir: &Path, options: StoreOptions, id: u64, founders: Option<&[u64]>) -> Result<()> {
    let storage = RaftMachineStorage::open(dir, options)?;
    if storage.metadata(NODE_ID)?.is_some() {
        return check_id(&storage, id);
    }
    let mut batch = storage.batch().put_metadata(NODE_ID, id.to_be_bytes());
    if let Some(voters) = founders {
        // The bytes are a snapshot of the initial state, which has no counters here.
        batch = batch.bootstrap((voters.to_vec(), vec![]), b"");
    }
    Ok(batch.must_sync(true).write()?)
}

/// Opens the store for each start of the node, including the first one.
pub fn open(dir: &Path, options: StoreOptions, id: u64) -> Result<RaftMachineStorage> {
    let storage = RaftMachineStorage::open_existing(dir, options)?;
    check_id(&storage, id)?;
    Ok(storage)
}

fn check_id(storage: &RaftMachineStorage, id: u64) -> Result<()> {
    match storage.metadata(NODE_ID)? {
        Some(stored) if stored == id.to_be_bytes() => Ok(()),
        Some(_) => Err(format!("the store is not that of node {id}; correct the path").into()),
        None => Err("the creation of the store was interrupted; repeat it".into()),
    }
}
