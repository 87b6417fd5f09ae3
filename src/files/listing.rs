//! Finds, lists and measures files. Nothing here changes the disk.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Error, Reason, Result};

/// Returns the absolute path of an existing file, with all symbolic links resolved.
pub(crate) fn canonical(path: &Path) -> Result<PathBuf> {
    fs::canonicalize(path).map_err(|e| Error::io("find", path, e))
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
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                Err(e) => return Err(Error::io("find", &file, e)),
            }
        }
    }
    Ok(len)
}

/// Returns the creation time of a file in nanoseconds since 1970, if its file system records one.
/// A rename keeps that time, and on Linux no copy can.
pub(crate) fn creation_nanos(metadata: &std::fs::Metadata) -> Option<u64> {
    let created = metadata.created().ok()?;
    let nanos = created
        .duration_since(std::time::UNIX_EPOCH)
        .ok()?
        .as_nanos();
    u64::try_from(nanos).ok().filter(|nanos| *nanos != 0)
}
