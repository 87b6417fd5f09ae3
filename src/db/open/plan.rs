//! The second step of an open: decides whether the inspected store may open, and with which changes
//! to its files. This module does no I/O.
//!
//! The checks look for losses that RocksDB's recovery would hide. docs/store/integrity.md gives
//! the reason for each check.
//!
//! The [parent module](super) defines sequence numbers, edits, cuts and orphans. A *hole* is an
//! invalid record of the MANIFEST that valid records follow. *Abandoned* edits are the last edits
//! of a MANIFEST if their sync has failed, so that RocksDB never acted on them.

use std::path::{Path, PathBuf};

use super::checksums::EntryFile;
use super::inspect::{DatabaseFiles, InspectedDb, Inspection};
use crate::config::{COLUMN_FAMILIES, has_segments};
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::paths::DATABASE_DIR;
use crate::files::sync_marker;
use crate::files::sync_marker::slot::{MarkerRecord, Slot};
use crate::rocksdb_files::manifest::Manifest;
use crate::rocksdb_files::version_edit::ManifestState;
use crate::rocksdb_files::wals::{self, WalFile};

/// The changes with which a store opens. The default plan creates a new store.
///
/// Invariant: if a crash interrupts the cuts and deletions, the next plan has the same `sequence`.
#[derive(Default)]
pub(crate) struct Plan {
    /// The content of the sync marker, or `None` until the creation of the store is complete.
    pub marker: Option<(MarkerRecord, Slot)>,
    /// The existing column families; none without a database.
    pub families: Vec<String>,
    /// The cut that removes a torn write or abandoned edits from the MANIFEST.
    pub manifest_cut: Option<Cut>,
    /// The cuts that remove unused space and unsynced writes from the WALs.
    pub wal_cuts: Vec<Cut>,
    /// The SST files of interrupted opens, flushes and compactions.
    pub orphans: Vec<PathBuf>,
    /// The sequence number that the recovery must reach.
    pub sequence: u64,
    /// Whether the WALs have writes, which the recovery converts to SST files.
    pub needs_replay: bool,
    /// The total length of the valid records in the WALs that the recovery reads.
    pub replayed_bytes: u64,
    /// The SST files whose checksums the default open verifies.
    pub entry_files: Vec<EntryFile>,
    /// Whether RocksDB may be unable to open some of these files. Only a repair has such a plan.
    pub has_corrupt_entry_files: bool,
}

/// The truncation of a file.
pub(crate) struct Cut {
    pub path: PathBuf,
    /// The length after the cut, in bytes.
    pub new_len: u64,
    /// The length before the cut, in bytes.
    pub old_len: u64,
}

impl Cut {
    /// Returns the cut that shortens a file to `new_len`, or `None` if it would remove nothing.
    pub(crate) fn new(path: &Path, new_len: usize, old_len: usize) -> Option<Cut> {
        if new_len >= old_len {
            return None;
        }
        Some(Cut {
            path: path.to_owned(),
            new_len: new_len as u64,
            old_len: old_len as u64,
        })
    }

    fn describe(&self, reason: &str) -> String {
        format!(
            "cut the last {} of {} bytes of {}: {reason}",
            self.old_len - self.new_len,
            self.old_len,
            self.path.display()
        )
    }
}

impl Plan {
    /// Describes each change for operators. The open logs these texts, and tools print them.
    pub(crate) fn steps(&self) -> Vec<String> {
        let mut steps = Vec::new();
        if let Some(cut) = &self.manifest_cut {
            steps.push(cut.describe("an interrupted write"));
        }
        for cut in &self.wal_cuts {
            steps.push(cut.describe("unused space or unsynced writes"));
        }

        for orphan in &self.orphans {
            let file = orphan.display();
            steps.push(format!("delete {file}, which is not part of the database"));
        }

        if self.needs_replay {
            let sequence = self.sequence;
            steps.push(format!("replay the WAL up to sequence number {sequence}"));
        }
        steps
    }
}

