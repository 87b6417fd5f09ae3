//! The store directory: its paths, its lock, and durable changes to directories.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::error::{Error, Reason, Result};

/// The RocksDB database in a store directory.
pub(crate) const DATABASE_DIR: &str = "db";
/// The file that an open store keeps locked.
pub(crate) const LOCK_FILE: &str = "lock";
/// The file that exists while an SST file is known to be corrupt.
pub(crate) const CORRUPTION_FILE: &str = "corrupt";
/// The empty file that marks a backup until it is restored.
pub(crate) const BACKUP_FILE: &str = "unrestored-backup";
/// The file that keeps space for an open on a full disk.
pub(crate) const RESERVE_FILE: &str = "reserve";
/// The only entry in the root of a new ext4 file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";
/// Marks the temporary directory of [`create_whole`]. It is the name of a subdirectory if the
/// destination exists, and otherwise a suffix of the destination's name.
const PARTIAL: &str = ".raft-rocks-partial";
/// The suffix of the file that locks a missing directory during its creation.
const COPY_LOCK_SUFFIX: &str = ".raft-rocks-lock";

/// The mode of a directory to which only its owner has access.
const PRIVATE_MODE: u32 = 0o700;
/// The mode of a directory whose permissions are left to the umask.
const UMASK_MODE: u32 = 0o777;

/// The highest result of [`free_bytes`]. It is far below `u64::MAX`, so that sums of the disk space
/// that the store reserves for its writes cannot overflow.
const FREE_BYTES_MAX: u64 = 1 << 56;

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

/// Returns the absolute path of an existing file, with all symbolic links resolved.
pub(crate) fn canonical(path: &Path) -> Result<PathBuf> {
    fs::canonicalize(path).map_err(|e| Error::io("find", path, e))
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

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// A lock on a file or directory, which excludes other users in this process and in others.
///
/// Dropping the lock unlocks the file explicitly. Closing the file would not be enough: a child
/// process has a copy of the descriptor from its fork until its exec, which would keep the lock.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Locks a file, and creates it if necessary. Fails with `Reason::Locked` instead of waiting.
    pub(crate) fn exclusive(path: &Path) -> Result<Lock> {
        let mut options = OpenOptions::new();
        let options = options.create(true).truncate(false).write(true);
        let file = options.open(path).map_err(|e| Error::io("open", path, e))?;

        Lock::check(path, file.try_lock())?;
        Ok(Lock(file))
    }

    /// Locks an existing directory exclusively. Fails with `Reason::Locked` instead of waiting.
    pub(crate) fn directory(path: &Path) -> Result<Lock> {
        let file = File::open(path).map_err(|e| Error::io("open", path, e))?;
        Lock::check(path, file.try_lock())?;
        Ok(Lock(file))
    }

    /// Takes a lock that other readers can share. Returns `None` if the file does not exist.
    pub(crate) fn shared(path: &Path) -> Result<Option<Lock>> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("open", path, e)),
        };

        Lock::check(path, file.try_lock_shared())?;
        Ok(Some(Lock(file)))
    }

    /// Converts the result of an attempt to lock `path` to the error type of this crate.
    fn check(path: &Path, attempt: std::result::Result<(), TryLockError>) -> Result<()> {
        attempt.map_err(|e| match e {
            TryLockError::WouldBlock => Error(Reason::Locked {
                path: path.to_path_buf(),
            }),
            TryLockError::Error(e) => Error::io("lock", path, e),
        })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Err(e) = self.0.unlock() {
            log::warn!("cannot unlock a directory: {e}");
        }
    }
}

/// Returns the paths in a directory. They are sorted, so that the order does not depend on the file
/// system.
pub(crate) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .and_then(|files| files.map(|file| Ok(file?.path())).collect())
        .map_err(|e| Error::io("list", dir, e))?;
    paths.sort_unstable();
    Ok(paths)
}

