//! The files that a killed process would leave, without a second process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The contents of all files below a directory at one moment.
#[derive(PartialEq)]
pub(super) struct Files(BTreeMap<PathBuf, Vec<u8>>);

impl Files {
    /// Reads the files until two passes agree, because flushes and compactions continue meanwhile.
    pub(super) fn read(dir: &Path) -> io::Result<Files> {
        let mut last = None;
        loop {
            last = match Files::read_once(dir) {
                Ok(files) if last.as_ref() == Some(&files) => return Ok(files),
                Ok(files) => Some(files),
                Err(e) if e.kind() == io::ErrorKind::NotFound => None,
                Err(e) => return Err(e),
            };
        }
    }

    fn read_once(dir: &Path) -> io::Result<Files> {
        let read = |path: PathBuf| fs::read(&path).map(|bytes| (path, bytes));
        list(dir)?
            .into_iter()
            .map(read)
            .collect::<io::Result<_>>()
            .map(Files)
    }

    /// Undoes all later changes. The directories stay, because `wal_dir` recognises a store by them.
    pub(super) fn restore(self, dir: &Path) -> io::Result<()> {
        list(dir)?.into_iter().try_for_each(fs::remove_file)?;
        self.0
            .into_iter()
            .try_for_each(|(path, bytes)| fs::write(path, bytes))
    }
}

fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(list(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}