/// Returns the plan for a store.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::AcknowledgedWritesLost`]: the store must not open.
pub(super) fn plan(inspection: &Inspection) -> Result<Plan> {
    let db_dir = inspection.dir.join(DATABASE_DIR);
    match &inspection.database {
        InspectedDb::Present(files) => plan_recovery(inspection, files, &db_dir)
            .map_err(|e| attribute_to_hole(&files.manifest, e)),

        // A database has lost its `CURRENT`. Refuse it, or RocksDB would create a new database over
        // the remaining files.
        InspectedDb::Absent {
            remnant: Some(file),
            ..
        } => {
            let kind = CorruptionKind::CurrentMissing;
            let current = db_dir.join("CURRENT");
            let name = file.file_name().unwrap_or_default().display();
            let found = format!("none, but a file {name}");
            Err(corrupt(kind, &current, "a file CURRENT", &found))
        }

        // A store has lost both its database and its sync marker.
        InspectedDb::Absent { was_opened, .. } if *was_opened && inspection.marker.is_none() => {
            let expected = "the database of a store that has been open";
            Err(corrupt(CorruptionKind::Database, &db_dir, expected, "none"))
        }

        // The store is new, unless a sync marker shows that it has had writes.
        InspectedDb::Absent { .. } => {
            let recovered_sequence = 0;
            check_synced(inspection, recovered_sequence)?;
            Ok(Plan::default())
        }
    }
}

/// Checks the files of an existing database, and plans its recovery.
fn plan_recovery(inspection: &Inspection, files: &DatabaseFiles, db_dir: &Path) -> Result<Plan> {
    let (state, manifest_end) = effective_manifest(files);
    check_ssts(files, state, db_dir)?;

    let wal_writes = wals::join(needed_wals(files, state), state.flushed_sequence)?;
    // The recovery ends with the last write in the WALs, or in the SST files if the WALs have none.
    let sequence = wal_writes.last_sequence.unwrap_or(state.last_sequence);

    // A database without writes may lack families, because its creation can have been interrupted.
    let families = state.family_names();
    if sequence > 0 {
        check_families(&families, db_dir)?;
    }
    check_marker(inspection, files, sequence)?;

    // Invalid bytes in the last WAL count as a torn write if all synced writes precede them. If
    // synced writes are missing, these bytes are the cause, and the error names their place.
    check_synced(inspection, sequence)
        .and_then(|()| check_wal_lengths(&inspection.wal_dir, files, state))
        .and_then(|()| {
            check_wals_cover_flushes(&inspection.wal_dir, state, wal_writes.last_sequence)
        })
        .map_err(|e| wal_writes.corruption.unwrap_or(e))?;
    check_cut_edits(&inspection.wal_dir, files, sequence)?;

    let mut wal_cuts = Vec::new();
    let mut replayed_bytes = 0;
    for wal in needed_wals(files, state) {
        let valid_len = wal.prefix().end;
        wal_cuts.extend(Cut::new(&wal.path, valid_len, wal.len));
        replayed_bytes += valid_len as u64;
    }

    Ok(Plan {
        marker: inspection
            .marker
            .filter(|(record, _)| !record.is_of_creation()),
        families,
        manifest_cut: Cut::new(&files.manifest.path, manifest_end, files.manifest.len),
        wal_cuts,
        orphans: files.orphans.clone(),
        sequence,
        needs_replay: wal_writes.last_sequence.is_some(),
        replayed_bytes,
        entry_files: entry_files(state, db_dir),
        has_corrupt_entry_files: false,
    })
}

