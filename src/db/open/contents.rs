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
//!    for the Raft logs and databases of other programs.

mod signatures;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::inspect::can_precede_database;
use crate::config::SEGMENT_COLUMN_FAMILY;
use crate::error::{Error, ForeignKind, Reason, Result};
use crate::files::listing::list_if_present;
use crate::files::paths::{
    CORRUPTION_FILE, DATABASE_DIR, RESERVE_FILE, default_snapshot_dir, was_opened,
};
use crate::files::whole_dir::{check_directory_path, check_whole};
use crate::files::{sync_marker, wal_dir};
use crate::rocksdb_files::manifest::{self, Manifest};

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
    /// Other data, which a new store in this directory would hide or overwrite.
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
    /// [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput): the directory has foreign data.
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

/// Tells an open what to do if the directory or column family has no store.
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

    // List the database before reading the marker. A concurrent creation writes them in the
    // opposite order, so its database is never seen without its marker.
    let db_dir = dir.join(DATABASE_DIR);
    let files = match list_if_present(&db_dir) {
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotADirectory => {
            Vec::new()
        }
        result => result?,
    };

    let marker = FoundMarker::read(dir)?;
    if marker == FoundMarker::Synced {
        return Ok(Contents::Store);
    }

    // Only a store has a valid file that names a separate directory for its WALs.
    if matches!(wal_dir::recorded_path(dir), Ok(Some(_))) {
        return Ok(Contents::Store);
    }

    // The marker alone does not prove a store, so look for the other evidence of invariant 2.
    let evidence = Evidence {
        marker,
        was_opened: was_opened(dir),
        database: DbContents::examine(&db_dir, &files)?,
    };
    if let Some(contents) = evidence.of_store() {
        return Ok(contents);
    }

    if evidence.database == DbContents::Absent {
        return match find_foreign(dir)? {
            Some((kind, found)) => Ok(Contents::Foreign { kind, found }),
            None => Ok(Contents::Nothing),
        };
    }
    let kind = signatures::find(&files).map_or(ForeignKind::TakenName, |(kind, _)| kind);
    Ok(Contents::Foreign {
        kind,
        found: db_dir,
    })
}

/// The traces that a store can have left in a directory whose marker records no sync.
struct Evidence {
    marker: FoundMarker,
    /// Whether the lock files show that a store was open there.
    was_opened: bool,
    database: DbContents,
}

impl Evidence {
    /// Returns the contents if they are a store or a part of its creation. A store may be corrupt,
    /// which its open will report (invariant 3).
    fn of_store(&self) -> Option<Contents> {
        let began_creation = self.marker == FoundMarker::OfCreation;

        let has_no_data = match self.database {
            DbContents::Absent | DbContents::Unwritten => true,
            DbContents::OfStore => !self.was_opened,
            DbContents::Unreadable | DbContents::Other => false,
        };
        if began_creation && has_no_data {
            return Some(Contents::InterruptedCreation);
        }

        let is_store = match self.database {
            DbContents::OfStore => true,
            DbContents::Absent => self.was_opened,
            DbContents::Unreadable => self.was_opened || began_creation,
            DbContents::Unwritten => self.was_opened && self.marker == FoundMarker::Corrupt,
            DbContents::Other => false,
        };
        is_store.then_some(Contents::Store)
    }
}

/// Refuses a directory with [foreign](Contents::Foreign) data. Accepts one with or without a store.
pub(super) fn refuse_foreign(dir: &Path) -> Result<()> {
    // `has_store` returns the error for foreign data.
    classify(dir)?.has_store(dir).map(drop)
}

/// Refuses a directory without a store.
///
/// # Errors
/// [`Reason::StoreMissing`], [`Reason::ForeignDirectory`]; otherwise as [`classify`].
pub(crate) fn require_store(dir: &Path) -> Result<()> {
    if classify(dir)?.has_store(dir)? {
        return Ok(());
    }
    Err(Error(Reason::StoreMissing {
        path: dir.to_owned(),
        call: "create",
    }))
}

