//! Copies of closed stores.

pub(crate) mod file;

use std::path::{Path, PathBuf};

use self::file::copy_writable;
use crate::error::{Error, Reason, Result};
use crate::files::changes::{make_dir, sync_dir, try_hard_link};
use crate::files::listing::{canonical, list};
use crate::files::paths::{DATABASE_DIR, LOCK_FILE, LOST_AND_FOUND, RESERVE_FILE};
use crate::files::wal_dir;
use crate::files::whole_dir::{check_vacant, check_whole};

/// The suffixes of files that never change after they get their final name. A copy can share such
/// files with the original through hard links.
const IMMUTABLE_SUFFIXES: [&str; 3] = [".sst", ".blob", ".snap"];

/// Gets the length of each file after it is copied or linked.
pub(crate) type OnCopied<'a> = &'a dyn Fn(u64);

/// Copies a closed store durably. The copy has its WALs in its database directory, even if the
/// original keeps them elsewhere.
///
/// Fails if `from` is itself an unfinished copy, or if `to` is not empty or lies inside `from`.
pub(crate) fn copy_store(from: &Path, to: &Path, on_copied: OnCopied<'_>) -> Result<()> {
    check_whole(from)?;
    check_vacant(to, "dir")?;
    check_not_inside(from, to)?;

    copy_dir(from, to, on_copied)?;
    copy_outside_wals(from, to, on_copied)
}

/// Copies only the database and the WALs of the closed store in `from` to the store in `to`.
#[cfg(feature = "tools")]
pub(crate) fn copy_database(from: &Path, to: &Path, on_copied: OnCopied<'_>) -> Result<()> {
    copy_dir(&from.join(DATABASE_DIR), &to.join(DATABASE_DIR), on_copied)?;
    copy_outside_wals(from, to, on_copied)
}

/// Copies the WALs into the database of the copy, if the original keeps them elsewhere.
fn copy_outside_wals(from: &Path, to: &Path, on_copied: OnCopied<'_>) -> Result<()> {
    if let Some(wals) = outside_wals(from)? {
        copy_dir(&wals, &to.join(DATABASE_DIR), on_copied)?;
    }
    Ok(())
}

/// Returns the directory of a store's WALs, unless they are in its database.
fn outside_wals(store: &Path) -> Result<Option<PathBuf>> {
    match wal_dir::recorded_path(store)? {
        Some(_) => wal_dir::find(store).map(Some),
        None => Ok(None),
    }
}

/// Returns the bytes that a copy takes from `dirs` and from the outside WALs of `store`. Skips what
/// cannot be read, which the copy will report.
pub(crate) fn bytes_to_copy(store: &Path, dirs: &[&Path]) -> u64 {
    let wals = outside_wals(store).unwrap_or_default();
    let dirs = dirs.iter().copied().chain(wals.as_deref());
    dirs.map(bytes_below).sum()
}

/// Returns the length of the files below `dir`, except for the [omitted](is_omitted) ones.
fn bytes_below(dir: &Path) -> u64 {
    let mut bytes = 0;
    for path in list(dir).unwrap_or_default() {
        if is_omitted(&path.file_name().unwrap_or_default().to_string_lossy()) {
            continue;
        }

        if path.is_dir() {
            bytes += bytes_below(&path);
        } else {
            bytes += file_len(&path);
        }
    }
    bytes
}

/// Returns the length of a file for a report of progress, or 0 if it is unknown.
pub(crate) fn file_len(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

/// Refuses a destination inside the store, because the copy would then contain itself.
pub(crate) fn check_not_inside(from: &Path, to: &Path) -> Result<()> {
    // The destination may not exist yet, so resolve the links in its nearest existing ancestor.
    let absolute = std::path::absolute(to).map_err(|e| Error::io("find", to, e))?;
    let ancestor = absolute.ancestors().find_map(|dir| canonical(dir).ok());

    if ancestor.unwrap_or_default().starts_with(canonical(from)?) {
        return Err(Error(Reason::InvalidArgument {
            field: "dir",
            reason: format!(
                "the destination is inside {}; name a directory outside of it",
                from.display()
            ),
        }));
    }
    Ok(())
}

/// Copies a directory recursively and durably, except for the [omitted](is_omitted) files.
fn copy_dir(from: &Path, to: &Path, on_copied: OnCopied<'_>) -> Result<()> {
    make_dir(to)?;

    for path in list(from)? {
        let name = path.file_name().unwrap_or_default();
        let target = to.join(name);
        if is_omitted(&name.to_string_lossy()) {
            continue;
        }

        if path.is_dir() {
            copy_dir(&path, &target, on_copied)?;
        } else {
            copy_file(&path, &target)?;
            on_copied(file_len(&path));
        }
    }

    sync_dir(to)
}

/// Returns whether a copy leaves out the file `name`: a lock file, an info log of RocksDB, a
/// reserve file, `lost+found`, or the file that names the directory of the WALs.
fn is_omitted(name: &str) -> bool {
    let omitted_names = [
        LOCK_FILE,
        "LOCK",
        LOST_AND_FOUND,
        RESERVE_FILE,
        wal_dir::FILE,
    ];
    omitted_names.contains(&name) || name.starts_with("LOG")
}

/// Links an immutable file if possible. Otherwise copies the file and syncs the copy.
fn copy_file(from: &Path, to: &Path) -> Result<()> {
    let name = from.to_string_lossy();
    let is_immutable = IMMUTABLE_SUFFIXES
        .iter()
        .any(|suffix| name.ends_with(suffix));
    if is_immutable && try_hard_link(from, to)? {
        return Ok(());
    }

    let copy = copy_writable(from, to)?;
    copy.sync_all().map_err(|e| Error::io("sync", to, e))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::files::incremental::link_into;

    /// Regression: the copy after a failed link truncated the file that both names shared.
    #[test]
    fn copy_to_an_existing_link_fails_and_keeps_the_original() {
        let dir = tempfile::tempdir().unwrap();
        let original = dir.path().join("1.sst");
        let backup = dir.path().join("backup");
        fs::write(&original, "data").unwrap();
        make_dir(&backup).unwrap();
        link_into(&original, &backup).unwrap();

        link_into(&original, &backup).unwrap_err();
        copy_file(&original, &backup.join("1.sst")).unwrap_err();

        assert_eq!(fs::read(original).unwrap(), b"data");
    }
}
