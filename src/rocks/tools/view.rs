//! Reads a store without changing it, even one that an open refuses.
//!
//! The refusal is that of the open's plan. RocksDB refuses a database without `CURRENT`, and skips
//! corrupt parts of a WAL or loops on them. It therefore reads a *replica* in a scratch directory:
//! links to the SST files, which it never changes, and copies of all other files, which get the
//! cuts.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rocksdb::DB;

use super::wal_cuts::consistent_prefix;
use crate::config::StoreOptions;
use crate::error::{Error, ErrorKind, Reason, Result};
use crate::files::fs::{DATABASE_DIR, list, list_numbered, remove_file, write_whole};
use crate::files::wal_dir;
use crate::rocks::db::Db;
use crate::rocks::open::manifest::{self, Manifest};
use crate::rocks::open::plan::{Cut, Plan};
use crate::rocks::open::read_only::{self, compare, plan_of};
use crate::rocks::open::rocksdb_version;
use crate::rocks::wal::files::{self as wal_files, set_lens};
use crate::rocks::{format_record, options};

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
    /// The changes that an open would make, once `CURRENT` exists.
    pub steps: Vec<String>,
    pub current: Current,
    /// `None` if RocksDB cannot read the database.
    pub db: Option<Db>,
    pub families: Vec<String>,
    /// The parts of a refused store's WALs that are not read: everything from the first corrupt or
    /// torn record on.
    pub cuts: Vec<Cut>,
    /// Whether some families were flushed past the end of the WALs without the cuts, so that the
    /// families are of different times.
    pub is_inconsistent: bool,
}

impl View {
    /// Reads the store in `dir`; `scratch` is an empty directory.
    ///
    /// # Errors
    /// [`Reason::Io`]: there is no store, or files cannot be read or copied.
    pub(crate) fn open(dir: &Path, scratch: &Path) -> Result<View> {
        let (source, replica) = (dir.join(DATABASE_DIR), scratch.join(DATABASE_DIR));
        replicate(&source, &replica)?;
        let logs = wal_dir::find(dir)?;
        for (_, log) in wal_files::list(&logs)? {
            fs::copy(&log, same_name(&log, &replica)).map_err(|e| Error::io("copy", &log, e))?;
        }
        let mut view = View {
            refusal: None,
            steps: Vec::new(),
            current: find_current(&replica)?,
            db: None,
            families: Vec::new(),
            cuts: Vec::new(),
            is_inconsistent: false,
        };
        let mut planned = plan_of(dir, &logs, None);
        if let Current::Known { manifest, .. } = &view.current {
            write_current(&replica, manifest)?;
            view.refusal = planned.err();
            planned = plan_of(dir, &logs, Some(manifest));
        }
        let read = match &planned {
            _ if matches!(view.current, Current::Unknown { .. }) => Ok(()),
            Ok(plan) => view.read_planned(plan, dir, &replica),
            Err(_) => view.read_refused(&replica),
        };
        let read = read.map_err(|e| with_paths_of(dir, e, scratch));
        let refusal = match (planned, read) {
            (_, Err(e @ Error(Reason::Io { .. }))) => return Err(e),
            (Ok(_), Err(e)) => Some(rocksdb_version::explain(&source, &logs, e)),
            // A store of another format must not be repaired, even if it has lost its marker.
            (_, Err(e)) if e.kind() == ErrorKind::Unsupported => Some(e),
            (Err(e), _) => Some(e),
            (Ok(plan), Ok(())) => {
                view.steps = plan.steps();
                None
            }
        };
        match &mut view.current {
            Current::Known { refusal: next, .. } => *next = refusal,
            _ => view.refusal = refusal,
        }
        Ok(view)
    }

    /// Reads the replica as an open would recover it, and runs the remaining checks.
    fn read_planned(&mut self, plan: &Plan, dir: &Path, replica: &Path) -> Result<()> {
        for cut in plan.manifest_cut.iter().chain(&plan.wal_cuts) {
            set_lens(&same_name(&cut.path, replica), &[cut.kept])?;
        }
        self.families.clone_from(&plan.families);
        let rocks = read_only::open(replica, replica, &self.families)?;
        let compared = compare(&rocks, plan, dir, replica);
        compared.and(self.load(rocks))
    }

    /// Reads the replica up to the first corruption of its WALs.
    fn read_refused(&mut self, replica: &Path) -> Result<()> {
        let Manifest {
            path, end, state, ..
        } = Manifest::current(replica)?;
        set_lens(&path, &[end as u64])?;
        self.families = state.family_names();
        // The recovery may give a new SST file the name of an orphan, and would follow its link.
        for (number, link) in list_numbered(replica, ".sst")? {
            if !state.live_ssts.contains_key(&number) {
                remove_file(&link)?;
            }
        }
        let has_all_wals = state.required_wals().all(|(number, synced)| {
            fs::metadata(replica.join(format!("{number:06}.log")))
                .is_ok_and(|of| of.len() >= *synced)
        });
        // If a WAL is missing, no later one continues the flushed data.
        let flushed = has_all_wals.then_some(state.settled_sequence);
        let (cuts, end) = consistent_prefix(replica, state.min_wal, flushed)?;
        self.is_inconsistent = state.are_families_flushed_apart() && end <= state.last_sequence;
        self.cuts = cuts;
        for cut in &self.cuts {
            set_lens(&cut.path, &[cut.kept])?;
        }
        // The MANIFEST lists the former lengths. A read-only open of RocksDB 11.8 that ignores them
        // dereferences a null pointer (`recovery_ctx` in `DBImpl::Recover`).
        let (mut lenient, defaults) = (read_only::lenient(replica), StoreOptions::default());
        lenient.set_track_and_verify_wals_in_manifest(false);
        let rocks = options::recover(replica, &lenient, &defaults, &self.families)?;
        format_record::read(&rocks).and(self.load(rocks))
    }

    fn load(&mut self, rocks: DB) -> Result<()> {
        self.db = Some(Db::read_only(rocks)?);
        Ok(())
    }
}

/// Returns the file in `dir` that has the name of `file`.
pub(super) fn same_name(file: &Path, dir: &Path) -> PathBuf {
    dir.join(file.file_name().unwrap_or_default())
}

/// Links the SST files and copies all other files, except the WALs and RocksDB's info log.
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

/// Replaces paths in `scratch` with those of the store in `dir`.
fn with_paths_of(dir: &Path, mut error: Error, scratch: &Path) -> Error {
    if let Reason::Corruption { key, found, .. } = &mut error.0 {
        for text in [key, found] {
            *text = text.replace(&*scratch.to_string_lossy(), &dir.to_string_lossy());
        }
    }
    error
}
