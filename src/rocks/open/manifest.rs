//! Reads the MANIFEST before RocksDB does.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::version_edit::ManifestState;
use super::wal_scan::{self, Payload};
use crate::error::{CorruptionKind, Error, Reason, Result};

/// The complete edits of a MANIFEST.
///
/// A torn write may follow them. RocksDB syncs each edit before it acts on it, so nothing depends
/// on that one, but RocksDB 11.8 reports it as corruption if the file lacks only some of its pages.
/// A corrupt synced edit looks the same. Then other checks fail: SST files are missing, or the
/// sequence numbers reveal a flush whose WAL is gone (docs/internals/integrity.md).
pub(crate) struct Manifest {
    pub path: PathBuf,
    pub len: usize,
    /// The offset at which the edits end.
    pub end: usize,
    pub state: ManifestState,
    pub(super) edits: Vec<Payload>,
}

impl Manifest {
    /// Reads the MANIFEST that `CURRENT` names in the database at `path`.
    ///
    /// # Errors
    /// As [`Manifest::read`].
    pub(crate) fn current(path: &Path) -> Result<Manifest> {
        Manifest::read(current_manifest(path)?)
    }

    /// Reads a MANIFEST. Refuses one that ends within its initial state: RocksDB would ignore the
    /// missing column families. `CURRENT` names a MANIFEST only after that state has been synced.
    ///
    /// # Errors
    /// [`Reason::Corruption`]: RocksDB 11.8 does not write such a MANIFEST, and loops forever on
    /// some. [`Reason::Io`].
    pub(crate) fn read(path: PathBuf) -> Result<Manifest> {
        let bytes = read(&path)?;
        Manifest::parse(path, &bytes)
    }

    /// Does the work of [`read`](Self::read) on the bytes of the file.
    pub(super) fn parse(path: PathBuf, bytes: &[u8]) -> Result<Manifest> {
        let (edits, invalid) = wal_scan::payloads(bytes);
        let len = bytes.len();
        if let Some(offset) = invalid.filter(|_| invalid != wal_scan::torn_tail(bytes)) {
            return Err(corrupt(&path, offset, "a valid record", "another one"));
        }
        let (mut state, mut end) = (ManifestState::default(), 0);
        for edit in &edits {
            let unknown = || corrupt(&path, end, "an edit of RocksDB 11.8", "an unknown field");
            state.add(&edit.bytes).ok_or_else(unknown)?;
            end = edit.end;
        }
        if !state.is_complete {
            let expected = "the complete initial state of a MANIFEST";
            return Err(corrupt(&path, end, expected, "the end of the file"));
        }
        Ok(Manifest {
            path,
            len,
            end,
            state,
            edits,
        })
    }
}

