//! Reads a store without changing it, even one that an open refuses.
//!
//! The view makes the same plan as an open, so it reports the same error for a refused store.
//!
//! RocksDB cannot read such a store as it is: it refuses a database without `CURRENT`, and skips
//! corrupt parts of a WAL or loops on them. The view therefore builds a copy of the database in a
//! scratch directory, restores `CURRENT` and makes the cuts there, and lets RocksDB read the copy.
//! The SST files of the copy are symbolic links, because RocksDB never changes an SST file.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rocksdb::DB;

use super::wal_cuts::consistent_prefix;
use crate::config::StoreOptions;
use crate::db::Db;
use crate::db::open::assemble::read_only_db;
use crate::db::open::plan::{Cut, Plan};
use crate::db::open::read_only::{self, check_recovery, plan_assuming, plan_of, plan_of_repair};
use crate::db::open::rocksdb_version;
use crate::db::rocks::format_record;
use crate::db::rocks::options;
use crate::error::{CorruptionKind, Error, ErrorKind, Reason, Result};
use crate::files::changes::cut_file;
use crate::files::changes::{remove_file, write_whole};
use crate::files::copy::file::copy_writable;
use crate::files::listing::{list, list_numbered};
use crate::files::paths::DATABASE_DIR;
use crate::files::wal_dir;
use crate::rocksdb_files::manifest::{self, Manifest};
use crate::rocksdb_files::wals;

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

/// The readable data of a closed store, and the result that an open would have.
pub(crate) struct DatabaseView {
    /// The error of an open, before it checks any group.
    pub refusal: Option<Error>,
    /// The changes that an open would make, once `CURRENT` exists.
    pub steps: Vec<String>,
    pub current: Current,
    /// The copy of the database, or `None` if RocksDB cannot read it.
    pub db: Option<Db>,
    pub families: Vec<String>,
    /// The parts of a refused store's WALs that are not read: everything from the first corrupt or
    /// torn record on.
    pub cuts: Vec<Cut>,
    /// The part of a refused store's MANIFEST that is not read, from its first invalid record on.
    pub manifest_cut: Option<Cut>,
    /// Whether some families were flushed past the point at which the cut WALs end. These families
    /// then contain writes that the others have lost.
    pub is_inconsistent: bool,
    /// Whether missing or unreadable SST files of entries are the only cause of the refusal.
    pub is_refused_for_entry_files: bool,
}

impl DatabaseView {
    /// Copies the database of the store in `dir` to the empty directory `scratch`, and opens as
    /// much of the copy as is readable. If an open would refuse the store, this call still
    /// succeeds, and the view holds the error of that open.
    ///
    /// # Errors
    /// [`Reason::Io`]: there is no store, or files cannot be read or copied.
    pub(crate) fn open(dir: &Path, scratch: &Path) -> Result<DatabaseView> {
        let db_dir = dir.join(DATABASE_DIR);
        let copy_dir = scratch.join(DATABASE_DIR);
        copy_database(&db_dir, &copy_dir)?;
        let wal_dir = wal_dir::find(dir)?;
        for (_, wal) in wals::list(&wal_dir)? {
            copy_writable(&wal, &same_name_in(&wal, &copy_dir))?;
        }

        let mut view = DatabaseView {
            refusal: None,
            steps: Vec::new(),
            current: find_current(&copy_dir)?,
            db: None,
            families: Vec::new(),
            cuts: Vec::new(),
            manifest_cut: None,
            is_inconsistent: false,
            is_refused_for_entry_files: false,
        };

        // If `CURRENT` is lost, an open fails for that reason. Plan again with the only MANIFEST to
        // learn what an open would do after a repair.
        let mut plan_result = plan_of(dir, &wal_dir);
        if let Current::Known { manifest, .. } = &view.current {
            write_current(&copy_dir, manifest)?;
            view.refusal = plan_result.err();
            plan_result = plan_assuming(dir, &wal_dir, Some(manifest));
        }

        let read_result = match (&view.current, &plan_result) {
            // RocksDB can read nothing without knowing the MANIFEST.
            (Current::Unknown { .. }, _) => Ok(()),
            (_, Ok(plan)) => view.read_planned(plan, dir, &copy_dir),
            // The plan of a repair tolerates missing and unreadable SST files of entries.
            (_, Err(_)) => match plan_of_repair(dir, &wal_dir) {
                Ok(plan) => view.read_planned(&plan, dir, &copy_dir),
                Err(_) => view.read_refused(&copy_dir),
            },
        };

        let refusal = match (plan_result, read_result) {
            (_, Err(e @ Error(Reason::Io { .. }))) => return Err(e),
            (Ok(_), Err(e)) => Some(rocksdb_version::explain(&db_dir, &wal_dir, e)),
            // An unsupported format takes precedence over the plan's error, such as a lost sync
            // marker, because a tool must not try to repair a store of another format.
            (_, Err(e)) if e.kind() == ErrorKind::Unsupported => Some(e),
            (Err(e), _) => Some(e),
            (Ok(plan), Ok(())) => {
                view.steps = plan.steps();
                None
            }
        };
        let refusal = refusal.map(|e| with_paths_of(dir, e, scratch));

        match &mut view.current {
            Current::Known {
                refusal: refusal_after_repair,
                ..
            } => *refusal_after_repair = refusal,
            _ => view.refusal = refusal,
        }
        Ok(view)
    }