/// Checks `dir`, which the option `field` names for the WALs or snapshots of the store in `store`.
///
/// Refuses a directory that holds another program's log or database, or is a part of another store.
/// Subdirectories are not examined. The store's files are not mistaken for foreign data,
/// because they are in a subdirectory or have distinct names.
///
/// # Errors
/// [`Reason::InvalidArgument`], [`Reason::Io`].
pub(crate) fn check_option_dir(
    field: &'static str,
    dir: &Path,
    store: Option<&Path>,
) -> Result<()> {
    // A directory that does not exist yet holds nothing.
    let Ok(canonical_dir) = dir.canonicalize() else {
        return Ok(());
    };

    // The option may name the store's default directories, although they hold its database or
    // snapshots.
    if let Some(store) = store {
        for default_dir in [store.join(DATABASE_DIR), default_snapshot_dir(store)] {
            if default_dir
                .canonicalize()
                .is_ok_and(|path| path == canonical_dir)
            {
                return Ok(());
            }
        }
    }

    let foreign_data = match enclosing_store(dir) {
        Some(owner) => Some((ForeignKind::EnclosingStore, owner)),
        None => signatures::find(&list_if_present(dir)?),
    };
    let Some((kind, path)) = foreign_data else {
        return Ok(());
    };

    let reason = format!(
        "{} {kind} ({}); name a directory for this store alone",
        dir.display(),
        path.display()
    );
    Err(Error(Reason::InvalidArgument { field, reason }))
}

/// Refuses `dir` as the destination of a copy of a store if it already holds a store or foreign
/// data. `field` is the argument that the error names.
///
/// # Errors
/// [`Reason::InvalidArgument`].
pub(crate) fn check_destination(field: &'static str, dir: &Path) -> Result<()> {
    check_directory_path(dir, field)?;

    let found = match classify(dir) {
        Ok(Contents::Store) => "holds a store".to_owned(),
        Ok(Contents::Foreign { kind, found }) => format!("{kind} ({})", found.display()),
        // The copy itself handles the rest: it replaces an unfinished copy and refuses other files.
        _ => return Ok(()),
    };

    let reason = format!("{} {found}; name a new or empty directory", dir.display());
    Err(Error(Reason::InvalidArgument { field, reason }))
}

/// The state of the file that has the name of the sync marker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FoundMarker {
    Absent,
    /// The file is a corrupt marker, or belongs to the application.
    Corrupt,
    /// A creation has written its first marker, but has not completed the store.
    OfCreation,
    /// The marker records a sync, or has the format of a later release.
    Synced,
}

impl FoundMarker {
    fn read(dir: &Path) -> Result<FoundMarker> {
        if sync_marker::path(dir).is_dir() {
            return Ok(FoundMarker::Corrupt);
        }

        match sync_marker::read(dir) {
            Ok(None) => Ok(FoundMarker::Absent),
            Ok(Some((record, _))) if record.is_of_creation() => Ok(FoundMarker::OfCreation),
            Ok(Some(_)) | Err(Error(Reason::UnsupportedFormat { .. })) => Ok(FoundMarker::Synced),
            Err(e) if e.is_corruption() => Ok(FoundMarker::Corrupt),
            Err(e) => Err(e),
        }
    }
}

/// The contents of the subdirectory for the database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DbContents {
    /// No database. The files that RocksDB writes at the start of a creation may exist.
    Absent,
    /// A database that never had a write.
    Unwritten,
    /// A database with the column family that only a store's own database has.
    OfStore,
    /// A database with other data, or with a store that the application opens through
    /// `open_with_db`.
    Other,
    /// A corrupt database, one with features that stores do not use, or other files.
    Unreadable,
}

