//! The writes of one part of a Ready, for tests, tools and migrations.

use raft::eraftpb::{Entry, HardState, Snapshot};

#[cfg(doc)]
use super::Batch;
use super::RaftMachineStorage;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;

/// # Writes of single parts
impl RaftMachineStorage {
    /// Appends `entries`, replacing the tail from their first index on. Does nothing without
    /// entries.
    ///
    /// This and the other methods that write one part are for tests, tools and migrations. A node
    /// uses [`write_ready`](Self::write_ready): a crash between two separate writes leaves half a
    /// `Ready`, such as entries of a term that the hard state lacks, and each write costs a sync.
    /// A node that uses this method all the same must store the commit index of each `Ready` and
    /// `LightReady`. If it forgets the commit of a change, outdated voters may elect it.
    ///
    /// # Errors
    /// Nothing was written after these errors:
    /// - [`ErrorKind::InvalidInput`]: the entries leave a gap, their terms decrease, they would
    ///   change a committed entry, or the log already contains them and later ones. Or
    ///   [`start_node`](Self::start_node) has started a node, which has not stored the term of its
    ///   earlier entries.
    /// - [`ErrorKind::Compacted`]: the entries start before the log.
    pub fn append(&self, entries: &[Entry]) -> Result<()> {
        self.batch().append(entries).write()
    }

    /// Stores the term, the vote and the commit index, but never lowers the commit index.
    ///
    /// A node uses [`write_ready`](Self::write_ready) instead. If you store a `Ready` in parts,
    /// store its snapshot and entries first, because the commit index may refer to them.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the term would decrease, the vote of the term would change, or
    /// the commit index is past the log. Nothing was written.
    #[doc(alias("set_hardstate", "mut_hard_state"))]
    pub fn set_hard_state(&self, hard_state: &HardState) -> Result<()> {
        self.batch().set_hard_state(hard_state).write()
    }

    /// Raises the stored commit index to `index`, and ignores a lower one. A node that uses
    /// [`write_ready`](Self::write_ready) need not call it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: `index` is past the log. Nothing was written.
    #[doc(alias = "commit_to")]
    pub fn set_commit(&self, index: u64) -> Result<()> {
        self.batch().set_commit(index).write()
    }

    /// Installs a snapshot from the leader, which replaces the whole log.
    ///
    /// The applied and commit indexes move to the index of the snapshot. Repeating the call with
    /// the stored snapshot changes nothing.
    ///
    /// A node uses [`write_ready`](Self::write_ready) instead, which stores the whole `Ready`
    /// atomically. For a snapshot of this node's own state, use
    /// [`create_snapshot`](Self::create_snapshot).
    ///
    /// # Errors
    /// Nothing was written after these errors:
    /// - [`ErrorKind::OutOfDate`]: the commit index is past the snapshot.
    /// - [`ErrorKind::InvalidInput`]: the snapshot is empty, its term contradicts the committed
    ///   entries, or the log contains its last entry and later ones.
    /// - [`ErrorKind::InvalidInput`]: the snapshot is a reference, whose file needs
    ///   [`Batch::staged_snapshot`].
    pub fn apply_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        if self.group.has_snapshot(snapshot) {
            // Nothing has to change, but an empty write still reports a poisoned store or a
            // destroyed group.
            return self.batch().must_sync().write();
        }
        self.batch().apply_snapshot(snapshot).write()
    }
}
