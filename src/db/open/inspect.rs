//! The first step of an open: reads the files of a closed store, and writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::config::has_segments;
use crate::error::{Error, Result};
use crate::files::listing::{list_if_present, list_numbered};
use crate::files::paths::{DATABASE_DIR, LOST_AND_FOUND, was_opened};
use crate::files::sync_marker;
use crate::files::sync_marker::slot::{DatabaseId, MarkerRecord, Slot};
use crate::format::sync_note::NoteKey;
use crate::rocksdb_files::manifest::{self, AbandonedTail, Manifest};
use crate::rocksdb_files::sst_file::{self, Fault, SstFile};
use crate::rocksdb_files::wals::{self, WalFile};

/// Everything that the plan depends on.
pub(super) struct Inspection {
    /// The directory of the store.
    pub dir: PathBuf,
    pub wal_dir: PathBuf,
    /// The content of the sync marker, or `None` if the file is missing.
    pub marker: Option<(MarkerRecord, Slot)>,
    pub database: InspectedDb,
}

/// The database that the inspection has found, or the evidence that there was one.
pub(super) enum InspectedDb {
    /// `CURRENT` names no MANIFEST.
    Absent {
        /// A file that only an earlier database can have left.
        remnant: Option<PathBuf>,
        /// Whether the lock files show that a store has been open in the directory.
        was_opened: bool,
    },
    Present(Box<DatabaseFiles>),
}

/// The files of an existing database.
pub(super) struct DatabaseFiles {
    pub id: DatabaseId,
    pub manifest: Manifest,
    /// The last edits of the MANIFEST, if the files on the disk suggest that their sync has failed.
    pub abandoned_tail: Option<AbandonedTail>,
    /// The existing SST files that an edit has added, by number.
    pub ssts: BTreeMap<u64, SstFile>,
    /// The existing SST files that no edit has added.
    pub orphans: Vec<PathBuf>,
    /// The WALs that a recovery can need, oldest first.
    pub wals: Vec<WalFile>,
}

impl Inspection {
    /// Returns the last sequence number that the sync marker or a note records as synced.
    pub(super) fn synced_sequence(&self) -> u64 {
        let marked = self.marker.map_or(0, |(marker, _)| marker.sequence);
        let InspectedDb::Present(files) = &self.database else {
            return marked;
        };

        let noted = files.wals.iter().map(|wal| wal.noted_sequence);
        noted.fold(marked, u64::max)
    }

    /// Hides the notes in the WALs from the plan.
    pub(super) fn ignore_notes(&mut self) {
        if let InspectedDb::Present(files) = &mut self.database {
            for wal in &mut files.wals {
                wal.noted_sequence = 0;
            }
        }
    }

    /// Hides from the plan the SST files of entries that are missing, or have a corrupt footer or
    /// meta block. Returns whether there were any. The groups then report their lost entries.
    ///
    /// An exchanged file stays visible, because RocksDB would read its entries. So does a missing
    /// file if the MANIFEST has a hole or there is an orphan: a lost edit may have replaced the
    /// missing file by that orphan, which an open would delete.
    pub(super) fn ignore_corrupt_entry_files(&mut self) -> bool {
        let InspectedDb::Present(files) = &mut self.database else {
            return false;
        };

        let state = &files.manifest.state;
        let mut has_corrupt_file = false;
        for (number, listed) in &state.live_ssts {
            let family = state.families.get(&listed.family);
            if !family.is_some_and(|family| has_segments(family)) {
                continue;
            }

            let is_unreadable = match files.ssts.get(number) {
                Some(file) => matches!(file.properties, Err(Fault::Footer | Fault::Block)),
                None => files.manifest.hole.is_none() && files.orphans.is_empty(),
            };
            if is_unreadable {
                // Describe the file as one that only RocksDB can verify, which the plan accepts.
                let unverified = SstFile {
                    len: listed.len,
                    properties: Ok(None),
                };
                files.ssts.insert(*number, unverified);
                has_corrupt_file = true;
            }
        }
        has_corrupt_file
    }
}

