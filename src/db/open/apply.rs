//! The third step of an open: changes the files as planned, and lets RocksDB recover.
//!
//! [`PlannedOpen::new`] locks the store, inspects it and makes the plan. After that,
//! [`PlannedOpen::apply`]
//!
//! 1. changes the directory of the WALs, if the options name another one,
//! 2. verifies the checksums of the SST files of the entries,
//! 3. deletes the reserve files, if the open needs their disk space,
//! 4. makes the planned cuts and deletions,
//! 5. lets RocksDB recover, compares the result with the plan, and updates the sync marker.
//!
//! If one of the last two steps fails on a full disk that still has a reserve file, the open
//! deletes the reserve file and retries both steps with a new plan.
//!
//! The [parent module](super) defines cuts and orphans.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rocksdb::DB;

use super::assemble::{OpenMode, Recovered, Start, read_only_db};
use super::checksums::{self, Doubt};
use super::contents::{self, IfMissing};
use super::plan::Plan;
use super::read_only::{
    self, check_recovery, explain, plan_of, plan_of_checkpoint, plan_of_repair,
};
use crate::config::{COLUMN_FAMILIES, StoreOptions, SyncMarkerPolicy, VerifyOnOpen};
use crate::db::handle::{Db, Kind};
use crate::db::own::{Locks, Own};
use crate::db::rocks::format_record;
use crate::db::rocks::options::{open, open_briefly, writable_options};
use crate::db::space::deleter::Deletion;
use crate::db::space::reserve::{ReserveFile, SpaceChange, free_space_after};
use crate::db::space::rule::COMPACTION_BYTES_MAX;
use crate::error::Result;
use crate::files::changes::cut_file;
use crate::files::changes::{make_dir, remove_file, sync_dir};
use crate::files::listing::{canonical, files_len};
use crate::files::lock::Lock;
use crate::files::paths::{DATABASE_DIR, LOCK_FILE};
use crate::files::sync_marker::slot::{MarkerRecord, Slot};
use crate::files::sync_marker::{self, SyncMarker};
use crate::files::wal_dir;
use crate::rocksdb_files::wals;

/// A locked store that has passed the checks of the plan. Its files are still unchanged.
pub(crate) struct PlannedOpen {
    dir: PathBuf,
    wal_dir: PathBuf,
    plan: Plan,
    locks: Locks,
}

impl PlannedOpen {
    /// Locks the store in `dir`, inspects its files and makes its plan. Creates a missing directory
    /// if `if_missing` allows it. Refuses a store directory or a new WAL directory with foreign
    /// data.
    pub(crate) fn new(dir: &Path, options: &StoreOptions, if_missing: IfMissing) -> Result<Self> {
        match if_missing {
            IfMissing::Create => contents::refuse_foreign(dir)?,
            IfMissing::Refuse => contents::require_store(dir)?,
        }
        if let Some(requested_dir) = &options.wal_dir
            && !wal_dir::is_in_use(dir, requested_dir)?
        {
            contents::check_option_dir("wal_dir", requested_dir, Some(dir))?;
        }

        make_dir(dir)?;
        // RocksDB uses this path for new files as long as it is open, so the path must not depend
        // on the working directory or on symbolic links.
        let dir = &canonical(dir)?;

        // RocksDB's own lock would come too late: the checks must not read a database that another
        // process writes to.
        let lock = Lock::exclusive(&dir.join(LOCK_FILE))?;
        let wal_dir = wal_dir::locate(dir, options.wal_dir.as_deref())?;
        PlannedOpen::locked(dir, wal_dir, lock)
    }

    /// Inspects a store whose lock the caller has taken, and makes its plan.
    pub(crate) fn locked(dir: &Path, wal_dir: PathBuf, lock: Lock) -> Result<Self> {
        PlannedOpen::with_plan(dir, wal_dir, lock, plan_of)
    }

