//! The ways to open a store.

mod snapshot_dir;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::backup::check_restored;
use super::{RaftMachineStorage, RaftStore};
use crate::config::{StoreOptions, SyncMarkerPolicy};
use crate::db::open::adoption::{Adoption, History};
use crate::db::open::apply::PlannedOpen;
use crate::db::open::assemble::OpenMode;
use crate::db::open::contents::{self, IfMissing};
use crate::db::{Database, Db};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::listing::canonical;
use crate::files::paths::default_snapshot_dir;
use crate::files::whole_dir::check_directory_path;
use crate::fork;
use crate::log::recovery;

/// The store that a constructor accepts.
#[derive(Clone, Copy, PartialEq)]
enum Expected {
    /// A store must exist already.
    Existing,
    /// No store, or one without Raft state, as an interrupted first start leaves it.
    New,
    /// Any store, or none.
    Any,
}

impl Expected {
    /// Returns what the open does if it finds no store.
    fn if_missing(self) -> IfMissing {
        match self {
            Expected::Existing => IfMissing::Refuse,
            Expected::New | Expected::Any => IfMissing::Create,
        }
    }

    /// Fails if a new store is expected but a group has Raft state. `call` is the constructor that
    /// the error recommends instead.
    fn check(self, db: &Db, path: &Path, call: &'static str) -> Result<()> {
        if self != Expected::New {
            return Ok(());
        }

        for group in db.records().groups()? {
            if recovery::has_raft_state(db, group)? {
                let path = path.to_owned();
                return Err(Error(Reason::StoreExists { path, group, call }));
            }
        }
        Ok(())
    }
}

/// # Constructors
impl RaftStore {
    /// Opens the store in `dir`, and never creates one: after a wrong path, or with a disk that is
    /// not mounted, a new store would let the node vote a second time.
    ///
    /// Checks first that the database, its WALs and the sync marker agree; [Diagnosis and repair]
    /// says what to do if they do not.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: an option is invalid, the directory of the WAL is missing, or
    ///   `dir` holds a [backup](Self::backup), or other data and no store. No data was changed.
    /// - [`ErrorKind::Locked`]: another process, or another handle in this one, has the store open.
    /// - [`ErrorKind::StorageFull`]: the disk is full, and the reserve is used up.
    /// - [`ErrorKind::NotFound`]: `dir` has no store. Nothing was created.
    /// - [`ErrorKind::Corruption`]: a file is corrupt, or the WAL ends before the last recorded
    ///   sync.
    /// - [`ErrorKind::Unsupported`]: another version wrote the store. No data was changed.
    /// - [`ErrorKind::Failed`], [`ErrorKind::Io`]: a file cannot be read or written.
    ///
    /// [Diagnosis and repair]: crate::docs::repair
    pub fn open(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        open_in_directory(dir.as_ref(), options, Expected::Existing)
    }

