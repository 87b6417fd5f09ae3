//! The check of a supervised directory before anything is written to it.

use std::path::Path;

use raft_rocks::internal::ForeignKind;
use raft_rocks::tools::{Contents, classify};

use super::error::{RecoveryError, Result};

/// The subdirectory of the store.
pub(super) const STORE_DIR: &str = "store";

/// Checks that [`supervise`](super::supervise) can use `dir`, and returns whether `dir` already
/// contains a supervised store. The call blocks, and changes nothing.
///
/// # Errors
/// The directory is itself a store, holds other data, or cannot be read.
pub fn check_directory(dir: &Path) -> Result<bool> {
    let store = dir.join(STORE_DIR);
    if classify(&store)?.has_store(&store)? {
        return Ok(true);
    }

    // Refuse a directory with other data. A new store next to that data would start empty groups,
    // and an initial member would create its clusters again.
    match classify(dir)? {
        Contents::Store => Err(RecoveryError::UnsupervisedStore(dir.to_owned())),
        // An inner store is a copy or was set aside. A taken name matters only in the store's own
        // directory.
        Contents::Foreign {
            kind: ForeignKind::InnerStore | ForeignKind::TakenName,
            ..
        } => Ok(false),
        other => Ok(other.has_store(dir)?),
    }
}