    /// Locks a separate WAL directory, and makes the plan with `make_plan(dir, wal_dir)`. `lock` is
    /// the lock of the store's directory, which the caller has taken.
    pub(crate) fn with_plan(
        dir: &Path,
        wal_dir: PathBuf,
        lock: Lock,
        make_plan: fn(&Path, &Path) -> Result<Plan>,
    ) -> Result<Self> {
        Ok(PlannedOpen {
            locks: Locks {
                _wals: wal_dir::lock(dir, &wal_dir)?,
                _store: Some(lock),
            },
            plan: make_plan(dir, &wal_dir)?,
            dir: dir.to_owned(),
            wal_dir,
        })
    }

    /// Creates an empty file in place of each missing SST file of entries. If a repair is then
    /// killed and leaves an orphan, the next one does not take that for the successor of the file.
    #[cfg(feature = "tools")]
    pub(crate) fn create_missing_entry_files(&self) -> Result<()> {
        for file in &self.plan.entry_files {
            if !file.path.exists() {
                crate::files::changes::create_empty(&file.path)?;
            }
        }
        Ok(())
    }

    /// Opens the store for reading, without changing a file.
    ///
    /// Returns `None` if the creation of the store is incomplete, or if RocksDB cannot read the
    /// database before the planned cuts.
    pub(crate) fn preview(&self) -> Option<Db> {
        let is_creation_incomplete = self.plan.marker.is_none();
        if is_creation_incomplete || self.plan.manifest_cut.is_some() {
            return None;
        }

        let db_dir = self.dir.join(DATABASE_DIR);
        let rocks = read_only::open(&db_dir, &self.wal_dir, &self.plan.families).ok()?;
        read_only_db(rocks).ok()
    }

    /// Opens the store for writing, with its WALs in [`StoreOptions::wal_dir`] if that is set.
    pub(crate) fn apply(mut self, options: &StoreOptions, mode: OpenMode) -> Result<Db> {
        if let Some(requested_dir) = &options.wal_dir
            && let Some(destination) =
                wal_dir::destination(&self.dir, &self.wal_dir, requested_dir)?
        {
            self.change_wal_dir(options, &destination)?;
        }

        // Verify the files before RocksDB opens, because its compactions could replace them.
        let are_files_intact = mode == OpenMode::Store
            && options.verify == VerifyOnOpen::Checksums
            && self.verify_checksums();

        let start = Instant::now();
        let mut own = self.open_with_reserve_files(options, mode)?;
        own.locks = std::mem::take(&mut self.locks);
        log::info!(
            "the open of {} replayed {} bytes of the WAL and started RocksDB in {:.1?}",
            self.dir.display(),
            self.plan.replayed_bytes,
            start.elapsed()
        );

        // The checksums prove the entries intact only if every entry is in an SST file.
        let has_verified_files = are_files_intact && own.segments.do_files_cover_entries()?;
        if are_files_intact && !has_verified_files {
            self.log_doubt(&Doubt::Uncovered);
        }
        if has_verified_files {
            let files = self.plan.entry_files.iter();
            let names = HashSet::<_>::from_iter(files.map(|file| file.path.file_name()));
            own.segments
                .note_recovered_files(|path| names.contains(&path.file_name()))?;
        }

        let mut db = Db::new(Kind::Own(own));
        db.has_verified_files = has_verified_files;
        Ok(db)
    }

    /// Returns whether all SST files of the entries match their checksums.
    fn verify_checksums(&self) -> bool {
        let start = Instant::now();
        let files = &self.plan.entry_files;
        let result = checksums::verify(files);

        match &result {
            Ok(bytes) => log::info!(
                "the open of {} verified {} SST files with {bytes} bytes in {:.1?}",
                self.dir.display(),
                files.len(),
                start.elapsed()
            ),
            Err(doubt) => self.log_doubt(doubt),
        }
        result.is_ok()
    }

    /// Logs why the groups will have to read all their entries.
    fn log_doubt(&self, doubt: &Doubt) {
        let level = match doubt {
            Doubt::NoChecksum(_) => log::Level::Info,
            _ => log::Level::Warn,
        };
        log::log!(
            level,
            "the open of {} will read all entries: {doubt}",
            self.dir.display()
        );
    }