    /// Creates the store of a new node in `dir`. The call can be repeated until a group has Raft
    /// state, which is a term, a configuration, a snapshot or an entry.
    ///
    /// The store may share `dir` with files of the application, but not with another RocksDB or
    /// Raft log. A new `dir` gets the mode 0700, and its new parents follow the umask.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]: `dir` has a store with Raft state. No file has changed,
    /// unless the store had to be recovered from a torn write before it could be read.
    /// Otherwise as [`open`](Self::open).
    pub fn create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        open_in_directory(dir.as_ref(), options, Expected::New)
    }

    /// Opens the store in `dir`, or creates it if there is none. This is for tests and caches. A
    /// `RawNode` that starts this way after the loss of its directory forgets its vote.
    ///
    /// # Errors
    /// As [`open`](Self::open), except for a missing store.
    pub fn open_or_create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        open_in_directory(dir.as_ref(), options, Expected::Any)
    }

    /// Opens the store in a column family of a database that the caller opened. No other code may
    /// write to this family. A database that [`create`](Self::create) has made is refused.
    ///
    /// RocksDB has recovered the database before the store sees it, and may have dropped writes. A
    /// sync marker in the [snapshot directory](StoreOptions::snapshot_dir) reveals that loss.
    ///
    /// The database's options must be known to be safe, as RocksDB's defaults are
    /// ([Inside your RocksDB]). They are checked once: later calls of `set_options` and families
    /// that are created later are not checked. Acknowledged writes survive a power cut, also while
    /// the caller makes unsynced writes to other families. In rare cases, however, a cut leaves a
    /// torn MANIFEST, which RocksDB refuses, or a gap between two WALs, which this call refuses
    /// with [`ErrorKind::Corruption`].
    ///
    /// After large deletions the store flushes and compacts this family; a close waits for that.
    ///
    /// # Errors
    /// As [`RaftStore::open`]. Nothing was written after these errors:
    /// - [`ErrorKind::NotFound`]: the family is empty.
    /// - [`ErrorKind::Corruption`]: the family lacks synced writes. If the database is an older
    ///   copy that you have restored, create the empty file `restored` in the snapshot directory.
    ///   The next open then accepts it, under a new [store id](Self::store_id).
    /// - [`ErrorKind::Locked`]: another store uses the same column family or snapshot directory.
    /// - [`ErrorKind::InvalidInput`]: the database has no such column family, one of its options is
    ///   refused, or a store was poisoned since the database was opened. The text says whether
    ///   [`StoreOptions::accepted_db_options`] can accept the option.
    /// - [`ErrorKind::InvalidInput`]: `options` ask for something that needs a database of the
    ///   store's own; [`StoreOptions`] lists these fields.
    ///
    /// [Inside your RocksDB]: crate::docs::inside_rocksdb
    pub fn open_with_db(
        db: Arc<Database>,
        column_family: &str,
        options: StoreOptions,
    ) -> Result<Self> {
        open_in_family(db, column_family, options, Expected::Existing)
    }

    /// Creates the store of a new node in an empty column family, as [`create`](Self::create) does
    /// in a directory. The sync marker of an earlier store is replaced.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]: the family has a store with Raft state; no record has changed.
    /// [`ErrorKind::InvalidInput`]: it holds other data. Otherwise as
    /// [`open_with_db`](Self::open_with_db).
    pub fn create_with_db(
        db: Arc<Database>,
        column_family: &str,
        options: StoreOptions,
    ) -> Result<Self> {
        open_in_family(db, column_family, options, Expected::New)
    }

    /// Opens or creates the store in a column family. Like
    /// [`open_or_create`](Self::open_or_create), this is for tests and caches.
    ///
    /// # Errors
    /// As [`open_with_db`](Self::open_with_db), except for an empty family.
    pub fn open_or_create_with_db(
        db: Arc<Database>,
        column_family: &str,
        options: StoreOptions,
    ) -> Result<Self> {
        open_in_family(db, column_family, options, Expected::Any)
    }
}

/// # Constructors
impl RaftMachineStorage {
    /// Opens the store in `dir` and its group 0, for a node with one group. Never creates a store.
    ///
    /// # Errors
    /// As [`RaftStore::open`] and [`RaftStore::group`]. [`ErrorKind::InvalidInput`]: the store has
    /// other groups but no group 0, so the node's log and vote are probably in one of those.
    pub fn open(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        open_group_zero(dir.as_ref(), options, Expected::Existing)
    }

    /// Creates the store of a new node in `dir`, and returns its empty group 0.
    ///
    /// # Errors
    /// As [`RaftStore::create`].
    #[doc(alias = "new")]
    pub fn create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        open_group_zero(dir.as_ref(), options, Expected::New)
    }

    /// Opens or creates the store in `dir` and its group 0. Like [`RaftStore::open_or_create`],
    /// this is for tests and caches.
    ///
    /// # Errors
    /// As [`open`](Self::open), except for a missing store.
    pub fn open_or_create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        open_group_zero(dir.as_ref(), options, Expected::Any)
    }
}

