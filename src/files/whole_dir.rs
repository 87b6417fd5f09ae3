//! Fills a new directory through a temporary one, so that it is either complete or refused.

use std::path::{Path, PathBuf};

use super::changes::{make_parents, remove_dir, remove_file, rename, sync_dir, sync_parent};
use super::listing::list;
use super::lock::Lock;
use super::paths::{LOST_AND_FOUND, with_suffix};
use crate::error::{Error, Reason, Result};

/// Marks the temporary directory of [`create_whole`]. It is the name of a subdirectory if the
/// destination exists, and otherwise a suffix of the destination's name.
const PARTIAL: &str = ".raft-rocks-partial";
/// The suffix of the file that locks a missing directory during its creation.
const COPY_LOCK_SUFFIX: &str = ".raft-rocks-lock";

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::changes::{create_empty, make_dir};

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
}
