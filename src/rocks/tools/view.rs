//! Reads a store without changing it, even one that an open refuses.
//!
//! RocksDB writes its info log next to a database that it only reads, refuses a database without
//! `CURRENT`, and skips corrupt parts of a log or loops on them. It therefore gets a *replica* in a
//! scratch directory: links to the tables, which it never changes, and copies of all other files.
//! The checks of an open run on the replica, including the cutting of torn writes, and return the
//! same errors as on the store.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rocksdb::{DB, DBRecoveryMode};

use super::wal_cuts::{Cut, consistent_prefix};
use crate::config::StoreOptions;
use crate::error::{Error, Reason, Result};
use crate::files::fs::{DATABASE_DIR, list, write_whole};
use crate::files::sync_marker;
use crate::files::wal_dir;
use crate::rocks::check::{check_absent, list_families, min_log_number};
use crate::rocks::db::Db;
use crate::rocks::options::{self, database_options};
use crate::rocks::{live_logs, manifest, rocksdb_version};

/// The state of the file `CURRENT`, which names the database's MANIFEST.
#[derive(Debug)]
#[non_exhaustive]
pub enum Current {
    /// The file exists.
    Present,
    /// The file is missing or empty, but there is only one MANIFEST that it can have named.
    Known {
        /// The name of the MANIFEST.
        manifest: String,
        /// The error of an open after `CURRENT` is restored.
        refusal: Option<Error>,
    },
    /// The file is missing or empty, and its content is unknown.
    Unknown {
        /// The number of MANIFESTs that it can have named.
        manifests: usize,
    },
}

/// A store that is only read.
pub(crate) struct View {
    /// The error of an open, before it checks any group.
    pub refusal: Option<Error>,
    pub current: Current,
    /// `None` if RocksDB cannot read the database.
    pub db: Option<Db>,
    pub families: Vec<String>,
    /// The parts of a refused store's logs that are not read: everything from the first corrupt or
    /// torn record on.
    pub cuts: Vec<Cut>,
    /// Whether some families were flushed past the end of the logs without the cuts, so that the
    /// families are of different times.
    pub is_inconsistent: bool,
}

impl View {
    /// Reads the store in `dir`; `scratch` is an empty directory.
    ///
    /// # Errors
    /// [`Reason::Io`]: there is no store, or files cannot be read or copied.
    pub(crate) fn open(dir: &Path, scratch: &Path) -> Result<View> {
        let replica = scratch.join(DATABASE_DIR);
        let source = dir.join(DATABASE_DIR);
        replicate(&source, &replica)?;
        for (_, log) in live_logs::list(&wal_dir::find(dir)?)? {
            let copied = fs::copy(&log, replica.join(log.file_name().unwrap_or_default()));
            copied.map_err(|e| Error::io("copy", &log, e))?;
        }
        let mut current = find_current(&replica)?;
        let explain = |e| {
            with_paths_of(
                dir,
                rocksdb_version::explain(&replica, &replica, e),
                scratch,
            )
        };
        let check = || check(dir, scratch).map_err(explain).err();
        let check_without_current = || check_without_current(dir).map_err(explain).err();
        let refusal = match &mut current {
            Current::Present => check(),
            Current::Unknown { .. } => check_without_current(),
            Current::Known { manifest, refusal } => {
                write_current(&replica, manifest)?;
                *refusal = check();
                check_without_current()
            }
        };
        let mut view = View {
            refusal,
            current,
            db: None,
            families: Vec::new(),
            cuts: Vec::new(),
            is_inconsistent: false,
        };
        if !matches!(view.current, Current::Unknown { .. }) {
            match view.read_database(&replica, scratch) {
                Err(e @ Error(Reason::Io { .. })) => return Err(e),
                Err(e) if view.refusal.is_none() => {
                    view.refusal = Some(with_paths_of(dir, e, scratch));
                }
                // The error of the open says more.
                _ => {}
            }
        }
        Ok(view)
    }