/// Checks that no write is lost if the invalid end of the MANIFEST is cut off. The writes that the
/// removed edits have flushed must still be in the WALs, which end with `sequence`.
fn check_cut_edits(wal_dir: &Path, files: &DatabaseFiles, sequence: u64) -> Result<()> {
    // After a power cut, the edits after a hole can know of later writes than the sync marker.
    if let Some(hole) = &files.manifest.hole
        && sequence < hole.later_sequence
    {
        return Err(wals::wrong_end(wal_dir, sequence, hole.later_sequence));
    }

    if files.manifest.has_lost_flush(&files.wals) {
        let expected = "the WAL that only some column families have flushed";
        return Err(corrupt(CorruptionKind::Wal, wal_dir, expected, "none"));
    }
    Ok(())
}

/// Rewrites an error about missing writes or mismatched files so that it names the MANIFEST's hole
/// as the cause. Returns any other error unchanged, and all errors if there is no hole.
///
/// The plan cannot use the edits from the hole on, but RocksDB may have deleted files because of
/// them.
fn attribute_to_hole(manifest: &Manifest, error: Error) -> Error {
    let Some(hole) = &manifest.hole else {
        return error;
    };

    let (kind, consequence) = match &error.0 {
        Reason::AcknowledgedWritesLost { .. }
        | Reason::Corruption {
            kind: CorruptionKind::Wal,
            ..
        } => (CorruptionKind::Manifest, "writes are missing".to_owned()),
        // No cut can repair this, because the earlier edits need a file that is gone.
        Reason::Corruption {
            kind: CorruptionKind::Database,
            key,
            ..
        } => (CorruptionKind::Database, format!("{key} does not match")),
        _ => return error,
    };

    let key = format!("byte {} of {}", hole.offset, manifest.path.display());
    let found = format!("another one, and without the edits from there on, {consequence}");
    Error::corruption(kind, key, "a valid record", found)
}

/// Returns the SST files of the entries. The store's other files need no comparison with their
/// checksums, because the open of a group reads all its other records anyway.
fn entry_files(state: &ManifestState, db_dir: &Path) -> Vec<EntryFile> {
    let mut files = Vec::new();
    for (number, sst) in &state.live_ssts {
        if let Some(family) = state.families.get(&sst.family)
            && has_segments(family)
        {
            files.push(EntryFile {
                path: db_dir.join(format!("{number:06}.sst")),
                len: sst.len,
                checksum: sst.checksum,
            });
        }
    }
    files
}

/// Returns the state from which RocksDB will recover, and the offset at which its edits end.
///
/// Abandoned edits are left out only if that loses no data: the earlier SST files and the WALs
/// together must have all writes of the missing SST files.
fn effective_manifest(files: &DatabaseFiles) -> (&ManifestState, usize) {
    if let Some(tail) = &files.abandoned_tail {
        let state = &tail.state_before;
        if let Ok(wal_writes) = wals::join(needed_wals(files, state), state.flushed_sequence) {
            let last_in_wals = wal_writes.last_sequence.unwrap_or(0);
            if tail.last_sequence <= state.flushed_sequence.max(last_in_wals) {
                return (state, tail.start);
            }
        }
    }

    (&files.manifest.state, files.manifest.end)
}

/// Returns the WALs that the recovery reads.
///
/// Obsolete WALs must not be checked for gaps. RocksDB deletes the newest of them first, so a power
/// cut can bring an old WAL back without its successor.
fn needed_wals<'a>(
    files: &'a DatabaseFiles,
    state: &ManifestState,
) -> impl Iterator<Item = &'a WalFile> {
    files.wals.iter().filter(|wal| wal.number >= state.min_wal)
}

/// Checks that the database has all families of a store. The open would otherwise create a lost
/// family again, without the votes or the entries that it held.
fn check_families(families: &[String], db_dir: &Path) -> Result<()> {
    for &name in COLUMN_FAMILIES {
        if !families.iter().any(|family| family == name) {
            let expected = format!("the column family {name:?}");
            return Err(corrupt(CorruptionKind::Database, db_dir, &expected, "none"));
        }
    }
    Ok(())
}