    /// Makes the cuts of `plan` in the copy, opens the copy as the view's database, and runs the
    /// checks that follow a recovery. `dir` is the directory of the original store.
    fn read_planned(&mut self, plan: &Plan, dir: &Path, copy_dir: &Path) -> Result<()> {
        for cut in plan.manifest_cut.iter().chain(&plan.wal_cuts) {
            cut_file(&same_name_in(&cut.path, copy_dir), cut.new_len)?;
        }

        self.families.clone_from(&plan.families);
        let rocks = read_only::open(copy_dir, copy_dir, &self.families)?;

        // Load the database even if the check fails, so that tools can show its data.
        let check_result = check_recovery(&rocks, plan, dir, copy_dir);
        let load_result = self.load(rocks);
        check_result.and(load_result)?;

        self.is_refused_for_entry_files = plan.has_corrupt_entry_files;
        Ok(())
    }

    /// Cuts the MANIFEST and the WALs in the copy of a refused store at their first corruption, and
    /// opens the rest as the view's database. Also records the cuts and the families in the view.
    fn read_refused(&mut self, copy_dir: &Path) -> Result<()> {
        let mut manifest = Manifest::read(manifest::current_manifest(copy_dir)?)?;
        self.plan_wal_cuts(copy_dir, &manifest)?;

        // If the valid edits end within a flush whose WAL is gone, some families are ahead of the
        // others. Leave out that whole flush, provided that the earlier SST files still exist.
        let has_sst = |number: &u64| copy_dir.join(format!("{number:06}.sst")).exists();
        let has_invalid_end = manifest.end < manifest.len;
        if self.is_inconsistent
            && has_invalid_end
            && let Some(earlier) = manifest.before_partial_flush()
            && earlier.state.live_ssts.keys().all(has_sst)
        {
            manifest = earlier;
            self.plan_wal_cuts(copy_dir, &manifest)?;
        }

        self.manifest_cut = Cut::new(&manifest.path, manifest.end, manifest.len);
        cut_file(&manifest.path, manifest.end as u64)?;

        let state = &manifest.state;
        self.families = state.family_names();

        // Remove the links to unused SST files. The recovery may give a new SST file the same name,
        // and would then write through the link into the original store.
        for (number, link) in list_numbered(copy_dir, ".sst")? {
            if !state.live_ssts.contains_key(&number) {
                remove_file(&link)?;
            }
        }

        for cut in &self.cuts {
            cut_file(&cut.path, cut.new_len)?;
        }

        // The MANIFEST lists the lengths of the WALs before the cuts, so RocksDB must ignore them.
        // That needs a writable open: a read-only open of RocksDB 11.8 would dereference a null
        // pointer (`recovery_ctx` in `DBImpl::Recover`).
        let defaults = StoreOptions::default();
        let writable = options::writable_options(&defaults, copy_dir)?;
        let mut rocks_options = read_only::lenient(writable);
        rocks_options.set_track_and_verify_wals_in_manifest(false);
        let rocks = options::open_briefly(copy_dir, &rocks_options, &defaults, &self.families)?;

        // Load the database even without a valid format record, so that tools can show its data.
        let format_result = format_record::read(&rocks);
        let load_result = self.load(rocks);
        format_result.and(load_result)
    }