/// Returns the paths in a directory like [`list`], or an empty list if it does not exist.
pub(crate) fn list_if_present(dir: &Path) -> Result<Vec<PathBuf>> {
    match list(dir) {
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotFound => {
            Ok(Vec::new())
        }
        result => result,
    }
}

/// Durably creates a directory that only this user can read. An existing one keeps its mode, and
/// new parents follow the umask.
pub(crate) fn make_dir(path: &Path) -> Result<()> {
    make_dir_with_mode(path, PRIVATE_MODE)
}

/// Gives an existing directory the mode of [`make_dir`], unless its file system refuses changes of
/// modes. There, the options of the mount decide who has access.
pub(crate) fn make_private(path: &Path) -> Result<()> {
    let is_refusal = |kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::Unsupported);
    match fs::set_permissions(path, fs::Permissions::from_mode(PRIVATE_MODE)) {
        Err(e) if !is_refusal(e.kind()) => Err(Error::io("set the mode of", path, e)),
        _ => Ok(()),
    }
}

/// Durably creates the missing directories above `path`.
fn make_parents(path: &Path) -> Result<()> {
    // The parent of a relative path with one component is the empty path.
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => make_dir_with_mode(parent, UMASK_MODE),
        _ => Ok(()),
    }
}

/// Durably creates a directory with `mode`, unless it exists. Missing parents follow the umask.
fn make_dir_with_mode(path: &Path, mode: u32) -> Result<()> {
    if path.is_dir() {
        return Ok(());
    }

    make_parents(path)?;
    match fs::DirBuilder::new().mode(mode).create(path) {
        Err(e) if e.kind() != ErrorKind::AlreadyExists => Err(Error::io("create", path, e)),
        _ => sync_parent(path),
    }
}

/// Returns numbers and paths of the files whose names consist of a number and `suffix`, in the
/// order of the numbers.
pub(crate) fn list_numbered(dir: &Path, suffix: &str) -> Result<Vec<(u64, PathBuf)>> {
    let number = |file: &Path| -> Option<u64> {
        file.file_name()?
            .to_str()?
            .strip_suffix(suffix)?
            .parse()
            .ok()
    };

    let files = list_if_present(dir)?.into_iter();
    let mut numbered: Vec<_> = files
        .filter_map(|file| Some((number(&file)?, file)))
        .collect();
    numbered.sort_unstable();
    Ok(numbered)
}

/// Refuses a path at which no directory can be created. The error names the argument `field`.
pub(crate) fn check_directory_path(dir: &Path, field: &'static str) -> Result<()> {
    if dir.as_os_str().is_empty() || dir.ancestors().any(Path::is_file) {
        let reason = format!("the path {dir:?} is empty or leads to a file; name a directory");
        return Err(Error(Reason::InvalidArgument { field, reason }));
    }
    Ok(())
}

/// Refuses a directory that is not empty, apart from `lost+found` and the temporary directory of
/// [`create_whole`]. The error names the argument `field`.
pub(crate) fn check_vacant(dir: &Path, field: &'static str) -> Result<()> {
    let is_ignored = |path: &PathBuf| path.ends_with(LOST_AND_FOUND) || path.ends_with(PARTIAL);
    if !dir.exists() || list(dir)?.iter().all(is_ignored) {
        return Ok(());
    }

    let reason = format!(
        "{} is not empty; name a new or empty directory",
        dir.display()
    );
    Err(Error(Reason::InvalidArgument { field, reason }))
}

/// Refuses a directory that [`create_whole`] has not finished.
pub(crate) fn check_whole(dir: &Path) -> Result<()> {
    if !dir.join(PARTIAL).exists() {
        return Ok(());
    }

    Err(Error(Reason::InvalidArgument {
        field: "dir",
        reason: format!(
            "{} holds an unfinished copy of a store; empty it and make the copy again",
            dir.display()
        ),
    }))
}

