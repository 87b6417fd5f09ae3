//! The record of corrupt column families, in memory and for the next open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::RwLock;

use crate::files::changes::{create_empty, remove_file};
use crate::files::paths::CORRUPTION_FILE;

/// The column families whose compactions are suspended.
///
/// Invariants, which hold from the return of the read that first found corruption in a family:
/// 1. RocksDB starts no compaction that reads the SST files of a listed family. The files that pile
///    up there do not delay writes, because RocksDB ignores their number while compactions are off
///    (`GetWriteStallConditionAndCause`).
/// 2. The corruption file exists while a family is listed, unless the disk refused it. An open that
///    finds it reads each family before compacting it. The file is empty, so it needs no free
///    block.
/// 3. A family leaves the list only after it was read from start to end without corruption.
pub(crate) struct Suspensions {
    /// The path of the corruption file; `None` if the suspensions last until the close.
    file: Option<PathBuf>,
    /// The suspensions by family. A thread that changes them holds only the upgradable lock during
    /// its I/O, which excludes other changes but does not make readers wait for the disk.
    pub(crate) families: RwLock<BTreeMap<String, Suspension>>,
}

/// The state of one corrupt family.
pub(crate) struct Suspension {
    /// RocksDB's description of the first corruption that was found.
    pub(crate) cause: String,
    /// The scrub has read all keys below this one since corruption was last found.
    pub(crate) intact_below: Vec<u8>,
}

impl Suspensions {
    /// Creates an empty list for the store in `dir`.
    pub(crate) fn new(dir: &Path) -> Self {
        Suspensions {
            file: Some(dir.join(CORRUPTION_FILE)),
            families: RwLock::default(),
        }
    }

    /// Creates an empty list whose suspensions last until the close, and are not recorded. The
    /// store must not switch on compactions that the owner of its database may want off.
    pub(crate) fn until_close() -> Self {
        Suspensions {
            file: None,
            families: RwLock::default(),
        }
    }

    /// Returns whether the compactions of a family resume once it has proved intact.
    pub(crate) fn can_end(&self) -> bool {
        self.file.is_some()
    }

    /// Makes the next open look for corruption.
    pub(crate) fn create_file(&self) {
        let Some(path) = &self.file else { return };
        if let Err(e) = create_empty(path) {
            log::warn!("the next open will not know of the corrupt SST file: {e}");
        }
    }

    /// Lets the next open skip the search for corruption.
    pub(crate) fn remove_file(&self) {
        let Some(path) = &self.file else { return };
        if let Err(e) = remove_file(path) {
            log::warn!("the next open will read all SST files: {e}");
        }
    }
}