    /// Finds the part of the WALs that continues the SST files of `manifest`. Sets `cuts` to the
    /// truncations that remove the rest, and `is_inconsistent` if only some families have flushed a
    /// later write.
    fn plan_wal_cuts(&mut self, copy_dir: &Path, manifest: &Manifest) -> Result<()> {
        let state = &manifest.state;
        let has_all_wals = state.required_wals().all(|(number, synced_len)| {
            fs::metadata(copy_dir.join(format!("{number:06}.log")))
                .is_ok_and(|metadata| metadata.len() >= *synced_len)
        });
        let wals = wals::scan(copy_dir, state.min_wal).unwrap_or_default();

        // If a synced WAL is missing or too short, or was deleted after a flush that the MANIFEST
        // has lost, the others may hold writes from after a gap. `None` then discards all WALs,
        // which leaves the state of the SST files.
        let flushed_sequence = if has_all_wals && !manifest.has_lost_flush(&wals) {
            Some(state.flushed_sequence)
        } else {
            None
        };

        let prefix = consistent_prefix(copy_dir, state.min_wal, flushed_sequence)?;
        let wals_end_before_ssts = prefix.next_sequence <= state.last_sequence;
        self.is_inconsistent = state.has_partial_flush() && wals_end_before_ssts;
        self.cuts = prefix.cuts;
        Ok(())
    }

    /// Loads the records of the opened copy, and makes it the view's database.
    fn load(&mut self, rocks: DB) -> Result<()> {
        self.db = Some(read_only_db(rocks)?);
        Ok(())
    }
}

/// Returns the file in `dir` that has the name of `file`.
pub(super) fn same_name_in(file: &Path, dir: &Path) -> PathBuf {
    dir.join(file.file_name().unwrap_or_default())
}

/// Creates the directory `to` with symbolic links to the SST and blob files in `from`, and with
/// copies of the other files. Leaves out the WALs and RocksDB's info log.
fn copy_database(from: &Path, to: &Path) -> Result<()> {
    create_private_dir(to)?;
    let from = fs::canonicalize(from).map_err(|e| Error::io("find", from, e))?;

    for path in list(&from)? {
        let file_name = path.file_name().unwrap_or_default();
        let name = file_name.to_string_lossy();
        if name.starts_with("LOG") || name.ends_with(".log") || !path.is_file() {
            continue;
        }

        let target = to.join(file_name);
        if name.ends_with(".sst") || name.ends_with(".blob") {
            std::os::unix::fs::symlink(&path, &target)
                .map_err(|e| Error::io("create", &target, e))?;
        } else {
            copy_writable(&path, &target)?;
        }
    }
    Ok(())
}

/// Creates a directory that only its owner can read, because the scratch directory around it may be
/// readable for other users. The directory is temporary, so it is not synced.
fn create_private_dir(dir: &Path) -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| Error::io("create", dir, e))
}

/// Returns the state of `CURRENT` in the database at `path`.
fn find_current(path: &Path) -> Result<Current> {
    if manifest::has_current(path)? {
        return Ok(Current::Present);
    }

    let mut manifests = Vec::new();
    for file in list(path)? {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("MANIFEST-") {
            manifests.push(name.into_owned());
        }
    }

    match manifests.as_slice() {
        [manifest] => Ok(Current::Known {
            manifest: manifest.clone(),
            refusal: None,
        }),
        _ => Ok(Current::Unknown {
            manifests: manifests.len(),
        }),
    }
}

/// Makes `CURRENT` name a MANIFEST, atomically and durably.
pub(crate) fn write_current(path: &Path, manifest: &str) -> Result<()> {
    write_whole(
        &path.join("CURRENT"),
        ".dbtmp",
        format!("{manifest}\n").as_bytes(),
    )
}

/// Makes an error name the files of the store in `dir` instead of their copies in `scratch`.
pub(crate) fn with_paths_of(dir: &Path, mut error: Error, scratch: &Path) -> Error {
    let db_dir = dir.join(DATABASE_DIR);
    let original = db_dir.display().to_string();
    let copy = scratch.join(DATABASE_DIR).display().to_string();
    let rename = |text: &str| text.replace(&copy, &original);

    match &mut error.0 {
        Reason::Corruption { key, found, .. } => {
            *key = rename(key);
            *found = rename(found);
        }
        Reason::UnsupportedRocksDb { reason, .. } => *reason = rename(reason),
        // The text of RocksDB's error cannot be changed, so an equivalent error replaces it.
        Reason::Rocks { source, .. } => {
            let cause = rename(source.as_ref());
            if source.kind() == rocksdb::ErrorKind::Corruption {
                return Error::corruption(CorruptionKind::Database, original, "valid files", cause);
            }
            return Error::io("read", &db_dir, std::io::Error::other(cause));
        }
        _ => {}
    }
    error
}