/// Opens or creates a store that has its own database in `dir`, and logs the outcome.
fn open_in_directory(dir: &Path, options: StoreOptions, expected: Expected) -> Result<RaftStore> {
    let result = open_own(dir, options, expected);
    log_open(&result, dir, format_args!("own database"));
    result
}

/// Checks the options and the directory, opens the database, and starts the store on it.
fn open_own(dir: &Path, options: StoreOptions, expected: Expected) -> Result<RaftStore> {
    fork::check()?;
    options.validate()?;
    check_directory_path(dir, "dir")?;
    check_snapshot_dir_differs(&options, dir)?;
    check_restored(dir)?;
    check_snapshot_dir(&options, Some(dir))?;

    // Try to refuse an existing store in a read-only preview, which changes no file. A store
    // that needs recovery may have no preview, so check again after the open.
    let planned = PlannedOpen::new(dir, &options, expected.if_missing())?;
    if expected == Expected::New
        && let Some(db) = planned.preview()
    {
        expected.check(&db, dir, "open")?;
    }
    let db = planned.apply(&options, OpenMode::Store)?;
    expected.check(&db, dir, "open")?;

    // The database is a subdirectory of the store.
    let store_dir = db.families().path().parent().unwrap_or(dir);
    let default_dir = default_snapshot_dir(store_dir);
    let snapshots = snapshot_dir::open(&db, &options, default_dir)?;
    RaftStore::start(db, snapshots, options)?.confirm_move_by_file()
}

/// Opens or creates a store in a column family of a *borrowed* database, which the application has
/// opened. Logs the outcome.
fn open_in_family(
    rocks: Arc<Database>,
    family: &str,
    options: StoreOptions,
    expected: Expected,
) -> Result<RaftStore> {
    let dir = rocks.path().to_owned();
    let result = open_borrowed(rocks, family, options, expected);
    log_open(
        &result,
        &dir,
        format_args!("borrowed database, column family {family:?}"),
    );
    result
}

/// Checks the options and the column family, and starts the store in that family.
fn open_borrowed(
    rocks: Arc<Database>,
    family: &str,
    options: StoreOptions,
    expected: Expected,
) -> Result<RaftStore> {
    fork::check()?;
    options.validate()?;
    check_borrowed_options(&rocks, &options)?;

    // The caller may have opened the database inside a backup. The file that marks a backup is in
    // the parent directory of its database.
    if let Some(parent) = rocks.path().parent() {
        check_restored(parent)?;
    }

    // The snapshots may be in the directory of the borrowed database. Skip the check then,
    // because it would take that database for the data of another program.
    let is_database = |dir: &Path| canonical(dir).ok() == canonical(rocks.path()).ok();
    if !options.snapshot_dir.as_deref().is_some_and(is_database) {
        check_snapshot_dir(&options, rocks.path().parent())?;
    }

    // A family with data but no valid format record looks corrupt. For a new store, it is more
    // likely that the caller has named the wrong family.
    let adoption = match Adoption::begin(rocks, family, &options, expected.if_missing()) {
        Err(Error(Reason::Corruption {
            kind: CorruptionKind::FormatRecord,
            ..
        })) if expected == Expected::New => {
            let reason = format!("{family:?} holds other data; name an empty column family");
            return Err(Error::invalid("column_family", reason));
        }
        opened => opened?,
    };
    let db = adoption.db();
    expected.check(db, &db.families().path().join(family), "open_with_db")?;

    adopt_borrowed(adoption, options, expected)
}

