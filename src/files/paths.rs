//! The names of the files and directories of a store.

use std::path::{Path, PathBuf};

/// The RocksDB database in a store directory.
pub(crate) const DATABASE_DIR: &str = "db";
/// The file that an open store keeps locked.
pub(crate) const LOCK_FILE: &str = "lock";
/// The file that exists while an SST file is known to be corrupt.
pub(crate) const CORRUPTION_FILE: &str = "corrupt";
/// The empty file that marks a backup until it is restored.
pub(crate) const BACKUP_FILE: &str = "unrestored-backup";
/// The empty file with which an operator confirms the move of a store.
pub(crate) const MOVE_FILE: &str = "move-confirmed";
/// The file that keeps space for an open on a full disk.
pub(crate) const RESERVE_FILE: &str = "reserve";
/// The only entry in the root of a new ext4 file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Returns the directory of the snapshot files for a store whose options name none.
pub(crate) fn default_snapshot_dir(dir: &Path) -> PathBuf {
    dir.join("snapshots")
}

/// Returns whether a store in `dir` has ever been opened completely, judging by its two lock files.
/// An open creates the store's lock file first, and the snapshot directory's in its last step. Only
/// the default snapshot directory is examined.
pub(crate) fn was_opened(dir: &Path) -> bool {
    let dirs = [dir.to_owned(), default_snapshot_dir(dir)];
    dirs.iter().all(|dir| dir.join(LOCK_FILE).is_file())
}

/// Returns the default snapshot directory of a column family in a borrowed database.
///
/// The directory is next to the database. The family's name is percent-encoded, because it may
/// contain characters such as `/`.
pub(crate) fn snapshot_dir_of_family(database: &Path, family: &str) -> PathBuf {
    let escaped_name: String = family
        .bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' => char::from(byte).to_string(),
            other => format!("%{other:02x}"),
        })
        .collect();
    with_suffix(database, &format!(".raft-snapshots-{escaped_name}"))
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The directory's name ends with the family's name. Dots and slashes are percent-encoded, so
    /// that a name cannot lead to another directory.
    #[test]
    fn snapshot_directories_differ_between_families() {
        let dir_of = |family| snapshot_dir_of_family(Path::new("/data/db"), family);
        assert_eq!(
            dir_of("raft_1"),
            Path::new("/data/db.raft-snapshots-raft_1")
        );
        assert_eq!(
            dir_of("../a"),
            Path::new("/data/db.raft-snapshots-%2e%2e%2fa")
        );
    }
}