impl DbContents {
    /// Classifies the directory at `path`, which contains `files`.
    fn examine(path: &Path, files: &[PathBuf]) -> Result<DbContents> {
        // Without `CURRENT`, only the first files of a creation are harmless.
        if files.is_empty() || !manifest::has_current(path)? {
            if files.iter().all(|file| can_precede_database(file)) {
                return Ok(DbContents::Absent);
            }
            return Ok(DbContents::Unreadable);
        }

        if !files.iter().any(|file| may_have_writes(file)) {
            return Ok(DbContents::Unwritten);
        }

        // Only a store's own database has the family of the segments.
        let is_segment_family = |family: &String| family == SEGMENT_COLUMN_FAMILY;
        match manifest::current_manifest(path).and_then(Manifest::read) {
            Ok(manifest) if manifest.state.families.values().any(is_segment_family) => {
                Ok(DbContents::OfStore)
            }
            Ok(_) => Ok(DbContents::Other),
            // A failed read says nothing about the contents, unless the file is missing.
            Err(Error(Reason::Io { op, path, source })) if source.kind() != ErrorKind::NotFound => {
                Err(Error(Reason::Io { op, path, source }))
            }
            Err(_) => Ok(DbContents::Unreadable),
        }
    }
}

/// Returns whether `file` is an SST file or a WAL, unless it is known to be empty.
fn may_have_writes(file: &Path) -> bool {
    let is_data_file = file
        .extension()
        .is_some_and(|extension| extension == "sst" || extension == "ldb" || extension == "log");
    is_data_file && !file.metadata().is_ok_and(|metadata| metadata.len() == 0)
}

/// Searches a directory without a store, and its subdirectories, for data that a new store would
/// hide or overwrite.
fn find_foreign(dir: &Path) -> Result<Option<(ForeignKind, PathBuf)>> {
    if let Some(store) = enclosing_store(dir) {
        return Ok(Some((ForeignKind::EnclosingStore, store)));
    }

    let files = list_if_present(dir)?;
    if let Some(foreign_file) = signatures::find(&files) {
        return Ok(Some(foreign_file));
    }
    if let Some(foreign_dir) = files.iter().find_map(|file| signatures::find_below(file)) {
        return Ok(Some(foreign_dir));
    }
    if let Some(store) = files.iter().find(|file| has_marker(file)) {
        return Ok(Some((ForeignKind::InnerStore, store.clone())));
    }

    Ok(find_taken_name(dir).map(|path| (ForeignKind::TakenName, path)))
}

/// Returns an existing file in `dir` whose name a new store needs for its own files or directories.
fn find_taken_name(dir: &Path) -> Option<PathBuf> {
    let exists = |path: &PathBuf| fs::symlink_metadata(path).is_ok();

    let store_files = [
        dir.join(RESERVE_FILE),
        dir.join(CORRUPTION_FILE),
        dir.join(wal_dir::FILE),
        sync_marker::path(dir),
    ];
    if let Some(file) = store_files.into_iter().find(exists) {
        return Some(file);
    }

    let store_dirs = [dir.join(DATABASE_DIR), default_snapshot_dir(dir)];
    store_dirs
        .into_iter()
        .find(|path| exists(path) && !path.is_dir())
}

/// Returns the parent of `dir` if that parent is a store, and `dir` is its subdirectory for the
/// database or the snapshots.
fn enclosing_store(dir: &Path) -> Option<PathBuf> {
    let dir = dir.canonicalize().ok()?;
    let store = dir.parent()?;

    let is_store_subdir = dir == store.join(DATABASE_DIR) || dir == default_snapshot_dir(store);
    if is_store_subdir && has_marker(store) {
        Some(store.to_owned())
    } else {
        None
    }
}

/// Returns whether `dir` has a valid sync marker.
fn has_marker(dir: &Path) -> bool {
    matches!(
        FoundMarker::read(dir),
        Ok(FoundMarker::Synced | FoundMarker::OfCreation)
    )
}
