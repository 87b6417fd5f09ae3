//! The end of a replica, and the data that can outlive it.
//!
//! Invariants:
//! 1. Identity, membership and sessions are metadata of the group, so they end with its log and
//!    vote.
//! 2. The data of a [`DataLocation::Store`](crate::DataLocation::Store) machine is outside of the
//!    group. A marker, also outside, is written before this data and deleted after it. A marker
//!    next to an empty log therefore reveals the data of an earlier replica.

use std::io;

use crate::model::error::{Error, Result};
use crate::model::log_store::{DRIVER_FAMILY, LogStore, Writes};

/// The key of the marker. Its value has no meaning.
const MARKER_KEY: &[u8] = b"machine";

/// Destroys the replica in `store`, whose node must have stopped. The group can then hold a new
/// replica, which has another id. First let the node [`leave`](crate::Node::leave), or its cluster
/// keeps a member that never returns. To end a whole group, destroy all its replicas instead.
///
/// One atomic write deletes log, vote, snapshot, identity and sessions. Then `delete_data` must
/// durably delete the data of the state machine, if it has any; it gets the empty group to write
/// through. The call also completes a [`destroy_group`](raft_rocks::RaftStore::destroy_group).
///
/// # Errors
/// The store or `delete_data` failed. Repeat the call with a new handle. Until then, new replicas
/// do not use the remaining data.
pub fn destroy_replica<S: LogStore>(
    store: S,
    delete_data: impl FnOnce(&S) -> io::Result<()>,
) -> Result<()> {
    let empty = store.destroy()?;
    delete_data(&empty).map_err(Error::machine("delete its data"))?;

    let mut writes = Writes::default();
    if has_machine_data(&empty)? {
        writes.delete(DRIVER_FAMILY, MARKER_KEY);
    }
    Ok(empty.write(&writes)?)
}

/// Records that a machine is about to write data into the store.
pub(crate) fn mark_machine_data<S: LogStore>(store: &S) -> Result<()> {
    let mut writes = Writes::default();
    writes.put(DRIVER_FAMILY, MARKER_KEY, []);
    Ok(store.write(&writes)?)
}

/// Returns whether the machine of this or an earlier replica has data in the store.
pub(crate) fn has_machine_data<S: LogStore>(store: &S) -> Result<bool> {
    Ok(store.get(DRIVER_FAMILY, MARKER_KEY)?.is_some())
}