/// Checks that each live SST file exists, and is the file that the MANIFEST describes.
fn check_ssts(files: &DatabaseFiles, state: &ManifestState, db_dir: &Path) -> Result<()> {
    for (number, listed) in &state.live_ssts {
        let difference = match files.ssts.get(number) {
            Some(file) => file.difference(*number, listed),
            None => Some("no file".to_owned()),
        };
        if let Some(found) = difference {
            let file = db_dir.join(format!("{number:06}.sst"));
            let expected = "the SST file that the MANIFEST lists";
            return Err(corrupt(CorruptionKind::Database, &file, expected, &found));
        }
    }
    Ok(())
}

/// Checks that the sync marker belongs to this database, whose writes end with `sequence`.
fn check_marker(inspection: &Inspection, files: &DatabaseFiles, sequence: u64) -> Result<()> {
    let (kind, found) = match &inspection.marker {
        // The first marker of a creation has no database id yet. It fits only a database with at
        // most one write, because a creation writes nothing but the format record.
        Some((marker, _)) if marker.is_of_creation() && sequence <= 1 => return Ok(()),
        Some((marker, _)) if !marker.is_of_creation() && marker.database_id == files.id => {
            return Ok(());
        }
        Some(_) => (CorruptionKind::SyncMarkerForeign, "that of another store"),
        None => (CorruptionKind::SyncMarkerMissing, "no file"),
    };

    let path = sync_marker::path(&inspection.dir);
    Err(corrupt(kind, &path, "the marker of this store", found))
}

/// Checks that a recovery up to sequence number `recovered` includes all writes that the sync
/// marker or a note records as synced.
fn check_synced(inspection: &Inspection, recovered: u64) -> Result<()> {
    let synced = inspection.synced_sequence();
    if recovered < synced {
        return Err(Error(Reason::AcknowledgedWritesLost { synced, recovered }));
    }
    Ok(())
}

/// Checks that each WAL has at least as many valid bytes as the MANIFEST records as synced.
fn check_wal_lengths(wal_dir: &Path, files: &DatabaseFiles, state: &ManifestState) -> Result<()> {
    for (number, synced_len) in state.required_wals() {
        let wal = files.wals.iter().find(|wal| wal.number == *number);
        let found = match wal.map(|wal| wal.prefix().end as u64) {
            Some(valid_len) if valid_len >= *synced_len => continue,
            Some(valid_len) => format!("{valid_len} valid ones"),
            None => "no file".to_owned(),
        };

        let file = wal_dir.join(format!("{number:06}.log"));
        let expected = format!("{synced_len} synced bytes");
        return Err(corrupt(CorruptionKind::Wal, &file, &expected, &found));
    }
    Ok(())
}

/// Checks that the WALs reach the last write that any family has flushed. Otherwise the other
/// families have lost their part of the writes up to that one.
///
/// `last_in_wals` is the last sequence number in the WALs, or `None` if they have no writes.
fn check_wals_cover_flushes(
    wal_dir: &Path,
    state: &ManifestState,
    last_in_wals: Option<u64>,
) -> Result<()> {
    let flushed_by_any_family = state.last_sequence;
    let flushed_by_all_families = state.flushed_sequence;

    match last_in_wals {
        Some(last) if last < flushed_by_any_family => {
            Err(wals::wrong_end(wal_dir, last, flushed_by_any_family))
        }
        None if flushed_by_all_families < flushed_by_any_family => {
            let expected = format!("a WAL from sequence number {}", flushed_by_all_families + 1);
            let found = "none, although only some column families are flushed";
            Err(corrupt(CorruptionKind::Wal, wal_dir, &expected, found))
        }
        _ => Ok(()),
    }
}

fn corrupt(kind: CorruptionKind, path: &Path, expected: &str, found: &str) -> Error {
    Error::corruption(kind, path.display().to_string(), expected, found)
}
