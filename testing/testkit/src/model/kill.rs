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
        let mut previous = None;
        loop {
            previous = match Files::read_once(dir) {
                Ok(files) if previous.as_ref() == Some(&files) => return Ok(files),
                Ok(files) => Some(files),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
        }
    }

    fn read_once(dir: &Path) -> io::Result<Files> {
        let mut files = BTreeMap::new();
        for path in list(dir)? {
            let contents = fs::read(&path)?;
            files.insert(path, contents);
        }
        Ok(Files(files))
    }

    /// Undoes all later changes. The directories stay, because `wal_dir` recognises a store by
    /// them.
    pub(super) fn restore(self, dir: &Path) -> io::Result<()> {
        for path in list(dir)? {
            fs::remove_file(path)?;
        }
        for (path, contents) in self.0 {
            fs::write(path, contents)?;
        }
        Ok(())
    }
}

/// Returns the paths of all files below `dir`.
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
