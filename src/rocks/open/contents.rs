//! Classifies a directory before anything is written to it.
//!
//! Invariants:
//! 1. [`classify`] creates, changes and locks nothing.
//! 2. A creation makes the sync marker durable before the database. A database without a marker
//!    therefore belongs to a store only if it has a store's families, or if the lock files show
//!    that a store was open there.
//! 3. A store stays one however corrupt it is, as long as any of this evidence remains. Its open
//!    reports the corruption.
//! 4. Files of the application may be next to a store. Only a directory without a store is searched
//!    for other logs.

mod signatures;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::inspect::is_of_first_open;
use super::manifest::{self, Manifest};
use crate::config::SEGMENT_COLUMN_FAMILY;
use crate::error::{Error, ForeignKind, Reason, Result};
use crate::files::fs::{
    CORRUPTION_FILE, DATABASE_DIR, RESERVE_FILE, check_directory_path, check_whole,
    default_snapshot_dir, list_if_present, was_opened,
};
use crate::files::{sync_marker, wal_dir};

/// The contents of a directory, as far as they concern a store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Contents {
    /// The directory is missing or empty, or has only files of the application.
    Nothing,
    /// The creation of a store was interrupted. The next creation completes it.
    InterruptedCreation,
    /// A store or a backup, which may be corrupt.
    Store,
    /// Other data, for which a new store must not be mistaken.
    Foreign {
        /// The kind of the data.
        kind: ForeignKind,
        /// A file or directory of the data.
        found: PathBuf,
    },
}

impl Contents {
    /// Returns whether there is a store; `dir` is the directory with these contents.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput).
    pub fn has_store(self, dir: &Path) -> Result<bool> {
        match self {
            Contents::Store => Ok(true),
            Contents::Nothing | Contents::InterruptedCreation => Ok(false),
            Contents::Foreign { kind, found } => {
                let path = dir.to_owned();
                Err(Error(Reason::ForeignDirectory { path, kind, found }))
            }
        }
    }
}

/// The response to a directory or column family without a store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Create,
    Refuse,
}

/// Returns what a directory holds. Changes nothing, and also works while a store is open there.
///
/// # Errors
/// [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput): a backup, restore or import into
/// the directory is unfinished. [`ErrorKind::Io`](crate::ErrorKind::Io).
/// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported): the store is from before the first
/// release.
pub fn classify(dir: &Path) -> Result<Contents> {
    check_whole(dir)?;
    let path = dir.join(DATABASE_DIR);
    // Read the database before the marker, because a concurrent creation writes them in the
    // opposite order.
    let files = match list_if_present(&path) {
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotADirectory => {
            Vec::new()
        }
        listed => listed?,
    };
    let marker = match Marker::read(dir)? {
        Marker::Synced => return Ok(Contents::Store),
        Marker::Absent if sync_marker::is_outdated(dir) => {
            return Err(Error(Reason::OutdatedFormat));
        }
        _ if matches!(wal_dir::outside(dir), Ok(Some(_))) => return Ok(Contents::Store),
        marker => marker,
    };
    let foreign = |kind, found| Ok(Contents::Foreign { kind, found });
    let (is_begun, was_opened) = (marker == Marker::Unsynced, was_opened(dir));
    match Database::examine(&path, &files)? {
        Database::OfStore if is_begun && !was_opened => Ok(Contents::InterruptedCreation),
        Database::OfStore => Ok(Contents::Store),
        Database::Absent | Database::Unwritten if is_begun => Ok(Contents::InterruptedCreation),
        Database::Unreadable if is_begun => Ok(Contents::Store),
        Database::Absent | Database::Unreadable if was_opened => Ok(Contents::Store),
        Database::Unwritten if was_opened && marker == Marker::Corrupt => Ok(Contents::Store),
        Database::Absent => Ok(
            find_foreign(dir)?.map_or(Contents::Nothing, |(kind, found)| Contents::Foreign {
                kind,
                found,
            }),
        ),
        Database::Unwritten | Database::Unreadable | Database::Other => {
            let kind = signatures::find(&files).map_or(ForeignKind::TakenName, |(kind, _)| kind);
            foreign(kind, path)
        }
    }
}

/// Refuses a directory without a store.
///
/// # Errors
/// [`Reason::StoreMissing`], [`Reason::ForeignDirectory`]; otherwise as [`classify`].
pub(crate) fn require_store(dir: &Path) -> Result<()> {
    let path = dir.to_owned();
    let has_store = classify(dir)?.has_store(dir)?;
    has_store.then_some(()).ok_or(Error(Reason::StoreMissing {
        path,
        call: "create",
    }))
}

/// Refuses the value of the option `field` if its directory holds another log, or is a part of
/// another store than that in `store`. Subdirectories are not examined: the store's own files are
/// in one, or have distinct names.
///
/// # Errors
/// [`Reason::InvalidArgument`], [`Reason::Io`].
pub(crate) fn check_beside(field: &'static str, dir: &Path, store: Option<&Path>) -> Result<()> {
    // A directory that does not exist yet holds nothing.
    let Ok(resolved) = dir.canonicalize() else {
        return Ok(());
    };
    let own = store.map(|store| [store.join(DATABASE_DIR), default_snapshot_dir(store)]);
    if own
        .iter()
        .flatten()
        .any(|own| own.canonicalize().is_ok_and(|own| own == resolved))
    {
        return Ok(());
    }
    let found = match enclosing_store(dir) {
        Some(owner) => Some((ForeignKind::EnclosingStore, owner)),
        None => signatures::find(&list_if_present(dir)?),
    };
    found.map_or(Ok(()), |(kind, found)| {
        let (dir, found) = (dir.display(), found.display());
        let reason = format!("{dir} {kind} ({found}); name a directory for this store alone");
        Err(Error(Reason::InvalidArgument { field, reason }))
    })
}

