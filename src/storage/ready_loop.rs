//! The calls of a group that every Ready loop needs.

use raft::Ready;
use raft::eraftpb::ConfState;

use super::RaftMachineStorage;
#[cfg(doc)]
use super::{Batch, RaftStore};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::snapshots::reader::SnapshotReader;

/// # The Ready loop
impl RaftMachineStorage {
    /// Creates a group: stores a snapshot at index 1 and term 1 with the first configuration and
    /// `data`, the initial state of the state machine. The first entry of the log will have
    /// index 2.
    ///
    /// Only the initial members call it, each once and with the same arguments. A node that joins
    /// later starts on an empty group, and learns the configuration from a snapshot of the leader.
    /// That snapshot must name the new node: create one after each added node, or [register a
    /// producer](Self::set_snapshot_producer). If the initial state is in the store already, use
    /// [`Batch::bootstrap_without_snapshot`].
    ///
    /// # Errors
    /// Nothing was written after these errors:
    /// - [`ErrorKind::AlreadyExists`]: the group has a term, a configuration or a log.
    /// - [`ErrorKind::InvalidInput`]: the configuration is joint, has no voter, has the id 0, or
    ///   has an id twice.
    /// - [`ErrorKind::Io`]: the file for large `data` could not be written.
    #[doc(alias("new_with_conf_state", "initialize_with_conf_state"))]
    pub fn bootstrap(&self, conf_state: impl Into<ConfState>, data: &[u8]) -> Result<()> {
        self.batch().bootstrap(conf_state, data).write()
    }

    /// Persists the snapshot, the entries and the hard state of a `Ready` in one atomic write.
    ///
    /// Send the Ready's `persisted_messages` only after this call has returned `Ok`. The call costs
    /// one sync if Raft needs it, and at least two more if a large snapshot is written to a file.
    ///
    /// # Errors
    /// As [`Batch::write`].
    #[doc(alias("wl", "append", "apply_snapshot", "set_hardstate"))]
    pub fn write_ready(&self, ready: &Ready) -> Result<()> {
        self.batch().ready(ready).write()
    }

    /// Records that the state machine has applied all entries up to `index`, which also marks them
    /// as committed.
    ///
    /// Write data in this store in the same [`batch`](Self::batch) as the index, because a kill
    /// between two writes would repeat or lose commands. Only
    /// [external data](crate::StateIndex::External), which stores its own index, is synced before
    /// this call. A machine in memory gains nothing from the call, because it
    /// [restarts](Self::start_node) from its snapshot.
    ///
    /// # Errors
    /// Nothing was written after these errors:
    /// - [`ErrorKind::OutOfDate`]: the applied index would decrease.
    /// - [`ErrorKind::InvalidInput`]: the index is past the log, or it passes a configuration
    ///   change, which needs [`set_applied_and_conf_state`](Self::set_applied_and_conf_state).
    pub fn set_applied(&self, index: u64) -> Result<()> {
        self.batch().set_applied(index).write()
    }

    /// Records that the state machine has durably applied all entries up to `applied`, and stores
    /// the configuration at this index. After a change that raft-rs or the application has
    /// rejected, pass the unchanged configuration.
    ///
    /// Write data in this store in the same [`batch`](Self::batch) as the index. Only
    /// [external data](crate::StateIndex::External), which stores its own index, is synced before
    /// this call.
    ///
    /// A machine in memory calls [`create_snapshot`](Self::create_snapshot) instead, and applies
    /// the later configuration changes again after a [restart](Self::start_node). No method stores
    /// a configuration without its index, as `MemStorage`'s `set_conf_state` does:
    ///
    /// ```compile_fail,E0599
    /// let _ = raft_rocks::RaftMachineStorage::set_conf_state;
    /// ```
    ///
    /// To migrate a log that begins at index 1, store its initial members with `applied` 0. No
    /// entry names these members, so a new node that gets this log could take itself for the only
    /// voter. `write_ready` refuses the log on such a node. Before you add a node, create a
    /// snapshot and [`compact`](Self::compact) at least entry 1 on every member.
    ///
    /// # Errors
    /// Nothing was written after these errors:
    /// - [`ErrorKind::OutOfDate`]: the applied index would decrease.
    /// - [`ErrorKind::InvalidInput`]: the index is past the log, or the node has had other members
    ///   there, as [`start_node`](Self::start_node) and
    ///   [`apply_conf_change`](crate::apply_conf_change) have seen.
    #[doc(alias("set_conf_state", "commit_to_and_set_conf_states"))]
    pub fn set_applied_and_conf_state(&self, applied: u64, conf_state: &ConfState) -> Result<()> {
        self.batch()
            .set_applied_and_conf_state(applied, conf_state)
            .write()
    }

    /// Stores `data`, the state of the machine at `index`, as the group's snapshot.
    ///
    /// `conf_state` is the configuration at `index`. Unless the stored applied index is higher, the
    /// call also records `index` as applied and committed, together with this configuration.
    ///
    /// Pass the last result of [`apply_conf_change`](crate::apply_conf_change), because
    /// [`conf_state`](Self::conf_state) can be older. [`Batch::create_snapshot`] shares its sync
    /// with other groups.
    ///
    /// # Errors
    /// Nothing was written after these errors:
    /// - [`ErrorKind::OutOfDate`]: the stored snapshot is newer.
    /// - [`ErrorKind::Compacted`]: the stored snapshot is not newer, but `index` is compacted.
    /// - [`ErrorKind::InvalidInput`]: `index` is past the log or before the
    ///   [external data](crate::StateIndex::External), or the node has had other members there.
    ///   Or `data` is the [reference](crate::SnapshotReference) to the stored snapshot.
    /// - [`ErrorKind::Io`]: the file could not be written.
    #[doc(alias = "set_conf_state")]
    pub fn create_snapshot(&self, index: u64, conf_state: &ConfState, data: &[u8]) -> Result<()> {
        self.batch()
            .create_snapshot(index, conf_state, data)
            .write()
    }

    /// Opens the stored snapshot's data for reading; `None` when there is no snapshot.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`]: the snapshot is corrupt. [`ErrorKind::Io`]: reading failed.
    /// [`ErrorKind::Failed`]: a write of the snapshot has failed. [`ErrorKind::GroupDestroyed`]:
    /// the group was destroyed.
    pub fn open_snapshot(&self) -> Result<Option<SnapshotReader>> {
        self.group.log.open_snapshot()
    }

    /// Removes the entries before `to`, which becomes the first index.
    ///
    /// The call does nothing if they are already removed. The term at `to - 1` stays readable. The
    /// store frees the disk space in the background, even if no further write follows.
    ///
    /// Call it [on the thread of the `RawNode`](crate#obligations-of-the-caller).
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: `to` is past `applied + 1`, or `to - 1` is past the stored
    /// snapshot while no producer is registered or the state is in memory. Nothing was written.
    pub fn compact(&self, to: u64) -> Result<()> {
        self.batch().compact(to).write()
    }

    /// Closes the store, as [`RaftStore::close`] does.
    ///
    /// # Errors
    /// As [`RaftStore::close`]. A `RawNode` holds a handle too, so drop it first.
    pub fn close(self) -> Result<()> {
        let RaftMachineStorage { group, store, .. } = self;
        // Drop the group first, so that the store does not count it as an open handle.
        drop(group);
        store.close()
    }
}