    fn read_database(&mut self, replica: &Path, scratch: &Path) -> Result<()> {
        self.families = list_families(replica)?;
        let mut has_all_logs = true;
        if self.refusal.is_some() {
            let base = Base::find(replica, &self.families, scratch)?;
            has_all_logs = base.has_all_logs;
            let state = manifest::state(replica).ok();
            let apart = state.as_ref().filter(|of| of.are_families_flushed_apart());
            let flushed = apart.map_or(base.sequence, |state| state.settled_sequence);
            // If a log is missing, no later one continues the flushed data.
            let flushed = has_all_logs.then_some(flushed);
            let (cuts, end) = consistent_prefix(replica, base.min_log, flushed)?;
            let may_be_apart = apart.is_some() || (state.is_none() && !cuts.is_empty());
            self.is_inconsistent = may_be_apart && end <= base.sequence;
            cuts.iter().try_for_each(|cut| cut.zero(replica))?;
            self.cuts = cuts;
        }
        let rocks = if has_all_logs {
            open_leniently(replica, replica, &self.families)?
        } else {
            open_without_logs(replica, &scratch.join("no-logs"), &self.families)?
        };
        self.db = Some(Db::read_only(rocks)?);
        Ok(())
    }
}

/// The database without the content of its logs.
struct Base {
    /// The number of the first log that recovery reads.
    min_log: u64,
    /// The last sequence number in the tables and in the MANIFEST.
    sequence: u64,
    /// Whether all synced logs that the MANIFEST lists exist in full length.
    has_all_logs: bool,
}

impl Base {
    fn find(replica: &Path, families: &[String], scratch: &Path) -> Result<Base> {
        // RocksDB compares the names and lengths of logs with the MANIFEST: give it sparse ones.
        let sparse = scratch.join("sparse-logs");
        make(&sparse)?;
        for (_, log) in live_logs::list(replica)? {
            let len = fs::metadata(&log)
                .map_err(|e| Error::io("find", &log, e))?
                .len();
            let name = log.file_name().unwrap_or_default();
            let made = fs::File::create(sparse.join(name)).and_then(|file| file.set_len(len));
            made.map_err(|e| Error::io("create", &sparse, e))?;
        }
        if let Ok(rocks) = open_leniently(replica, &sparse, families) {
            return Ok(Base {
                min_log: min_log_number(&rocks)?,
                sequence: rocks.latest_sequence_number(),
                has_all_logs: true,
            });
        }
        // This open writes to the database: use another copy.
        let copy = scratch.join("base");
        replicate(replica, &copy)?;
        let rocks = open_without_logs(&copy, &copy.join("no-logs"), families)?;
        Ok(Base {
            min_log: 0,
            sequence: rocks.latest_sequence_number(),
            has_all_logs: false,
        })
    }
}

/// Checks the replica in `scratch` as an open checks the store in `dir`.
fn check(dir: &Path, scratch: &Path) -> Result<()> {
    let replica = scratch.join(DATABASE_DIR);
    let marker = sync_marker::read(dir)?;
    let marker = marker.as_ref().map(|(record, _)| record);
    manifest::cut_torn_tail(&replica, &replica)?;
    let db = Db::check_and_read(scratch, &replica, marker)?;
    db.tables.format_of_synced(marker).map(drop)
}

/// Checks the store as an open that finds no `CURRENT`.
fn check_without_current(dir: &Path) -> Result<()> {
    let marker = sync_marker::read(dir)?;
    check_absent(dir, marker.as_ref().map(|(record, _)| record))
}

/// Links the tables and copies all other files, except the write-ahead logs and RocksDB's info log.
fn replicate(from: &Path, to: &Path) -> Result<()> {
    make(to)?;
    let from = fs::canonicalize(from).map_err(|e| Error::io("find", from, e))?;
    for path in list(&from)? {
        let file_name = path.file_name().unwrap_or_default();
        let (name, target) = (file_name.to_string_lossy(), to.join(file_name));
        if name.starts_with("LOG") || name.ends_with(".log") || !path.is_file() {
            continue;
        }
        let made = if name.ends_with(".sst") || name.ends_with(".blob") {
            std::os::unix::fs::symlink(&path, &target)
        } else {
            fs::copy(&path, &target).map(drop)
        };
        made.map_err(|e| Error::io("copy", &path, e))?;
    }
    Ok(())
}

