//! The record of corrupt column families, in memory and for the next open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::RwLock;

use crate::files::fs::{CORRUPTION_FILE, create_empty, remove_file};

/// The column families whose compactions are suspended.
///
/// Invariants, which hold for a new family once the read that found its corruption has returned:
/// 1. RocksDB starts no compaction in a listed family. It then also ignores the number of the
///    family's SST files when it decides to delay writes (`GetWriteStallConditionAndCause`).
/// 2. The corruption file exists while a family is listed, unless the disk refused it. An open that
///    finds it reads each family before compacting it. The file is empty, so it needs no free
///    block.
/// 3. A family leaves the list only after it was read from start to end without corruption.
pub(in crate::rocks) struct Suspensions {
    /// `None` for a caller's database.
    file: Option<PathBuf>,
    /// A change holds the upgradable lock during its I/O, so that readers do not wait for the disk.
    pub(in crate::rocks) families: RwLock<BTreeMap<String, Suspension>>,
}

pub(in crate::rocks) struct Suspension {
    pub(in crate::rocks) cause: String,
    /// The scrub has read all keys below this one since corruption was last found.
    pub(in crate::rocks) intact_below: Vec<u8>,
}

impl Suspensions {
    /// `dir` is the directory of a store that owns its database.
    pub(in crate::rocks) fn new(dir: Option<&Path>) -> Self {
        Suspensions {
            file: dir.map(|dir| dir.join(CORRUPTION_FILE)),
            families: RwLock::default(),
        }
    }

    /// Makes the next open look for corruption.
    pub(in crate::rocks) fn create_file(&self) {
        let Some(path) = &self.file else { return };
        if let Err(e) = create_empty(path) {
            log::warn!("the next open will not know of the corrupt SST file: {e}");
        }
    }

    pub(in crate::rocks) fn remove_file(&self) {
        if let Some(Err(e)) = self.file.as_deref().map(remove_file) {
            log::warn!("the next open will read all SST files: {e}");
        }
    }
}
