//! The directory in which a node keeps the backup that it sends.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// The name of the directory for outgoing backups, in the directory of the store.
const OUTGOING_DIR: &str = "outgoing-backup";

/// The backups of one node.
///
/// Invariants:
/// 1. At most one backup is outgoing, because each keeps the disk space of deleted files in use.
/// 2. Its directory exists only with an [`OutgoingBackup`], or from a crash to the next start.
pub(crate) struct Backups {
    outgoing_dir: PathBuf,
    turn: Arc<Mutex<()>>,
}

impl Backups {
    pub(crate) fn new(store_dir: &Path) -> Self {
        Backups {
            outgoing_dir: store_dir.join(OUTGOING_DIR),
            turn: Arc::default(),
        }
    }

    /// Deletes the remains of a crash. The caller must have locked the store.
    pub(crate) fn delete_outgoing(&self) {
        delete(&self.outgoing_dir);
    }

    /// Waits until no other backup is outgoing.
    pub(crate) async fn take_turn(&self) -> OutgoingBackup {
        OutgoingBackup {
            _turn: Arc::clone(&self.turn).lock_owned().await,
            outgoing_dir: self.outgoing_dir.clone(),
        }
    }

    /// Waits until the outgoing backup is deleted.
    pub(crate) async fn wait_until_idle(&self) {
        drop(self.turn.lock().await);
    }
}

/// The right to use the directory for outgoing backups. Its drop deletes that, and can block on the
/// disk.
pub(crate) struct OutgoingBackup {
    outgoing_dir: PathBuf,
    _turn: OwnedMutexGuard<()>,
}

impl OutgoingBackup {
    /// Returns the place for the backup. The store's temporary files are next to it.
    pub(crate) fn backup_dir(&self) -> PathBuf {
        self.outgoing_dir.join("backup")
    }
}

impl Drop for OutgoingBackup {
    fn drop(&mut self) {
        delete(&self.outgoing_dir);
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
