//! Creates, renames and deletes files and directories, and makes these changes durable.
//!
//! A function syncs only if its description says so.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use super::paths::with_suffix;
use crate::error::{Error, Result};

/// The mode of a directory to which only its owner has access.
const PRIVATE_MODE: u32 = 0o700;
/// The mode of a directory whose permissions are left to the umask.
const UMASK_MODE: u32 = 0o777;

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
pub(super) fn make_parents(path: &Path) -> Result<()> {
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

pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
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

/// Shortens a file to `len` bytes, and syncs it.
pub(crate) fn cut_file(path: &Path, len: u64) -> Result<()> {
    let cut = || {
        let file = File::options().write(true).open(path)?;
        file.set_len(len)?;
        file.sync_all()
    };
    cut().map_err(|e| Error::io("cut", path, e))
}