    /// Makes `destination` the directory of the WALs. No record is copied: the recovery first
    /// writes the content of the WALs to SST files.
    fn change_wal_dir(&mut self, options: &StoreOptions, destination: &Path) -> Result<()> {
        // Sync the marker at once in these short opens. The failure of a sync in the background
        // would be noticed only after the close.
        let mut strict_options = options.clone();
        strict_options.sync_marker = SyncMarkerPolicy::Strict;

        // Reopen until the WALs have no writes. A new store needs two opens, because the first one
        // writes the format record.
        loop {
            // The locks stay in `self`, so that they outlast this database.
            drop(self.open_with_reserve_files(&strict_options, OpenMode::Store)?);

            self.plan = plan_of(&self.dir, &self.wal_dir)?;
            if !self.plan.needs_replay {
                break;
            }
        }

        let dir = &self.dir;
        log::info!(
            "the WALs of {} move to {}",
            dir.display(),
            destination.display()
        );
        wal_dir::change(dir, destination)?;

        self.wal_dir = wal_dir::find(dir)?;
        self.locks._wals = wal_dir::lock(dir, &self.wal_dir)?;
        self.plan = plan_of(dir, &self.wal_dir)?;
        Ok(())
    }

    /// Carries out the plan, and returns the open database.
    ///
    /// A reserve file holds disk space back for an emergency. If the open fails on a full disk, it
    /// deletes the reserve file of that disk and retries. This is the only part of an open that
    /// deals with disk space.
    fn open_with_reserve_files(&self, options: &StoreOptions, mode: OpenMode) -> Result<Own> {
        // The reserve files come first, because all later steps may need their space.
        let db_dir = self.dir.join(DATABASE_DIR);
        let wals_len = files_len(&self.wal_dir, "log")?;
        let reserve_files = self.prepare_reserve_files(options, wals_len)?;
        let forecast = SpaceForecast::new(&db_dir, options, &reserve_files, wals_len)?;

        // With enough space, hold the WALs open while RocksDB deletes them. Their space is then
        // freed in the background, and the open does not wait for the file system.
        let mut old_wals = Vec::new();
        if mode == OpenMode::Store && !forecast.is_sst_space_scarce && !forecast.is_wal_space_scarce
        {
            for (_, wal) in wals::list(&self.wal_dir)? {
                old_wals.extend(Deletion::prepare(&wal));
            }
        }

        let mut attempt = self.try_open(&self.plan, options, mode, &forecast, &reserve_files);
        let own = loop {
            let error = match attempt {
                Ok(own) => break own,
                Err(error) => error,
            };

            // Closing the old WALs frees their space too.
            old_wals.clear();
            free_space_after(error, &reserve_files)?;

            // The forecast was wrong, perhaps because it cannot see a disk quota.
            let forecast = SpaceForecast::SCARCE;
            attempt = self
                .plan_again()
                .and_then(|plan| self.try_open(&plan, options, mode, &forecast, &reserve_files));
        };

        *own.old_wals.lock() = old_wals;
        Ok(own)
    }

    /// Makes a new plan after a failed attempt, which has changed the files.
    fn plan_again(&self) -> Result<Plan> {
        if self.plan.has_corrupt_entry_files {
            plan_of_repair(&self.dir, &self.wal_dir)
        } else {
            plan_of(&self.dir, &self.wal_dir)
        }
    }

    /// Makes one attempt to change the files and to let RocksDB recover.
    fn try_open(
        &self,
        plan: &Plan,
        options: &StoreOptions,
        mode: OpenMode,
        forecast: &SpaceForecast,
        reserve_files: &[ReserveFile],
    ) -> Result<Own> {
        let PlannedOpen { dir, wal_dir, .. } = self;
        let start = Start::choose(dir, mode, forecast.is_sst_space_scarce);

        let mut options = options.clone();
        if forecast.is_wal_space_scarce {
            // A WAL that waits to be recycled would keep its space.
            options.recycle_wal = false;
        }

        recover_database(dir, wal_dir, plan, &options, start)
            .and_then(|recovered| recovered.load(dir, wal_dir, &options, start, reserve_files))
            .map_err(|error| explain(&dir.join(DATABASE_DIR), wal_dir, error))
    }