/// Fills a missing or empty directory so that a partial result is never taken for a complete one.
///
/// `fill` creates a temporary directory at the path that it gets, and writes the contents there. If
/// `dir` is missing, the temporary directory is then renamed to `dir`. If `fill` fails, its files
/// are deleted. `field` is the argument that the error names if `dir` is not empty.
///
/// An existing `dir` is never replaced, because it may be a mount point and must keep its owner and
/// mode. The temporary directory is then inside `dir`, and its contents move up one by one.
/// [`check_whole`] refuses `dir` until all of them have moved.
pub(crate) fn create_whole<T, E: From<Error>>(
    dir: &Path,
    field: &'static str,
    fill: impl FnOnce(&Path) -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    // Remove a trailing slash, so that a suffix extends the name of the directory.
    let dir = dir.components().as_path();

    // Keep another copy out, which would delete this one's temporary directory.
    if dir.exists() {
        let _lock = Lock::directory(dir)?;
        return fill_and_move(dir, field, fill);
    }

    // A missing directory cannot be locked, so a temporary file next to it takes its place.
    make_parents(dir)?;
    let lock_path = with_suffix(dir, COPY_LOCK_SUFFIX);
    let _lock = Lock::exclusive(&lock_path)?;
    let result = fill_and_move(dir, field, fill);

    if let Err(error) = remove_file(&lock_path) {
        log::warn!("an empty lock file is left behind: {error}");
    }
    result
}

/// Does the work of [`create_whole`], which holds the lock.
fn fill_and_move<T, E: From<Error>>(
    dir: &Path,
    field: &'static str,
    fill: impl FnOnce(&Path) -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    let dir_exists = dir.exists();
    check_vacant(dir, field)?;

    let partial_dir = if dir_exists {
        dir.join(PARTIAL)
    } else {
        with_suffix(dir, PARTIAL)
    };
    // An interrupted attempt may have left its temporary directory.
    remove_dir(&partial_dir)?;

    let mut result = fill(&partial_dir);
    if result.is_ok()
        && !dir_exists
        && let Err(e) = rename(&partial_dir, dir)
    {
        result = Err(e.into());
    }
    if result.is_err() {
        remove_dir(&partial_dir)?;
        return result;
    }

    // Move the contents up. The temporary directory marks `dir` as incomplete, so it is deleted
    // only after the moves are durable.
    if dir_exists {
        for path in list(&partial_dir)? {
            rename(&path, &dir.join(path.file_name().unwrap_or_default()))?;
        }
        sync_dir(dir)?;
        remove_dir(&partial_dir)?;
    }

    // Make the rename or the deletion of the temporary directory durable.
    sync_parent(&partial_dir)?;
    result
}

/// Creates a hard link, and returns `false` if the caller has to copy the file instead.
///
/// # Errors
/// `to` exists. It may be a link to `from`, so a copy to it could truncate the original.
pub(crate) fn try_hard_link(from: &Path, to: &Path) -> Result<bool> {
    match fs::hard_link(from, to) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Err(Error::io("create", to, e)),
        Err(_) => Ok(false),
    }
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|e| Error::io("rename", from, e))
}

/// Creates or replaces a file atomically and durably. The bytes are written to a temporary file,
/// whose name is `path` followed by `suffix`, and that file is then renamed.
pub(crate) fn write_whole(path: &Path, suffix: &str, bytes: &[u8]) -> Result<()> {
    let tmp = with_suffix(path, suffix);
    fs::write(&tmp, bytes)
        .and_then(|()| File::open(&tmp)?.sync_all())
        .map_err(|e| Error::io("write", &tmp, e))?;

    rename(&tmp, path)?;
    sync_parent(path)
}

/// Makes the directory's created, renamed and deleted names durable.
pub(crate) fn sync_dir(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(|e| Error::io("sync", path, e))
}

/// Syncs the directory that holds `path`.
pub(crate) fn sync_parent(path: &Path) -> Result<()> {
    // The parent of a relative path with one component is the empty path, which cannot be opened.
    let parent = path.parent().filter(|path| !path.as_os_str().is_empty());
    sync_dir(parent.unwrap_or(Path::new(".")))
}