/// Refuses the destination of a copy if it holds a store or foreign data, and says which.
///
/// # Errors
/// [`Reason::InvalidArgument`].
pub(crate) fn check_destination(field: &'static str, dir: &Path) -> Result<()> {
    check_directory_path(dir, field)?;
    let found = match classify(dir) {
        Ok(Contents::Store) => "holds a store".to_owned(),
        Ok(Contents::Foreign { kind, found }) => format!("{kind} ({})", found.display()),
        // The copy refuses any other file, and replaces an unfinished copy.
        _ => return Ok(()),
    };
    let reason = format!("{} {found}; name a new or empty directory", dir.display());
    Err(Error(Reason::InvalidArgument { field, reason }))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Marker {
    Absent,
    /// The file is a corrupt marker, or belongs to the application.
    Corrupt,
    /// The creation of its store is incomplete.
    Unsynced,
    /// It records a sync, or has a later format.
    Synced,
}

impl Marker {
    fn read(dir: &Path) -> Result<Marker> {
        if sync_marker::path(dir).is_dir() {
            return Ok(Marker::Corrupt);
        }
        match sync_marker::read(dir) {
            Ok(None) => Ok(Marker::Absent),
            Ok(Some((record, _))) if record.is_of_creation() => Ok(Marker::Unsynced),
            Ok(Some(_)) | Err(Error(Reason::UnsupportedFormat { .. })) => Ok(Marker::Synced),
            Err(e) if e.is_corruption() => Ok(Marker::Corrupt),
            Err(e) => Err(e),
        }
    }
}

/// The contents of the subdirectory for the database.
enum Database {
    /// At most the files that precede a database.
    Absent,
    /// A database that never had a write.
    Unwritten,
    OfStore,
    /// A database with other data, or with a store that the application opens through
    /// `open_with_db`.
    Other,
    /// A corrupt database, one with features that stores do not use, or other files.
    Unreadable,
}

impl Database {
    fn examine(path: &Path, files: &[PathBuf]) -> Result<Database> {
        if files.is_empty() || !manifest::has_current(path)? {
            let is_absent = files.iter().all(|file| is_of_first_open(file));
            return Ok(match is_absent {
                true => Database::Absent,
                false => Database::Unreadable,
            });
        }
        let has_writes = |file: &PathBuf| {
            let is_data = |end: &std::ffi::OsStr| end == "sst" || end == "ldb" || end == "log";
            file.extension().is_some_and(is_data) && !file.metadata().is_ok_and(|of| of.len() == 0)
        };
        if !files.iter().any(has_writes) {
            return Ok(Database::Unwritten);
        }
        let is_reserved = |family: &String| family == SEGMENT_COLUMN_FAMILY;
        match Manifest::current(path) {
            Ok(found) if found.state.families.values().any(is_reserved) => Ok(Database::OfStore),
            Ok(_) => Ok(Database::Other),
            Err(Error(Reason::Io { op, path, source })) if source.kind() != ErrorKind::NotFound => {
                Err(Error(Reason::Io { op, path, source }))
            }
            Err(_) => Ok(Database::Unreadable),
        }
    }
}

/// Searches a directory without a store, and its subdirectories, for data that a new store would
/// hide or overwrite.
fn find_foreign(dir: &Path) -> Result<Option<(ForeignKind, PathBuf)>> {
    if let Some(store) = enclosing_store(dir) {
        return Ok(Some((ForeignKind::EnclosingStore, store)));
    }
    let files = list_if_present(dir)?;
    let below = || files.iter().find_map(|file| signatures::find_below(file));
    let inner_store = || {
        let store = files.iter().find(|file| has_marker(file))?;
        Some((ForeignKind::InnerStore, store.clone()))
    };
    let taken_name = || {
        let names = [RESERVE_FILE, CORRUPTION_FILE, wal_dir::FILE].map(|name| dir.join(name));
        let mut names = names.into_iter().chain([sync_marker::path(dir)]);
        let mut dirs = [dir.join(DATABASE_DIR), default_snapshot_dir(dir)].into_iter();
        let exists = |path: &PathBuf| fs::symlink_metadata(path).is_ok();
        let taken = names.find(exists);
        let taken = taken.or_else(|| dirs.find(|path| exists(path) && !path.is_dir()))?;
        Some((ForeignKind::TakenName, taken))
    };
    Ok(signatures::find(&files)
        .or_else(below)
        .or_else(inner_store)
        .or_else(taken_name))
}

/// Returns the store whose database or snapshots are in `dir`.
fn enclosing_store(dir: &Path) -> Option<PathBuf> {
    let dir = dir.canonicalize().ok()?;
    let store = dir.parent()?;
    let is_part = dir == store.join(DATABASE_DIR) || dir == default_snapshot_dir(store);
    (is_part && has_marker(store)).then(|| store.to_owned())
}

fn has_marker(dir: &Path) -> bool {
    matches!(Marker::read(dir), Ok(Marker::Synced | Marker::Unsynced))
        || sync_marker::is_outdated(dir)
}