    /// Returns the reserve file next to the SST files, followed by that of a separate WAL
    /// directory. Deletes each of them whose space the open needs. `wals_len` is the size of the
    /// WALs.
    fn prepare_reserve_files(
        &self,
        options: &StoreOptions,
        wals_len: u64,
    ) -> Result<Vec<ReserveFile>> {
        // The recovery writes the content of the WALs to SST files on the disk of the database.
        let reserve_len = options.reserve_len();
        let mut reserve_files = vec![ReserveFile::prepare_for_open(
            &self.dir,
            wals_len,
            reserve_len,
        )?];

        if self.wal_dir != self.dir.join(DATABASE_DIR) {
            let sst_bytes = 0;
            reserve_files.push(ReserveFile::prepare_for_open(
                &self.wal_dir,
                sst_bytes,
                reserve_len,
            )?);
        }
        Ok(reserve_files)
    }
}

/// A prediction of the disks on which the store will be close to refusing writes after its open.
struct SpaceForecast {
    is_sst_space_scarce: bool,
    is_wal_space_scarce: bool,
}

impl SpaceForecast {
    const SCARCE: Self = SpaceForecast {
        is_sst_space_scarce: true,
        is_wal_space_scarce: true,
    };

    /// Makes the prediction for a database whose WALs have `wals_len` bytes. The first reserve file
    /// is on the disk of the SST files, and the last one on the disk of the WALs.
    fn new(
        db_dir: &Path,
        options: &StoreOptions,
        reserve_files: &[ReserveFile],
        wals_len: u64,
    ) -> Result<Self> {
        // The recovery converts the WALs to SST files, and RocksDB may then compact all SST files.
        // A compaction writes at most `COMPACTION_BYTES_MAX` before it deletes its inputs.
        let ssts_len = files_len(db_dir, "sst")?.saturating_add(wals_len);
        let on_sst_disk = SpaceChange {
            taken: ssts_len.min(COMPACTION_BYTES_MAX),
            freed: 0,
        };
        let on_wal_disk = SpaceChange {
            taken: 0,
            freed: wals_len,
        };

        let segment_len = options.memtable_capacity() as u64;
        Ok(SpaceForecast {
            is_sst_space_scarce: reserve_files
                .first()
                .is_some_and(|file| file.will_be_scarce(segment_len, on_sst_disk)),
            is_wal_space_scarce: reserve_files
                .last()
                .is_some_and(|file| file.will_be_scarce(segment_len, on_wal_disk)),
        })
    }
}

/// Returns the existing column families, followed by those that the open has to create.
fn families_to_open(plan: &Plan, options: &StoreOptions) -> Vec<String> {
    let application_families = options.column_families.iter().cloned();
    let store_families = COLUMN_FAMILIES.iter().map(ToString::to_string);

    let mut families = plan.families.clone();
    for name in application_families.chain(store_families) {
        if !plan.families.contains(&name) {
            families.push(name);
        }
    }
    families
}

/// Changes the files of the store in `dir` as planned, lets RocksDB recover, and compares the
/// result with the plan. Then completes the creation of a new store, records the recovered writes
/// in the sync marker, and upgrades an older format.
fn recover_database(
    dir: &Path,
    wal_dir: &Path,
    plan: &Plan,
    options: &StoreOptions,
    start: Start,
) -> Result<Recovered> {
    let db_dir = &dir.join(DATABASE_DIR);
    change_files(dir, plan)?;

    let families = families_to_open(plan, options);
    let mut rocks_options = writable_options(options, wal_dir)?;
    // As a side effect, this option makes RocksDB treat errors of a WAL as final
    // (`ErrorHandler::SetBGError`). Otherwise RocksDB syncs the WAL again after ENOSPC, and
    // records its length as synced although the kernel may have dropped some of its pages.
    rocks_options.set_manual_wal_flush(true);
    if plan.has_corrupt_entry_files {
        // RocksDB then fails only the reads that need such a file, instead of its open.
        rocks_options.set_paranoid_checks(false);
    }

    // To create families or to replay WALs, RocksDB appends one edit per family to the
    // MANIFEST, and a later loss of the last edits would undo this for some families. In these
    // cases, open twice: the second open writes a new MANIFEST with all changes in its initial
    // state, whose completeness every open checks.
    let creates_families = families.len() > plan.families.len();
    if creates_families || plan.needs_replay {
        let first_open = open_briefly(db_dir, &rocks_options, options, &families)?;
        drop(first_open);
    }
    let (rocks, resources) = open(
        db_dir,
        &rocks_options,
        options,
        &families,
        start.compactions(),
    )?;
    check_recovery(&rocks, plan, dir, wal_dir)?;

    let marker = match plan.marker {
        Some(marker) => marker,
        None => complete_creation(dir, &rocks)?,
    };
    let marker = SyncMarker::open(dir, marker, options.sync_marker)?;
    // Callers may act on all recovered writes, even on those that were never acknowledged, so
    // the marker must cover them. The recovery has made them durable in SST files.
    marker.record(plan.sequence)?;
    format_record::upgrade(&rocks, &marker)?;

    Ok(Recovered {
        rocks,
        families,
        marker,
        resources,
    })
}

