//! The second step of an open: decides on the result of the inspection. Pure.
//!
//! The plan checks what a writable open would change or hide. docs/internals/integrity.md gives the
//! reason for each check.

use std::path::{Path, PathBuf};

use super::checksums::EntryFile;
use super::inspect::{DatabaseFiles, Found, Inspection};
use super::version_edit::ManifestState;
use super::wals::{self, Recoverable, WalFile};
use crate::config::{COLUMN_FAMILIES, has_segments};
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::fs::DATABASE_DIR;
use crate::files::sync_marker;
use crate::files::sync_marker::slot::{Record, Slot};

/// The changes with which a store opens. The default creates a store.
///
/// Invariant: after any part of the cuts and deletions, the next plan has the same `sequence`.
#[derive(Default)]
pub(crate) struct Plan {
    /// `None` until the creation of the store is complete.
    pub marker: Option<(Record, Slot)>,
    /// The existing column families; none without a database.
    pub families: Vec<String>,
    /// A torn write or failed edits.
    pub manifest_cut: Option<Cut>,
    /// Unused space and unsynced writes.
    pub wal_cuts: Vec<Cut>,
    /// The SST files of interrupted opens, flushes and compactions.
    pub orphans: Vec<PathBuf>,
    /// The sequence number that the recovery must reach.
    pub sequence: u64,
    /// Whether the WALs have writes, which the recovery converts to SST files.
    pub replays: bool,
    /// The size of these writes.
    pub replayed_bytes: u64,
    pub entry_files: Vec<EntryFile>,
}

/// The end of a file that is cut off.
pub(crate) struct Cut {
    pub path: PathBuf,
    /// The lengths after and before the cut, in bytes.
    pub kept: u64,
    pub len: u64,
}

impl Cut {
    /// Returns `None` if the whole file is kept.
    pub(crate) fn new(path: &Path, kept: usize, len: usize) -> Option<Cut> {
        let (path, kept, len) = (path.to_owned(), kept as u64, len as u64);
        (kept < len).then_some(Cut { path, kept, len })
    }
}

impl Plan {
    /// Describes the changes, for the log and for operators.
    pub(crate) fn steps(&self) -> Vec<String> {
        let cut = |Cut { path, kept, len }: &Cut, what| {
            let (count, path) = (len - kept, path.display());
            format!("cut the last {count} of {len} bytes of {path}: {what}")
        };
        let (manifest, wals) = (self.manifest_cut.iter(), self.wal_cuts.iter());
        let mut steps = Vec::from_iter(manifest.map(|of| cut(of, "an interrupted write")));
        steps.extend(wals.map(|of| cut(of, "unused space or unsynced writes")));
        let orphans = self.orphans.iter().map(|path| path.display());
        steps.extend(orphans.map(|of| format!("delete {of}, which is not part of the database")));
        let replay = self.replays.then_some(self.sequence);
        steps.extend(replay.map(|last| format!("replay the WAL up to sequence number {last}")));
        steps
    }
}

/// Returns the plan for a store.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::AcknowledgedWritesLost`]: the store must not open.
pub(super) fn plan(found: &Inspection) -> Result<Plan> {
    let path = found.dir.join(DATABASE_DIR);
    match &found.database {
        Found::Database(files) => plan_recovery(found, files, &path),
        // RocksDB would create a new database over the other files.
        Found::Absent {
            remnant: Some(file),
            ..
        } => {
            let (kind, current) = (CorruptionKind::CurrentMissing, path.join("CURRENT"));
            let name = file.file_name().unwrap_or_default().display();
            let found = format!("none, but a file {name}");
            Err(corrupt(kind, &current, "a file CURRENT", &found))
        }
        Found::Absent { was_opened, .. } if *was_opened && found.marker.is_none() => {
            let expected = "the database of a store that has been open";
            Err(corrupt(CorruptionKind::Database, &path, expected, "none"))
        }
        Found::Absent { .. } => check_synced(found, 0).map(|()| Plan::default()),
    }
}

fn plan_recovery(found: &Inspection, files: &DatabaseFiles, path: &Path) -> Result<Plan> {
    let (state, manifest_end) = kept_edits(files);
    let families = state.family_names();
    let marker = found.marker.filter(|(record, _)| !record.is_of_creation());
    check_ssts(files, state, path)?;
    let logged = wals::join(needed(files, state), state.settled_sequence)?;
    let (sequence, replays) = (
        logged.last.unwrap_or(state.last_sequence),
        logged.last.is_some(),
    );
    // The open would create an empty family, without the votes or the entries.
    let is_missing = |name: &&str| sequence > 0 && !families.iter().any(|of| of == name);
    if let Some(name) = COLUMN_FAMILIES.into_iter().find(is_missing) {
        let expected = format!("the column family {name:?}");
        return Err(corrupt(CorruptionKind::Database, path, &expected, "none"));
    }
    check_marker(found, files, sequence)?;
    // Invalid bytes are a torn write only after the last sync.
    let complete = check_synced(found, sequence)
        .and_then(|()| check_wals(&found.wal_dir, files, state, logged.last));
    complete.map_err(|e| logged.corruption.unwrap_or(e))?;
    let cut = |wal: &WalFile| Cut::new(&wal.path, wal.prefix().end, wal.len);
    Ok(Plan {
        marker,
        families,
        manifest_cut: Cut::new(&files.manifest.path, manifest_end, files.manifest.len),
        wal_cuts: needed(files, state).filter_map(cut).collect(),
        orphans: files.orphans.clone(),
        sequence,
        replays,
        replayed_bytes: needed(files, state)
            .map(|wal| wal.prefix().end as u64)
            .sum(),
        entry_files: entry_files(state, path),
    })
}

