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
/// The name, or the end of the name, of a directory that [`create_whole`] has not finished.
const PARTIAL: &str = ".raft-rocks-partial";

/// Returns the directory of snapshot files, unless the options name another.
pub(crate) fn default_snapshot_dir(dir: &Path) -> PathBuf {
    dir.join("snapshots")
}

/// Returns whether an open of a store in `dir` has ever reached its last step, which creates the
/// lock file of the snapshots.
pub(crate) fn was_opened(dir: &Path) -> bool {
    let dirs = [dir.to_owned(), default_snapshot_dir(dir)];
    dirs.iter().all(|dir| dir.join(LOCK_FILE).is_file())
}

/// Returns the one path of an existing file that depends neither on the working directory nor on
/// symbolic links.
pub(crate) fn canonical(path: &Path) -> Result<PathBuf> {
    fs::canonicalize(path).map_err(|e| Error::io("find", path, e))
}

/// Returns the default snapshot directory of a column family in the caller's database.
pub(crate) fn snapshot_dir_of_family(database: &Path, family: &str) -> PathBuf {
    let escaped: String = family
        .bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' => char::from(byte).to_string(),
            other => format!("%{other:02x}"),
        })
        .collect();
    with_suffix(database, &format!(".raft-snapshots-{escaped}"))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// A lock on a file, against this process and others.
///
/// Unlocked explicitly: a child process has a copy of the open file from its fork until its exec,
/// which would keep the lock.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Locks a file, and creates it if necessary.
    pub(crate) fn exclusive(path: &Path) -> Result<Lock> {
        let mut options = OpenOptions::new();
        let options = options.create(true).truncate(false).write(true);
        let file = options.open(path).map_err(|e| Error::io("open", path, e))?;
        Lock::check(path, file.try_lock())?;
        Ok(Lock(file))
    }

    /// Locks an existing directory.
    pub(crate) fn directory(path: &Path) -> Result<Lock> {
        let file = File::open(path).map_err(|e| Error::io("open", path, e))?;
        Lock::check(path, file.try_lock())?;
        Ok(Lock(file))
    }

    /// Shares the lock with other readers; `None` if there is no file.
    pub(crate) fn shared(path: &Path) -> Result<Option<Lock>> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("open", path, e)),
        };
        Lock::check(path, file.try_lock_shared())?;
        Ok(Some(Lock(file)))
    }

    fn check(path: &Path, locked: std::result::Result<(), TryLockError>) -> Result<()> {
        locked.map_err(|e| match e {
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

/// Returns the paths in a directory, in order. File systems list them in different orders.
pub(crate) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .and_then(|files| files.map(|file| Ok(file?.path())).collect())
        .map_err(|e| Error::io("list", dir, e))?;
    paths.sort_unstable();
    Ok(paths)
}

/// Returns the paths in a directory, none if it does not exist.
pub(crate) fn list_if_present(dir: &Path) -> Result<Vec<PathBuf>> {
    match list(dir) {
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotFound => {
            Ok(Vec::new())
        }
        listed => listed,
    }
}

/// Durably creates a directory that only this user can read. An existing one keeps its mode, and
/// new parents follow the umask.
pub(crate) fn make_dir(path: &Path) -> Result<()> {
    make_dir_with_mode(path, 0o700)
}

/// Gives an existing directory the mode of [`make_dir`].
pub(crate) fn make_private(path: &Path) -> Result<()> {
    let mode = fs::Permissions::from_mode(0o700);
    fs::set_permissions(path, mode).map_err(|e| Error::io("set the mode of", path, e))
}

fn make_dir_with_mode(path: &Path, mode: u32) -> Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent().filter(|path| !path.as_os_str().is_empty()) {
        make_dir_with_mode(parent, 0o777)?;
    }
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

/// Refuses a path at which no directory can be created; `field` names the argument.
pub(crate) fn check_directory_path(dir: &Path, field: &'static str) -> Result<()> {
    if dir.as_os_str().is_empty() || dir.ancestors().any(Path::is_file) {
        let reason = format!("the path {dir:?} is empty or leads to a file; name a directory");
        return Err(Error(Reason::InvalidArgument { field, reason }));
    }
    Ok(())
}

/// Refuses a directory with contents; `field` names the argument.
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

/// Fills a missing or empty directory whole or not at all: `fill` writes to another path.
///
/// An existing directory may be a mount point, and has its owner and mode, so it is never replaced.
/// The contents move into it one by one, and [`check_whole`] refuses it until the last has moved.
pub(crate) fn create_whole<E: From<Error>>(
    dir: &Path,
    field: &'static str,
    fill: impl FnOnce(&Path) -> std::result::Result<(), E>,
) -> std::result::Result<(), E> {
    // Without a trailing slash.
    let dir = dir.components().as_path();
    let existing = dir.exists().then(|| Lock::directory(dir)).transpose()?;
    check_vacant(dir, field)?;
    let partial = match existing {
        Some(_) => dir.join(PARTIAL),
        None => with_suffix(dir, PARTIAL),
    };
    remove_dir(&partial)?;
    let filled = fill(&partial).and_then(|()| match existing {
        Some(_) => Ok(()),
        None => Ok(rename(&partial, dir)?),
    });
    if let Err(e) = filled {
        remove_dir(&partial)?;
        return Err(e);
    }
    if existing.is_some() {
        for path in list(&partial)? {
            rename(&path, &dir.join(path.file_name().unwrap_or_default()))?;
        }
        sync_dir(dir)?;
        remove_dir(&partial)?;
    }
    Ok(sync_parent(&partial)?)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|e| Error::io("rename", from, e))
}

/// Creates or replaces a file atomically and durably. `suffix` ends the name of the file until it
/// is complete.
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
    let parent = path.parent().filter(|path| !path.as_os_str().is_empty());
    sync_dir(parent.unwrap_or(Path::new(".")))
}