/// Returns whether the file `CURRENT` exists and names anything. An empty one is as good as none.
///
/// # Errors
/// [`Reason::Io`]: the file cannot be read, which is no proof that the database is gone.
pub(crate) fn has_current(path: &Path) -> Result<bool> {
    match read(&path.join("CURRENT")) {
        Ok(name) => Ok(!name.trim_ascii().is_empty()),
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Returns whether the MANIFEST has a valid record that RocksDB 11.8 does not write.
///
/// # Errors
/// [`Reason::Io`]: a file cannot be read.
pub(super) fn is_foreign(path: &Path) -> Result<bool> {
    if !has_current(path)? {
        return Ok(false);
    }
    let bytes = match current_manifest(path) {
        Err(e) if e.is_corruption() => return Ok(false),
        manifest => read(&manifest?)?,
    };
    let is_known = |edit: &Payload| ManifestState::default().add(&edit.bytes).is_some();
    let (edits, _) = wal_scan::payloads(&bytes);
    Ok(wal_scan::has_foreign_record(&bytes, 0, 0) || !edits.iter().all(is_known))
}

/// Returns whether there is a file; only a definite answer may lead to an error that reports
/// corruption.
fn is_file(path: &Path) -> Result<bool> {
    match fs::metadata(path) {
        Ok(found) => Ok(found.is_file()),
        Err(e) => match e.kind() {
            // A corrupt name may not be a valid file name.
            ErrorKind::NotFound
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput => Ok(false),
            _ => Err(Error::io("find", path, e)),
        },
    }
}

/// Returns the file that `CURRENT` names. RocksDB has no distinct error if there is none.
fn current_manifest(path: &Path) -> Result<PathBuf> {
    let current = path.join("CURRENT");
    let text = String::from_utf8_lossy(&read(&current)?).into_owned();
    match text.strip_suffix('\n').map(|name| path.join(name)) {
        Some(manifest) if is_file(&manifest)? => Ok(manifest),
        _ => {
            let (kind, key) = (CorruptionKind::Database, current.display().to_string());
            let found = format!("{text:?}");
            Err(Error::corruption(kind, key, "the name of a file", found))
        }
    }
}

pub(crate) fn corrupt(manifest: &Path, offset: usize, expected: &str, found: &str) -> Error {
    let key = format!("byte {offset} of {}", manifest.display());
    Error::corruption(CorruptionKind::Database, key, expected, found)
}

/// The last edits, if their sync has failed and RocksDB has deleted their SST files.
///
/// RocksDB means to keep such SST files, but takes any change of an option for a successful write
/// of the MANIFEST (`VersionSet::ProcessManifestWrites` of 10.4 and 11.8). It has not applied the
/// edits, so the inputs of the compaction, or the WALs of the flush, still exist. Without them, a
/// missing SST file is corruption.
pub(super) struct AbandonedTail {
    /// The offset at which the earlier edits end, and their state.
    pub start: usize,
    pub before: ManifestState,
    /// The last sequence number in the missing SST files.
    pub last_sequence: u64,
}

impl AbandonedTail {
    /// Returns the edits that look abandoned, given the numbers of the files that exist.
    pub(super) fn of(
        edits: &[Payload],
        tables: &BTreeSet<u64>,
        logs: &BTreeSet<u64>,
    ) -> Option<Self> {
        let (mut kept, mut has_input_ssts) = (None, false);
        for (position, edit) in edits.iter().enumerate().rev() {
            let edit = ManifestState::of(std::slice::from_ref(edit))?;
            let drops_family = edit.flushed_wals_end().is_none();
            // A move to another level deletes and adds the same SST file.
            let created = &edit.added_ssts - &edit.deleted_ssts;
            if drops_family || !created.is_disjoint(tables) || !edit.deleted_ssts.is_subset(tables)
            {
                break;
            }
            if !created.is_empty() {
                kept = Some(position);
                has_input_ssts |= !edit.deleted_ssts.is_empty();
            }
        }
        let (before, tail) = edits.split_at_checked(kept?)?;
        let start = before.last()?.end;
        let (before, tail) = (ManifestState::of(before)?, ManifestState::of(tail)?);
        let flushed = before.min_wal..tail.flushed_wals_end()?;
        let has_inputs = has_input_ssts || logs.iter().any(|log| flushed.contains(log));
        let has_synced_wals = before.required_wals().all(|(log, _)| logs.contains(log));
        (before.is_complete && has_inputs && has_synced_wals).then_some(AbandonedTail {
            start,
            before,
            last_sequence: tail.last_sequence,
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|e| Error::io("read", path, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_are_abandoned_only_if_their_inputs_exist_and_their_tables_do_not() {
        let add = |table| vec![103, 0, table, 99, 1, b'a', 1, b'z', 4, 5, 1];
        let delete = |table| vec![6, 0, table];
        let kept = |tail: &[&Vec<u8>], tables: &[u64], logs: &[u64]| {
            // The initial state has SST file 4, and recovery starts with WAL 5.
            let mut edits = vec![add(4), vec![3, 6, 10, 5]];
            edits.extend(tail.iter().copied().cloned());
            let edits = Vec::from_iter((1..).zip(edits).map(|(end, bytes)| Payload { bytes, end }));
            let [tables, logs] = [tables, logs].map(|all| all.iter().copied().collect());
            AbandonedTail::of(&edits, &tables, &logs).map(|tail| tail.start)
        };
        let compaction = [delete(4), add(7)].concat();
        assert_eq!(kept(&[&compaction], &[4], &[]), Some(2));
        assert_eq!(kept(&[&compaction], &[4, 7], &[]), None);
        assert_eq!(kept(&[&compaction], &[], &[5]), None);

        let (flush, min_wal) = ([vec![2, 6], add(7)].concat(), vec![10, 6]);
        assert_eq!(kept(&[&flush, &min_wal], &[4], &[5, 6]), Some(2));
        assert_eq!(kept(&[&flush, &min_wal], &[4], &[3, 6]), None);
        let moved = [delete(4), add(4)].concat();
        assert_eq!(kept(&[&flush, &min_wal, &moved], &[4], &[5, 6]), Some(2));
        assert_eq!(kept(&[&flush, &min_wal, &moved], &[4], &[6]), None);
        let wal_synced = vec![0x87, 0x40, 4, 6, 2, 99, 1];
        assert_eq!(kept(&[&wal_synced, &flush], &[4], &[5, 6]), Some(3));
        assert_eq!(kept(&[&wal_synced, &flush], &[4], &[5]), None);
        let drop_family = vec![0xc8, 0x01, 1, 0xca, 0x01];
        for later in [delete(7), add(8), drop_family] {
            assert_eq!(kept(&[&flush, &later], &[4, 8], &[5, 6]), None);
        }
    }
}
