//! The first step of an open: reads the files of a closed store, and writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::manifest::{self, AbandonedTail, Manifest};
use super::sst_file::{self, SstFile};
use super::wals::{self, WalFile};
use crate::error::{Error, Result};
use crate::files::fs::{DATABASE_DIR, LOST_AND_FOUND, list_if_present, list_numbered, was_opened};
use crate::files::sync_marker;
use crate::files::sync_marker::slot::{DatabaseId, Record, Slot};
use crate::rocks::wal::files as wal_files;

/// Everything that the plan depends on.
pub(super) struct Inspection {
    /// The directories of the store and of its WALs.
    pub dir: PathBuf,
    pub wal_dir: PathBuf,
    pub marker: Option<(Record, Slot)>,
    pub database: Found,
}

pub(super) enum Found {
    /// `CURRENT` names no MANIFEST.
    Absent {
        /// A file that only an earlier database can have left.
        remnant: Option<PathBuf>,
        was_opened: bool,
    },
    Database(Box<DatabaseFiles>),
}

pub(super) struct DatabaseFiles {
    pub id: DatabaseId,
    pub manifest: Manifest,
    /// The last edits, if the listed files suggest that they have failed.
    pub abandoned: Option<AbandonedTail>,
    /// The SST files that an edit has added, and the paths of the others.
    pub tables: BTreeMap<u64, SstFile>,
    pub orphans: Vec<PathBuf>,
    /// The WALs that a recovery can need, oldest first.
    pub wals: Vec<WalFile>,
}

/// Reads the store in `dir`. `assumed` is the MANIFEST that a tool takes for the current one.
///
/// # Errors
/// A file is unreadable, or corrupt whatever the other files contain.
pub(super) fn inspect(dir: &Path, wal_dir: &Path, assumed: Option<&str>) -> Result<Inspection> {
    let (path, marker) = (dir.join(DATABASE_DIR), sync_marker::read(dir)?);
    let database = if let Some(name) = assumed {
        read_database(&path, wal_dir, Manifest::read(path.join(name))?)?
    } else if manifest::has_current(&path)? {
        read_database(&path, wal_dir, Manifest::current(&path)?)?
    } else {
        let mut files = list_if_present(&path)?.into_iter();
        Found::Absent {
            remnant: files.find(|file| !is_of_first_open(file)),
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

fn read_database(path: &Path, wal_dir: &Path, manifest: Manifest) -> Result<Found> {
    let (mut tables, mut orphans) = (BTreeMap::new(), Vec::new());
    for (number, file) in list_numbered(path, ".sst")? {
        // A power cut can still undo the edit that has deleted an SST file, so that is no orphan.
        if manifest.state.added_ssts.contains(&number) {
            tables.insert(number, sst_file::read(&file)?);
        } else {
            orphans.push(file);
        }
    }
    let logs = BTreeSet::from_iter(wal_files::list(wal_dir)?.iter().map(|(number, _)| *number));
    let abandoned = AbandonedTail::of(&manifest.edits, &tables.keys().copied().collect(), &logs);
    let oldest = abandoned.as_ref().map_or(&manifest.state, |of| &of.before);
    Ok(Found::Database(Box::new(DatabaseFiles {
        id: database_id(path, &manifest)?,
        wals: wals::scan(wal_dir, oldest.min_wal)?,
        manifest,
        abandoned,
        tables,
        orphans,
    })))
}

/// Finds the id as RocksDB does. The tools of older versions leave it in a separate file only.
fn database_id(path: &Path, manifest: &Manifest) -> Result<DatabaseId> {
    let (listed, file) = (manifest.state.database_id.clone(), path.join("IDENTITY"));
    match listed.map_or_else(|| std::fs::read(&file), Ok) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::io("read", &file, e)),
        id => Ok(DatabaseId::new(id.unwrap_or_default().trim_ascii())),
    }
}

/// Returns whether a file can be in the directory of a database before that exists.
pub(super) fn is_of_first_open(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    ["CURRENT", "MANIFEST-000001", "IDENTITY", "LOCK"].contains(&&*name)
        || name == LOST_AND_FOUND
        || name.starts_with("LOG")
        || name.ends_with(".dbtmp")
}