/// Refuses a borrowed family that has lost synced writes. Otherwise locks its snapshot directory,
/// which holds the sync marker, prepares the family for writes, and starts the store.
fn adopt_borrowed(
    adoption: Adoption,
    options: StoreOptions,
    expected: Expected,
) -> Result<RaftStore> {
    let db = adoption.db();
    let dir = match &options.snapshot_dir {
        Some(dir) => dir.clone(),
        None => snapshot_dir::default_of_borrowed(&adoption)?,
    };
    let history = match adoption.check_history(&dir) {
        // No Raft state is left, and the caller asks for the store of a new node.
        Err(Error(Reason::BorrowedWritesLost { .. })) if expected == Expected::New => {
            History::Abandoned
        }
        checked => checked?,
    };

    let is_writable = adoption.adopt_family()?;
    let snapshots = snapshot_dir::open(db, &options, dir)?;
    if !is_writable {
        return RaftStore::start(adoption.finish(), snapshots, options);
    }

    if history == History::Abandoned {
        adoption.renew_store_id()?;
        snapshot_dir::record_owner(db, &options)?;
    }
    adoption.start_marker(snapshots.path())?;
    RaftStore::start(adoption.finish(), snapshots, options)?.confirm_move_by_file()
}

/// Refuses the options that a store cannot honour in a database that the caller has opened.
fn check_borrowed_options(rocks: &Database, options: &StoreOptions) -> Result<()> {
    let refuse = |field, remedy: &str| {
        let reason = format!("a store in the application's database cannot honour it; {remedy}");
        Err(Error::invalid(field, reason))
    };

    let use_own_database = "leave it unset, or give the store its own directory";
    if options.sync_marker == SyncMarkerPolicy::Strict {
        return refuse("sync_marker", use_own_database);
    }
    if options.reserve_bytes.is_some_and(|bytes| bytes > 0) {
        return refuse("reserve_bytes", use_own_database);
    }

    let configure_rocksdb = "leave it unset, and configure this in the options of RocksDB";
    if options.wal_dir.is_some() {
        return refuse("wal_dir", configure_rocksdb);
    }
    if options.memory.is_some() {
        return refuse("memory", configure_rocksdb);
    }

    for name in &options.column_families {
        if rocks.cf_handle(name).is_none() {
            let remedy = format!("create the family {name:?} when you open the database");
            return refuse("column_families", &remedy);
        }
    }
    Ok(())
}

/// Logs the outcome of an open. `database` says whether the database is the store's own.
fn log_open(result: &Result<RaftStore>, dir: &Path, database: fmt::Arguments<'_>) {
    let dir = dir.display();
    match result {
        Ok(store) => {
            let fsync = store.options().fsync;
            log::debug!("opened the store in {dir} ({database}, fsync policy {fsync:?})");
        }
        Err(e) => log::debug!("refused to open the store in {dir} ({database}): {e}"),
    }
}

/// Opens a store and its group 0. Refuses a store that has only other groups.
fn open_group_zero(
    dir: &Path,
    options: StoreOptions,
    expected: Expected,
) -> Result<RaftMachineStorage> {
    let storage = open_in_directory(dir, options, expected)?.group(0)?;

    // A group without a creation id has never been written.
    if storage.creation_id().is_none()
        && let Some(other) = storage.store().groups()?.first()
    {
        let reason = format!(
            "the store in {} has group {other} but no group 0; open it with RaftStore::open and \
             call group({other})",
            dir.display()
        );
        return Err(Error::invalid("dir", reason));
    }
    Ok(storage)
}

/// Fails if the configured snapshot directory is the store's directory itself.
fn check_snapshot_dir_differs(options: &StoreOptions, store: &Path) -> Result<()> {
    // A directory that does not exist yet has no canonical path.
    let resolve = |dir: &Path| {
        dir.canonicalize()
            .or_else(|_| std::path::absolute(dir))
            .ok()
    };

    if let Some(dir) = &options.snapshot_dir
        && resolve(dir) == resolve(store)
    {
        let reason =
            "it is the directory of the store; name another one, or leave the option unset";
        return Err(Error::invalid("snapshot_dir", reason));
    }
    Ok(())
}

/// Fails if the configured snapshot directory holds another program's log or database, or is a part
/// of another store. `store` is the directory of this store, whose own subdirectories for the
/// database and the snapshots are accepted.
fn check_snapshot_dir(options: &StoreOptions, store: Option<&Path>) -> Result<()> {
    match &options.snapshot_dir {
        Some(dir) => contents::check_option_dir("snapshot_dir", dir, store),
        None => Ok(()),
    }
}