/// Creates a private directory without a sync: the scratch directory may be readable for others.
fn make(dir: &Path) -> Result<()> {
    let created = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir);
    created.map_err(|e| Error::io("create", dir, e))
}

fn find_current(path: &Path) -> Result<Current> {
    if manifest::has_current(path)? {
        return Ok(Current::Present);
    }
    let names = list(path)?.into_iter().filter_map(|file| {
        let name = file.file_name()?.to_string_lossy().into_owned();
        name.starts_with("MANIFEST-").then_some(name)
    });
    Ok(match <[String; 1]>::try_from(names.collect::<Vec<_>>()) {
        Ok([manifest]) => Current::Known {
            manifest,
            refusal: None,
        },
        Err(manifests) => Current::Unknown {
            manifests: manifests.len(),
        },
    })
}

/// Makes `CURRENT` name a MANIFEST, atomically and durably.
pub(crate) fn write_current(path: &Path, manifest: &str) -> Result<()> {
    write_whole(
        &path.join("CURRENT"),
        ".dbtmp",
        format!("{manifest}\n").as_bytes(),
    )
}

/// Opens a replica for reading as far as RocksDB can, despite missing or corrupt tables.
fn open_leniently(path: &Path, logs: &Path, families: &[String]) -> Result<DB> {
    let open = |mode| {
        let mut rocks_options = lenient(logs);
        rocks_options.set_wal_recovery_mode(mode);
        options::open_read_only(path, &rocks_options, &StoreOptions::default(), families)
    };
    // The first mode may refuse valid batches after corruption: see `Check::open_with_tails`.
    open(DBRecoveryMode::SkipAnyCorruptedRecord).or_else(|_| open(DBRecoveryMode::PointInTime))
}

/// Opens a replica with missing logs, without reading any log. Opens it for writing, because
/// RocksDB 11.8 dereferences a null pointer in a read-only open that ignores logs which the MANIFEST
/// lists (`recovery_ctx` in `DBImpl::Recover`).
fn open_without_logs(path: &Path, logs: &Path, families: &[String]) -> Result<DB> {
    make(logs)?;
    let mut rocks_options = lenient(logs);
    rocks_options.set_track_and_verify_wals_in_manifest(false);
    options::open(path, &rocks_options, &StoreOptions::default(), families).map(|(rocks, _)| rocks)
}

fn lenient(logs: &Path) -> rocksdb::Options {
    let mut options = database_options(&StoreOptions::default(), logs);
    options.create_if_missing(false);
    options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    // Reports a missing or corrupt table when it is read instead of at open.
    options.set_paranoid_checks(false);
    options
}

/// Replaces paths in `scratch` with those of the store in `dir`.
fn with_paths_of(dir: &Path, error: Error, scratch: &Path) -> Error {
    let replace = |text: String| {
        let scratch = scratch.display().to_string();
        text.replace(&scratch, &dir.display().to_string())
    };
    match error {
        Error(Reason::Corruption {
            kind,
            group,
            index,
            key,
            expected,
            found,
        }) => Error(Reason::Corruption {
            kind,
            group,
            index,
            key: replace(key),
            expected: replace(expected),
            found: replace(found),
        }),
        Error(Reason::Io { op, path, source }) => Error(Reason::Io {
            op,
            path: PathBuf::from(replace(path.display().to_string())),
            source,
        }),
        Error(Reason::UnsupportedRocksDb {
            found,
            supported,
            reason,
        }) => Error(Reason::UnsupportedRocksDb {
            found,
            supported,
            reason: replace(reason),
        }),
        other => other,
    }
}