/// Makes the planned cuts and deletes the orphans, durably, before RocksDB reads the files. For a
/// new store, writes its first sync marker and prepares the directory of the database instead.
fn change_files(dir: &Path, plan: &Plan) -> Result<()> {
    let db_dir = dir.join(DATABASE_DIR);

    let is_new_database = plan.families.is_empty();
    if is_new_database {
        // The marker is written first. It proves to later opens that the database is the store's.
        sync_marker::write_new(dir, &MarkerRecord::of_creation())?;
        make_dir(&db_dir)?;
        // An empty `CURRENT` may exist, and RocksDB would read it instead of creating a database.
        return remove_file(&db_dir.join("CURRENT"));
    }

    for step in plan.steps() {
        log::info!("the open of {} will {step}", dir.display());
    }
    for cut in plan.manifest_cut.iter().chain(&plan.wal_cuts) {
        cut_file(&cut.path, cut.new_len)?;
    }

    // RocksDB would delete the orphans only at the end of a successful open, but the open may need
    // their disk space to succeed.
    if !plan.orphans.is_empty() {
        // Make `CURRENT` durable first. Otherwise a power cut could restore an earlier `CURRENT`,
        // whose MANIFEST may list some of the orphans.
        sync_dir(&db_dir)?;
        for orphan in &plan.orphans {
            remove_file(orphan)?;
        }

        // Some file systems release the space of deleted files only at a sync of the directory.
        sync_dir(&db_dir)?;
    }
    Ok(())
}

/// Completes a new store: writes the format record, unless an interrupted creation has already
/// written it, and then the sync marker with the ids of the store and its database. Returns the
/// marker's record, and the slot of the marker file that holds it.
///
/// No other write may precede this marker, or the plan would refuse the store after a crash.
fn complete_creation(dir: &Path, rocks: &DB) -> Result<(MarkerRecord, Slot)> {
    if rocks.latest_sequence_number() == 0 {
        format_record::write_new(rocks)?;
    }

    let marker = format_record::marker_of(rocks)?;
    sync_marker::write_new(dir, &marker)?;
    Ok((marker, Slot::First))
}

/// Opens or creates the database of a store that owns its directory.
#[cfg(any(test, feature = "tools"))]
pub(crate) fn open_or_create(dir: &Path, options: &StoreOptions) -> Result<Db> {
    PlannedOpen::new(dir, options, IfMissing::Create)?.apply(options, OpenMode::Store)
}

/// Checks a backup as an open would, cuts off its torn writes, and opens it for reading.
pub(crate) fn open_checkpoint(dir: &Path) -> Result<Db> {
    let db_dir = dir.join(DATABASE_DIR);
    // A backup has its WALs in the directory of its database.
    let wal_dir = &db_dir;
    let plan = plan_of_checkpoint(dir, wal_dir)?;
    change_files(dir, &plan)?;

    let rocks = read_only::open(&db_dir, wal_dir, &plan.families)?;
    check_recovery(&rocks, &plan, dir, wal_dir)?;
    read_only_db(rocks)
}