/// Creates an empty file durably.
pub(crate) fn create_empty(path: &Path) -> Result<()> {
    File::create(path).map_err(|e| Error::io("create", path, e))?;
    sync_parent(path)
}

/// Evicts the SST, blob and snapshot files of a directory from the page cache, as far as the system
/// allows, so that the next reads come from the disk.
///
/// No other file is opened, because closing any descriptor of RocksDB's `LOCK` file would release
/// RocksDB's lock on it (fcntl(2)).
pub(crate) fn forget_cached_pages(dir: &Path) {
    for path in list(dir).unwrap_or_default() {
        let extension = path.extension().unwrap_or_default();
        if extension == "sst" || extension == "blob" || extension == "snap" {
            evict_from_page_cache(path);
        }
    }
}

/// Evicts a file from the page cache, on Linux only. A failure is ignored: the next read then just
/// gets the cached pages.
pub(crate) fn evict_from_page_cache(path: PathBuf) {
    let _file = File::open(path);
    #[cfg(target_os = "linux")]
    if let Ok(file) = _file {
        use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
        // An offset and a length of 0 mean the whole file.
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

/// Returns the disk space that is free for users other than root, in bytes. A file system that
/// cannot be queried or that reports no size, such as ramfs, counts as never full.
#[allow(
    clippy::useless_conversion,
    reason = "the types differ between systems"
)]
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    match nix::sys::statvfs::statvfs(dir) {
        Ok(stat) if stat.blocks() > 0 => {
            let free_blocks = u64::from(stat.blocks_available());
            let block_len = u64::from(stat.fragment_size());
            free_blocks.saturating_mul(block_len).min(FREE_BYTES_MAX)
        }
        _ => FREE_BYTES_MAX,
    }
}

/// Returns the total length of the files in `dir` that have this extension, in bytes.
///
/// # Errors
/// [`Reason::Io`]: the files cannot be listed.
pub(crate) fn files_len(dir: &Path, extension: &str) -> Result<u64> {
    let mut len = 0u64;
    for file in list_if_present(dir)? {
        if file.extension() == Some(extension.as_ref()) {
            match fs::metadata(&file) {
                Ok(metadata) => len = len.saturating_add(metadata.len()),
                // An open store may have deleted or renamed the file since it was listed.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(Error::io("find", &file, e)),
            }
        }
    }
    Ok(len)
}

/// Deletes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    check_removal(path, fs::remove_file(path))
}

/// Deletes a directory and its contents if it exists.
pub(crate) fn remove_dir(path: &Path) -> Result<()> {
    check_removal(path, fs::remove_dir_all(path))
}

/// Converts the result of a deletion. A path that was already missing counts as a success.
fn check_removal(path: &Path, result: io::Result<()>) -> Result<()> {
    match result {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::io("remove", path, e)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the second copy deleted the temporary files of the first.
    #[test]
    fn second_copy_to_the_same_directory_is_refused() {
        for exists in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let dir = parent.path().join("copy");
            if exists {
                make_dir(&dir).unwrap();
            }

            let first = create_whole(&dir, "dir", |partial| {
                make_dir(partial)?;
                let second = create_whole(&dir, "dir", make_dir);
                assert!(matches!(second, Err(Error(Reason::Locked { .. }))));
                create_empty(&partial.join("file"))
            });

            first.unwrap();
            assert_eq!(list(&dir).unwrap(), [dir.join("file")]);
            assert_eq!(list(parent.path()).unwrap(), [dir]);
        }
    }

    /// A forked child process has a copy of the lock's descriptor until its exec. If that copy kept
    /// the lock, a store could not be reopened while its process starts another program.
    #[test]
    fn copy_of_the_open_file_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let lock = Lock::exclusive(&path).unwrap();
        let _child_descriptor = lock.0.try_clone().unwrap();
        assert!(Lock::exclusive(&path).is_err());

        drop(lock);
        Lock::exclusive(&path).unwrap();
    }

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