/// Reads the store in `dir`. If `CURRENT` is lost, a tool can name the MANIFEST to read in
/// `assumed_manifest`.
///
/// # Errors
/// A file is unreadable, or has corruption that is certain without a look at the other files.
pub(super) fn inspect(
    dir: &Path,
    wal_dir: &Path,
    assumed_manifest: Option<&str>,
) -> Result<Inspection> {
    let db_dir = dir.join(DATABASE_DIR);
    let marker = sync_marker::read(dir)?;
    let note_key = marker.map(|(record, _)| record.note_key());

    let database = if let Some(name) = assumed_manifest {
        read_database(
            &db_dir,
            wal_dir,
            Manifest::read(db_dir.join(name))?,
            note_key,
        )?
    } else if manifest::has_current(&db_dir)? {
        let path = manifest::current_manifest(&db_dir)?;
        read_database(&db_dir, wal_dir, Manifest::read(path)?, note_key)?
    } else {
        let mut files = list_if_present(&db_dir)?.into_iter();
        InspectedDb::Absent {
            remnant: files.find(|file| !can_precede_database(file)),
            was_opened: was_opened(dir),
        }
    };

    Ok(Inspection {
        dir: dir.to_owned(),
        wal_dir: wal_dir.to_owned(),
        marker,
        database,
    })
}

/// Inspects the database that `manifest` describes: reads its id, the ends of its SST files and the
/// WALs that a recovery can need, and finds its orphans and abandoned edits.
fn read_database(
    db_dir: &Path,
    wal_dir: &Path,
    manifest: Manifest,
    note_key: Option<NoteKey>,
) -> Result<InspectedDb> {
    let mut ssts = BTreeMap::new();
    let mut orphans = Vec::new();
    for (number, file) in list_numbered(db_dir, ".sst")? {
        // A file that a later edit has deleted is not an orphan either: a power cut can still undo
        // that edit, and the database then needs the file again.
        if manifest.state.added_ssts.contains(&number) {
            ssts.insert(number, sst_file::read(&file)?);
        } else {
            orphans.push(file);
        }
    }

    let sst_numbers: BTreeSet<u64> = ssts.keys().copied().collect();
    let wal_numbers: BTreeSet<u64> = wals::list(wal_dir)?
        .iter()
        .map(|(number, _)| *number)
        .collect();
    let abandoned_tail = AbandonedTail::find(&manifest.edits, &sst_numbers, &wal_numbers);

    // If the plan undoes the abandoned edits, the recovery needs the WALs of the state before them.
    let first_wal = match &abandoned_tail {
        Some(tail) => tail.state_before.min_wal,
        None => manifest.state.min_wal,
    };

    Ok(InspectedDb::Present(Box::new(DatabaseFiles {
        id: database_id(db_dir, &manifest)?,
        wals: wals::scan_with_notes(wal_dir, first_wal, note_key)?,
        manifest,
        abandoned_tail,
        ssts,
        orphans,
    })))
}

/// Finds the id of the database as RocksDB does: in the MANIFEST, or else in the file `IDENTITY`.
/// The tools of older RocksDB versions write the id only to that file. Returns an empty id if
/// neither has one.
fn database_id(db_dir: &Path, manifest: &Manifest) -> Result<DatabaseId> {
    if let Some(id) = &manifest.state.database_id {
        return Ok(DatabaseId::new(id.trim_ascii()));
    }

    let file = db_dir.join("IDENTITY");
    match std::fs::read(&file) {
        Ok(id) => Ok(DatabaseId::new(id.trim_ascii())),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(DatabaseId::new(&[])),
        Err(e) => Err(Error::io("read", &file, e)),
    }
}

/// Returns whether `file` can exist before RocksDB has completed the creation of a database. Such a
/// file does not prove that its directory ever had data.
pub(super) fn can_precede_database(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    ["CURRENT", "MANIFEST-000001", "IDENTITY", "LOCK"].contains(&&*name)
        || name == LOST_AND_FOUND
        || name.starts_with("LOG")
        || name.ends_with(".dbtmp")
}
