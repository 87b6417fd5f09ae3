//! Checks of the MANIFEST before RocksDB reads it.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::fs::{list_numbered, remove_file, sync_dir};
use crate::rocks::version_edit::ManifestState;
use crate::rocks::{live_logs, wal_scan};

/// Returns whether the file `CURRENT` exists and names anything. An empty one is as good as none.
///
/// # Errors
/// [`Reason::Io`]: the file cannot be read, which is no proof that the database is gone.
pub(super) fn has_current(path: &Path) -> Result<bool> {
    match read(&path.join("CURRENT")) {
        Ok(name) => Ok(!name.trim_ascii().is_empty()),
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Refuses a `CURRENT` that names no file, for which RocksDB has no distinct error, and a MANIFEST
/// that makes RocksDB loop forever. RocksDB itself detects any other corruption.
///
/// # Errors
/// [`Reason::Corruption`] names the file. [`Reason::Io`]: a file cannot be read.
pub(super) fn check(path: &Path) -> Result<()> {
    let manifest = current_manifest(path)?;
    if !is_file(&manifest)? {
        let current = path.join("CURRENT");
        let found = format!("{:?}", String::from_utf8_lossy(&read(&current)?));
        let (kind, key) = (CorruptionKind::Database, current.display().to_string());
        return Err(Error::corruption(kind, key, "the name of a file", found));
    }
    match wal_scan::hangs_rocksdb_at(&read(&manifest)?, 0) {
        Some(offset) => {
            let (expected, found) = wal_scan::HANGS;
            Err(corrupt(&manifest, offset, expected, found))
        }
        None => Ok(()),
    }
}

/// Returns what the MANIFEST records about the tables.
///
/// Also refuses a MANIFEST that ends within its initial state: RocksDB would ignore the missing
/// column families. `CURRENT` names a MANIFEST only after that state has been synced.
///
/// # Errors
/// [`Reason::Corruption`]: RocksDB 11.8 does not write such a MANIFEST; perhaps another version does
/// ([`rocksdb_version`](super::rocksdb_version)). [`Reason::Io`].
pub(super) fn state(path: &Path) -> Result<ManifestState> {
    let manifest = current_manifest(path)?;
    let corrupt = |offset, expected: &str, found: &str| corrupt(&manifest, offset, expected, found);
    let bytes = read(&manifest)?;
    let (edits, corruption) = wal_scan::payloads(&bytes);
    if let Some(offset) = corruption {
        return Err(corrupt(offset, "a valid record", "another one"));
    }
    let mut state = ManifestState::default();
    for (number, edit) in edits.iter().enumerate() {
        let found = format!("an unknown field in record {number}");
        state
            .add(edit)
            .ok_or_else(|| corrupt(bytes.len(), "version edits of RocksDB 11.8", &found))?;
    }
    if !state.is_complete {
        let expected = "the complete initial state of a MANIFEST";
        return Err(corrupt(bytes.len(), expected, "the end of the file"));
    }
    Ok(state)
}

/// Deletes the tables that interrupted opens, flushes and compactions have left. RocksDB deletes them only at the end of
/// a successful open, which may need their space.
///
/// All checks must have passed, because a corrupt MANIFEST can lack tables with acknowledged writes. A table stays if any
/// edit has added it, because a power cut can still undo the edit that has deleted it.
///
/// # Errors
/// [`Reason::Io`]. Some of the tables may have been deleted.
pub(super) fn remove_orphaned_tables(path: &Path, checked: &ManifestState) -> Result<()> {
    let mut orphans = list_numbered(path, ".sst")?;
    orphans.retain(|(number, _)| !checked.added_tables.contains(number));
    if orphans.is_empty() {
        return Ok(());
    }
    // Otherwise a power cut could restore an earlier `CURRENT`, whose MANIFEST has other tables.
    sync_dir(path)?;
    for (_, table) in orphans {
        remove_file(&table)?;
        log::info!(
            "deleted {}, which is not part of the database",
            table.display()
        );
    }
    // Some file systems release the space only now.
    sync_dir(path)
}

/// Returns whether the MANIFEST has a valid record that RocksDB 11.8 does not write.
///
/// # Errors
/// [`Reason::Io`]: a file cannot be read.
pub(super) fn is_foreign(path: &Path) -> Result<bool> {
    if !has_current(path)? {
        return Ok(false);
    }
    let manifest = current_manifest(path)?;
    if !is_file(&manifest)? {
        return Ok(false);
    }
    let bytes = read(&manifest)?;
    let is_known = |edit: &Vec<u8>| ManifestState::default().add(edit).is_some();
    let (edits, _) = wal_scan::payloads(&bytes);
    Ok(wal_scan::has_foreign_record(&bytes, 0, 0) || !edits.iter().all(is_known))
}

/// Returns whether there is a file; only a definite answer may lead to an error that reports corruption.
fn is_file(path: &Path) -> Result<bool> {
    match fs::metadata(path) {
        Ok(found) => Ok(found.is_file()),
        Err(e) => match e.kind() {
            // A corrupt name may be none that a file can have.
            ErrorKind::NotFound
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput => Ok(false),
            _ => Err(Error::io("find", path, e)),
        },
    }
}

/// Returns the path that `CURRENT` names; the file may be missing.
pub(super) fn current_manifest(path: &Path) -> Result<PathBuf> {
    let name = read(&path.join("CURRENT"))?;
    Ok(path.join(String::from_utf8_lossy(&name).trim_end()))
}

fn corrupt(manifest: &Path, offset: usize, expected: &str, found: &str) -> Error {
    let key = format!("byte {offset} of {}", manifest.display());
    Error::corruption(CorruptionKind::Database, key, expected, found)
}

/// The remains of a write to the MANIFEST that a power cut interrupted. RocksDB syncs each record
/// before it acts on it, so nothing depends on this one. But if the file has its new length and
/// lacks some pages, RocksDB 11.8 reports corruption and refuses the database.
///
/// A corrupt synced record looks the same. Then other checks fail: RocksDB misses tables, or
/// its last sequence number or the sync marker reveals a flush whose log is gone (docs/internals/integrity.md).
pub(super) struct TornTail {
    manifest: PathBuf,
    start: u64,
    bytes: Vec<u8>,
}

/// The last edits, if their sync has failed and RocksDB has deleted their tables.
///
/// RocksDB means to keep such tables, but takes any change of an option for a successful write of the MANIFEST
/// (`VersionSet::ProcessManifestWrites` of 10.4 and 11.8). It has not applied the edits, so the inputs of the compaction,
/// or the logs of the flush, still exist. Without them, a missing table is corruption.
///
/// Invariant: all inputs are found before the edits are cut off. The later checks of the open cannot take this task,
/// because a process that dies during them restores no edit, and the missing tables would be useless if they returned.
struct AbandonedTail {
    /// The number of earlier edits, and their state.
    kept: usize,
    before: ManifestState,
    /// The last sequence number in the missing tables.
    last_sequence: u64,
}

impl AbandonedTail {
    /// Returns the offset of such edits in a MANIFEST.
    fn find(manifest: &[u8], path: &Path, logs: &Path) -> Result<Option<usize>> {
        let numbers = |dir, suffix| -> Result<BTreeSet<u64>> {
            let files = list_numbered(dir, suffix)?.into_iter();
            Ok(files.map(|(number, _)| number).collect())
        };
        let (edits, None) = wal_scan::payloads(manifest) else {
            return Ok(None);
        };
        match Self::of(&edits, &numbers(path, ".sst")?, &numbers(logs, ".log")?) {
            Some(tail) if tail.is_logged(logs)? => Ok(Some(end_of_edits(manifest, tail.kept))),
            _ => Ok(None),
        }
    }

    /// Returns the edits that look abandoned, given the numbers of the files that exist.
    fn of(edits: &[Vec<u8>], tables: &BTreeSet<u64>, logs: &BTreeSet<u64>) -> Option<Self> {
        let (mut kept, mut has_input_tables) = (None, false);
        for (position, edit) in edits.iter().enumerate().rev() {
            let edit = ManifestState::of(std::slice::from_ref(edit))?;
            let drops_family = edit.flushed_logs_end().is_none();
            // A move to another level deletes and adds the same table.
            let created = &edit.added_tables - &edit.deleted_tables;
            if drops_family
                || !created.is_disjoint(tables)
                || !edit.deleted_tables.is_subset(tables)
            {
                break;
            }
            if !created.is_empty() {
                kept = Some(position);
                has_input_tables |= !edit.deleted_tables.is_empty();
            }
        }
        let kept = kept?;
        let (before, tail) = edits.split_at_checked(kept)?;
        let (before, tail) = (ManifestState::of(before)?, ManifestState::of(tail)?);
        let flushed = before.min_log..tail.flushed_logs_end()?;
        let has_inputs = has_input_tables || logs.iter().any(|log| flushed.contains(log));
        let has_synced_logs = before
            .synced_logs
            .range(before.min_log..)
            .all(|log| logs.contains(log));
        (before.is_complete && has_inputs && has_synced_logs).then_some(AbandonedTail {
            kept,
            before,
            last_sequence: tail.last_sequence,
        })
    }

    /// Returns whether the logs in `dir` have each write that the earlier tables lack.
    fn is_logged(&self, dir: &Path) -> Result<bool> {
        let (min_log, flushed) = (self.before.min_log, self.before.settled_sequence);
        let logs = live_logs::scan(dir, min_log)?;
        let needed = logs.iter().filter(|log| log.number >= min_log);
        Ok(live_logs::join(needed, flushed).is_ok_and(|joined| {
            self.last_sequence <= flushed
                || joined
                    .sequences
                    .is_some_and(|logged| self.last_sequence < logged.end)
        }))
    }
}

/// Returns the length of the shortest start of a MANIFEST that has `count` edits.
fn end_of_edits(manifest: &[u8], count: usize) -> usize {
    let (mut low, mut high) = (0, manifest.len());
    while low < high {
        let middle = low.midpoint(high);
        let (edits, _) = wal_scan::payloads(manifest.get(..middle).unwrap_or_default());
        if edits.len() < count {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

/// Cuts off a torn or an [abandoned](AbandonedTail) tail. Returns `None` if there is none or if valid records follow, which is corruption.
///
/// # Errors
/// [`Reason::Io`]: a file could not be read or cut.
pub(super) fn cut_torn_tail(path: &Path, logs: &Path) -> Result<Option<TornTail>> {
    let manifest = current_manifest(path)?;
    if !is_file(&manifest)? {
        return Ok(None);
    }
    let bytes = read(&manifest)?;
    let torn = wal_scan::torn_tail(&bytes);
    let whole = bytes.get(..torn.unwrap_or(bytes.len())).unwrap_or_default();
    let Some(start) = AbandonedTail::find(whole, path, logs)?.or(torn) else {
        return Ok(None);
    };
    let tail = TornTail {
        bytes: bytes.get(start..).unwrap_or_default().to_vec(),
        start: start as u64,
        manifest,
    };
    log::warn!(
        "cut off the last {} bytes of {}, an interrupted write",
        tail.bytes.len(),
        tail.manifest.display()
    );
    tail.change("cut", |file| file.set_len(tail.start))?;
    Ok(Some(tail))
}

impl TornTail {
    /// Restores the file, because another check refuses the database.
    ///
    /// # Errors
    /// [`Reason::Io`]: the file could not be written.
    pub(super) fn restore(&self) -> Result<()> {
        self.change("write", |file| {
            file.seek(SeekFrom::Start(self.start))?;
            file.write_all(&self.bytes)
        })
    }

    fn change(
        &self,
        op: &'static str,
        change: impl FnOnce(&mut File) -> std::io::Result<()>,
    ) -> Result<()> {
        let opened = OpenOptions::new().write(true).open(&self.manifest);
        opened
            .and_then(|mut file| {
                change(&mut file)?;
                file.sync_all()
            })
            .map_err(|e| Error::io(op, &self.manifest, e))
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
            // The initial state has table 4, and recovery starts with log 5.
            let mut edits = vec![add(4), vec![3, 6, 10, 5]];
            edits.extend(tail.iter().copied().cloned());
            let [tables, logs] = [tables, logs].map(|all| all.iter().copied().collect());
            AbandonedTail::of(&edits, &tables, &logs).map(|tail| tail.kept)
        };
        let compaction = [delete(4), add(7)].concat();
        assert_eq!(kept(&[&compaction], &[4], &[]), Some(2));
        assert_eq!(kept(&[&compaction], &[4, 7], &[]), None);
        assert_eq!(kept(&[&compaction], &[], &[5]), None);

        let (flush, min_log) = ([vec![2, 6], add(7)].concat(), vec![10, 6]);
        assert_eq!(kept(&[&flush, &min_log], &[4], &[5, 6]), Some(2));
        assert_eq!(kept(&[&flush, &min_log], &[4], &[3, 6]), None);
        let moved = [delete(4), add(4)].concat();
        assert_eq!(kept(&[&flush, &min_log, &moved], &[4], &[5, 6]), Some(2));
        assert_eq!(kept(&[&flush, &min_log, &moved], &[4], &[6]), None);
        let log_synced = vec![0x87, 0x40, 4, 6, 2, 99, 1];
        assert_eq!(kept(&[&log_synced, &flush], &[4], &[5, 6]), Some(3));
        assert_eq!(kept(&[&log_synced, &flush], &[4], &[5]), None);
        let drop_family = vec![0xc8, 0x01, 1, 0xca, 0x01];
        for later in [delete(7), add(8), drop_family] {
            assert_eq!(kept(&[&flush, &later], &[4, 8], &[5, 6]), None);
        }
    }
}
