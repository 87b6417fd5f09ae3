//! Corruption of a random file in the data directory of a node, or of a whole directory of its
//! store.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use fastrand::Rng;
use raft_rocks_testkit::{Corruption, copy_dir};

/// Attempts to corrupt a file. A file can be empty, or disappear while the node runs.
const ATTEMPTS_MAX: usize = 1_000;

/// The directories that can be lost as a whole.
const DIRECTORIES: [&str; 2] = ["store", "store/db"];

/// The kinds of files that hold data, unlike locks or RocksDB's info log.
const DATA_KINDS: [&str; 5] = ["*.sst", "*.log", "*.snap", "MANIFEST", "CURRENT"];

/// What was corrupted, and how.
#[derive(Clone, Debug)]
pub struct Strike {
    /// The kind of file, such as `MANIFEST`.
    pub file: String,
    /// The kind of corruption.
    pub corruption: String,
    /// The file and the place in it.
    pub place: String,
}

impl fmt::Display for Strike {
    fn fmt(&self, to: &mut fmt::Formatter) -> fmt::Result {
        write!(to, "{}: {} ({})", self.file, self.corruption, self.place)
    }
}

/// Corrupts a random file in the data directory `node`, or deletes a directory. All kinds of files
/// are equally likely. With `older`, a copy of the data directory, the file or directory is
/// replaced by that in the copy.
///
/// # Errors
/// The directory cannot be read or changed, or has nothing to corrupt.
pub fn strike(node: &Path, older: Option<&Path>, rng: &mut Rng) -> io::Result<Strike> {
    strike_among(node, older, |_| true, rng)
}

/// Like [`strike`], but only for directories and the files that hold data.
///
/// # Errors
/// As [`strike`].
pub fn strike_data(node: &Path, rng: &mut Rng) -> io::Result<Strike> {
    strike_among(node, None, |kind| DATA_KINDS.contains(&kind), rng)
}

fn strike_among(
    node: &Path,
    older: Option<&Path>,
    is_wanted: fn(&str) -> bool,
    rng: &mut Rng,
) -> io::Result<Strike> {
    for _ in 0..ATTEMPTS_MAX {
        match try_strike(node, older, is_wanted, rng) {
            Ok(None) => {}
            Ok(Some(strike)) => return Ok(strike),
            // The node deletes and renames files.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    }
    Err(io::Error::other(format!(
        "{}: nothing to corrupt",
        node.display()
    )))
}

/// Makes one attempt. Returns `None` if the chosen corruption does not apply to the chosen file.
fn try_strike(
    node: &Path,
    older: Option<&Path>,
    is_wanted: fn(&str) -> bool,
    rng: &mut Rng,
) -> io::Result<Option<Strike>> {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for path in files(node, Path::new(""))? {
        kinds.entry(kind(&path)).or_default().push(path);
    }
    kinds.retain(|kind, _| is_wanted(kind));
    for directory in DIRECTORIES {
        kinds.insert(format!("{directory}/"), vec![directory.into()]);
    }

    let kinds: Vec<_> = kinds.into_iter().collect();
    let Some((file, paths)) = rng.choice(&kinds) else {
        return Ok(None);
    };
    let Some(path) = rng.choice(paths) else {
        return Ok(None);
    };

    let to = node.join(path);
    let is_directory = file.ends_with('/');
    let (corruption, place) = match older {
        None if is_directory => {
            remove_dir(&to)?;
            ("Deleted".to_owned(), Some("whole".to_owned()))
        }
        None => {
            let others: Vec<_> = paths.iter().filter(|other| *other != path).collect();
            let others: Vec<_> = others.into_iter().map(|other| node.join(other)).collect();
            let corruption = *rng.choice(&Corruption::ALL).unwrap_or(&Corruption::BitFlip);
            (
                format!("{corruption:?}"),
                corruption.strike(&to, &others, rng)?,
            )
        }
        Some(older) if is_directory => {
            remove_dir(&to)?;
            copy_dir(&older.join(path), &to)?;
            ("OlderCopy".to_owned(), Some("whole".to_owned()))
        }
        Some(older) => {
            let place = Corruption::AnotherFile.strike(&to, &[older.join(path)], rng)?;
            ("OlderCopy".to_owned(), place)
        }
    };

    Ok(place.map(|place| Strike {
        file: file.clone(),
        corruption,
        place: format!("{}, {place}", path.display()),
    }))
}

/// Returns the files below `dir` in the data directory `node`, by their paths in it.
fn files(node: &Path, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(node.join(dir))? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        if !entry.file_type()?.is_dir() {
            found.push(path);
        } else {
            found.extend(files(node, &path)?);
        }
    }
    found.sort();
    Ok(found)
}

/// Removes a directory in which a running node may create files meanwhile.
fn remove_dir(dir: &Path) -> io::Result<()> {
    for _ in 0..100 {
        match fs::remove_dir_all(dir) {
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            removed => return removed,
        }
    }
    fs::remove_dir_all(dir)
}

/// Returns the name of a file without its numbers, or its extension.
fn kind(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match path.extension().and_then(|extension| extension.to_str()) {
        Some(extension @ ("sst" | "log" | "snap")) => format!("*.{extension}"),
        _ => {
            let name = name.trim_end_matches(|c: char| c.is_ascii_digit());
            name.trim_end_matches(['-', '.']).to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_name_without_numbers() {
        let kinds = [
            ("store/db/000012.sst", "*.sst"),
            ("store/db/MANIFEST-000005", "MANIFEST"),
            ("store/db/LOG.old.1766478000", "LOG.old"),
            ("store/snapshots/0-12-1.snap", "*.snap"),
            ("store/reserve", "reserve"),
        ];
        for (path, expected) in kinds {
            assert_eq!(kind(Path::new(path)), expected);
        }
    }
}
