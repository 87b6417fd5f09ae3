//! The directory in which a node keeps the backup that it sends.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_rocks::node::DataLocation;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::error::{Error, Result};

/// The name of the staging directory, in the directory of the store.
const STAGING_DIR: &str = "outgoing-backup";

/// The backups of one node.
///
/// Invariants:
/// 1. At most one backup is staged, because each keeps the disk space of deleted files in use.
/// 2. The staging directory exists only with a [`Staged`], or from a crash to the next start.
pub(crate) struct Backups {
    staging_dir: PathBuf,
    turn: Arc<Mutex<()>>,
    has_external_data: bool,
}

impl Backups {
    pub(crate) fn new(store_dir: &Path, location: DataLocation) -> Self {
        Backups {
            staging_dir: store_dir.join(STAGING_DIR),
            turn: Arc::default(),
            has_external_data: matches!(location, DataLocation::External { .. }),
        }
    }

    pub(crate) fn check_is_possible(&self) -> Result<()> {
        if self.has_external_data {
            return Err(Error::invalid(
                "the machine has its data outside of the store, so the backup would lack it; copy \
                 that data, and then call RaftStore::backup",
            ));
        }
        Ok(())
    }

    /// Deletes the remains of a crash. The caller must have locked the store.
    pub(crate) fn delete_staged(&self) {
        delete(&self.staging_dir);
    }

    /// Waits until no other backup is staged.
    pub(crate) async fn stage(&self) -> Staged {
        Staged {
            _turn: Arc::clone(&self.turn).lock_owned().await,
            staging_dir: self.staging_dir.clone(),
        }
    }

    /// Waits until the staged backup is deleted.
    pub(crate) async fn wait_until_idle(&self) {
        drop(self.turn.lock().await);
    }
}

/// The right to use the staging directory. Its drop deletes that, and can block on the disk.
pub(crate) struct Staged {
    staging_dir: PathBuf,
    _turn: OwnedMutexGuard<()>,
}

impl Staged {
    /// Returns the place for the backup. The store's temporary files are next to it.
    pub(crate) fn backup_dir(&self) -> PathBuf {
        self.staging_dir.join("backup")
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        delete(&self.staging_dir);
    }
}

fn delete(dir: &Path) {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != NotFound => {
            log::warn!("cannot delete {}: {error}", dir.display());
        }
        _ => {}
    }
}