/// Creates an empty file durably.
pub(crate) fn create_empty(path: &Path) -> Result<()> {
    File::create(path).map_err(|e| Error::io("create", path, e))?;
    sync_parent(path)
}

/// Makes the next reads of a directory's SST files and snapshot files come from the disk, as far as
/// the system allows. Opens no other file: a close of RocksDB's `LOCK` would release its lock
/// (fcntl(2)).
pub(crate) fn forget_cached_pages(dir: &Path) {
    let has_data = |end: &std::ffi::OsStr| end == "sst" || end == "blob" || end == "snap";
    let files = list(dir).into_iter().flatten();
    let files = files.filter(|path| path.extension().is_some_and(has_data));
    files.for_each(forget_file);
}

/// Evicts a file from the page cache. If that fails, the next read just gets the cached pages.
pub(crate) fn forget_file(path: PathBuf) {
    let _file = File::open(path);
    #[cfg(target_os = "linux")]
    if let Ok(file) = _file {
        use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

/// Returns the bytes that are free for users other than root. A file system that reports no size,
/// such as ramfs, is never full.
#[allow(
    clippy::useless_conversion,
    reason = "the types differ between systems"
)]
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    let stat = nix::sys::statvfs::statvfs(dir)
        .ok()
        .filter(|stat| stat.blocks() > 0);
    let free = stat.and_then(|stat| {
        u64::from(stat.blocks_available()).checked_mul(stat.fragment_size().into())
    });
    // Sums of promises must not overflow.
    free.unwrap_or(u64::MAX).min(1 << 56)
}

/// Returns the total length of the files with an extension in a directory.
///
/// # Errors
/// [`Reason::Io`]: the files cannot be listed.
pub(crate) fn files_len(dir: &Path, extension: &str) -> Result<u64> {
    let mut len = 0u64;
    for file in list_if_present(dir)? {
        if file.extension().is_some_and(|end| end == extension) {
            match fs::metadata(&file) {
                Ok(found) => len = len.saturating_add(found.len()),
                // An open store deletes and renames files at any time.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(Error::io("find", &file, e)),
            }
        }
    }
    Ok(len)
}

/// Deletes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    removed(path, fs::remove_file(path))
}

/// Deletes a directory and its contents if it exists.
pub(crate) fn remove_dir(path: &Path) -> Result<()> {
    removed(path, fs::remove_dir_all(path))
}

fn removed(path: &Path, result: io::Result<()>) -> Result<()> {
    match result {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::io("remove", path, e)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store could not be opened again while the process started another program.
    #[test]
    fn copy_of_the_open_file_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let lock = Lock::exclusive(&path).unwrap();
        let _of_child = lock.0.try_clone().unwrap();
        assert!(Lock::exclusive(&path).is_err());
        drop(lock);
        Lock::exclusive(&path).unwrap();
    }

    #[test]
    fn snapshot_directories_differ_between_families() {
        let of = |family| snapshot_dir_of_family(Path::new("/data/db"), family);
        assert_eq!(of("raft_1"), Path::new("/data/db.raft-snapshots-raft_1"));
        assert_eq!(of("../a"), Path::new("/data/db.raft-snapshots-%2e%2e%2fa"));
    }
}