/// Returns the SST files of the entries. An open reads all other records of its groups anyway.
fn entry_files(state: &ManifestState, path: &Path) -> Vec<EntryFile> {
    let has_entries = |family| {
        state
            .families
            .get(&family)
            .is_some_and(|name| has_segments(name))
    };
    let tables = state
        .live_ssts
        .iter()
        .filter(|(_, table)| has_entries(table.family));
    let files = tables.map(|(number, table)| EntryFile {
        path: path.join(format!("{number:06}.sst")),
        len: table.len,
        checksum: table.checksum,
    });
    files.collect()
}

/// Returns the state and the end of the edits that count. Failed edits are undone only if the WALs
/// have each write that the earlier SST files lack.
fn kept_edits(files: &DatabaseFiles) -> (&ManifestState, usize) {
    if let Some(tail) = &files.abandoned
        && let flushed = tail.before.settled_sequence
        && let Ok(Recoverable { last, .. }) = wals::join(needed(files, &tail.before), flushed)
        && tail.last_sequence <= flushed.max(last.unwrap_or(0))
    {
        return (&tail.before, tail.start);
    }
    (&files.manifest.state, files.manifest.end)
}

/// Returns the WALs that the recovery reads. RocksDB unlinks the newest of the others first, so a
/// power cut can restore an old one without its successor.
fn needed<'a>(
    files: &'a DatabaseFiles,
    state: &ManifestState,
) -> impl Iterator<Item = &'a WalFile> {
    files.wals.iter().filter(|wal| wal.number >= state.min_wal)
}

fn check_ssts(files: &DatabaseFiles, state: &ManifestState, path: &Path) -> Result<()> {
    for (number, listed) in &state.live_ssts {
        let difference = match files.tables.get(number) {
            Some(file) => file.difference(*number, listed),
            None => Some("no file".to_owned()),
        };
        if let Some(found) = difference {
            let file = path.join(format!("{number:06}.sst"));
            let expected = "the SST file that the MANIFEST lists";
            return Err(corrupt(CorruptionKind::Database, &file, expected, &found));
        }
    }
    Ok(())
}

/// Checks that the sync marker belongs to this database, whose writes end with `sequence`.
fn check_marker(found: &Inspection, files: &DatabaseFiles, sequence: u64) -> Result<()> {
    let (kind, what) = match &found.marker {
        // A creation writes only the format record.
        Some((marker, _)) if marker.is_of_creation() && sequence <= 1 => return Ok(()),
        Some((marker, _)) if !marker.is_of_creation() && marker.database_id == files.id => {
            return Ok(());
        }
        Some(_) => (CorruptionKind::SyncMarkerForeign, "that of another store"),
        None => (CorruptionKind::SyncMarkerMissing, "no file"),
    };
    let path = sync_marker::path(&found.dir);
    Err(corrupt(kind, &path, "the marker of this store", what))
}

fn check_synced(found: &Inspection, recovered: u64) -> Result<()> {
    let synced = found.marker.map_or(0, |(marker, _)| marker.sequence);
    if recovered < synced {
        return Err(Error(Reason::AcknowledgedWritesLost { synced, recovered }));
    }
    Ok(())
}

/// Checks that the WALs, which end with `last`, have all writes that the MANIFEST knows of.
fn check_wals(
    dir: &Path,
    files: &DatabaseFiles,
    state: &ManifestState,
    last: Option<u64>,
) -> Result<()> {
    for (number, synced) in state.required_wals() {
        let wal = files.wals.iter().find(|wal| wal.number == *number);
        let valid = wal.map(|wal| wal.prefix().end as u64);
        if valid < Some(*synced) {
            let file = dir.join(format!("{number:06}.log"));
            let found = valid.map_or("no file".to_owned(), |len| format!("{len} valid ones"));
            let expected = format!("{synced} synced bytes");
            return Err(corrupt(CorruptionKind::Wal, &file, &expected, &found));
        }
    }
    match last {
        Some(last) => wals::check_end(dir, last, last.max(state.last_sequence)),
        None if state.settled_sequence < state.last_sequence => {
            let expected = format!("a WAL from sequence number {}", state.settled_sequence + 1);
            let found = "none, although only some column families are flushed";
            Err(corrupt(CorruptionKind::Wal, dir, &expected, found))
        }
        None => Ok(()),
    }
}

fn corrupt(kind: CorruptionKind, path: &Path, expected: &str, found: &str) -> Error {
    Error::corruption(kind, path.display().to_string(), expected, found)
}
