//! Backups of a node, which also cover data outside of its store.
//!
//! A start rebuilds external data from the stored snapshot and the entries after it. Such a node
//! normally has no snapshot, so a backup asks for one, and *holds* off the compactions that would
//! discard it. Only a lack of disk space ends a hold early, because the group's writes matter more.

use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use raft_rocks::RaftMachineStorage;

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};

/// A backup that a node has [begun](crate::DurableNode::begin_backup). Send it to another thread,
/// and drop it after its [`write`](Self::write). It keeps the store open.
pub struct Backup {
    storage: RaftMachineStorage,
    /// `None` if the store alone has the machine's data.
    hold: Option<Arc<Hold>>,
}

/// Invariant: the node sets `is_given_up` before it deletes an entry after the stored snapshot.
#[derive(Default)]
struct Hold {
    is_given_up: AtomicBool,
}

impl Backup {
    /// Returns whether the store has all that the backup needs. Until then, keep calling
    /// [`handle_readies`](crate::DurableNode::handle_readies), which creates the snapshot.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`]: the node has given this backup up for lack of space.
    pub fn is_ready(&self) -> Result<bool> {
        let Some(hold) = &self.hold else {
            return Ok(true);
        };
        if hold.is_given_up.load(Ordering::SeqCst) {
            return Err(Error(Reason::BackupGivenUp));
        }
        Ok(has_usable_snapshot(&self.storage))
    }

    /// Writes the backup to `dir`, which must be missing or empty. It has all entries that the node
    /// has stored before this call. The call blocks for as long as a read of the store takes.
    ///
    /// # Errors
    /// No backup was made after any error. [`ErrorKind::Busy`]: it [is not ready](Self::is_ready).
    /// Otherwise as that call, and as [`RaftStore::backup`](raft_rocks::RaftStore::backup).
    pub fn write(&self, dir: impl AsRef<Path>) -> Result<()> {
        let dir = dir.as_ref();
        self.check_ready()?;
        self.storage.store().backup(dir)?;

        // The copy is from some moment between the two checks.
        if let Err(error) = self.check_ready() {
            std::fs::remove_dir_all(dir)
                .map_err(|source| Error::io("delete the incomplete backup", source))?;
            return Err(error);
        }
        Ok(())
    }

    fn check_ready(&self) -> Result<()> {
        if !self.is_ready()? {
            return Err(Error(Reason::BackupNotReady));
        }
        Ok(())
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").finish_non_exhaustive()
    }
}

/// The node's side of the backups that still exist.
#[derive(Default)]
pub(crate) struct Holds(Vec<Weak<Hold>>);

impl Holds {
    pub(crate) fn begin(&mut self, storage: &RaftMachineStorage, is_external: bool) -> Backup {
        // Forget the backups that were dropped.
        self.0.retain(|hold| hold.strong_count() > 0);

        let hold = is_external.then(Arc::<Hold>::default);
        self.0.extend(hold.as_ref().map(Arc::downgrade));

        Backup {
            storage: storage.clone(),
            hold,
        }
    }

    /// Returns whether a backup is neither dropped nor given up.
    pub(crate) fn exist(&self) -> bool {
        self.0.iter().any(|hold| hold.strong_count() > 0)
    }

    /// Makes the present backups fail.
    pub(crate) fn give_up(&mut self) {
        for hold in self.0.drain(..).filter_map(|hold| hold.upgrade()) {
            hold.is_given_up.store(true, Ordering::SeqCst);
        }
    }
}

/// Returns whether a snapshot is stored, and the log has all entries after it.
pub(crate) fn has_usable_snapshot(storage: &RaftMachineStorage) -> bool {
    // A leader's snapshot can arrive between the two reads. It raises both indexes, so read the
    // log's first.
    let first_index = storage.log_range().start;
    let snapshot = storage.snapshot_metadata();
    snapshot.is_some_and(|snapshot| snapshot.index + 1 >= first_index)
}
