//! The third step of an open: changes the files as planned, and lets RocksDB recover.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rocksdb::DB;

use super::checksums::{self, Doubt};
use super::contents::{self, IfMissing};
use super::plan::Plan;
use super::read_only::{self, compare, explain, plan_of};
use crate::config::{COLUMN_FAMILIES, StoreOptions, SyncMarkerPolicy, VerifyOnOpen};
use crate::error::Result;
use crate::files::fs::{
    CORRUPTION_FILE, DATABASE_DIR, LOCK_FILE, Lock, canonical, files_len, make_dir, remove_file,
    sync_dir,
};
use crate::files::sync_marker::slot::{Record, Slot};
use crate::files::sync_marker::{self, SyncMarker};
use crate::files::wal_dir;
use crate::rocks::db::assemble::{OpenMode, Recovered, Start};
use crate::rocks::db::{Db, Locks};
use crate::rocks::format_record;
use crate::rocks::options::{open, recover, writable_options};
use crate::rocks::space::COMPACTION_BYTES_MAX;
use crate::rocks::space::deleter::Deletion;
use crate::rocks::space::reserve::{Reserve, open_with_room};
use crate::rocks::wal::files as wal_files;

/// A locked store that its plan accepts. Its files are still unchanged.
pub(crate) struct Planned {
    dir: PathBuf,
    logs: PathBuf,
    plan: Plan,
    locks: Locks,
}

impl Planned {
    /// Classifies, locks and inspects the directory of a store.
    pub(crate) fn new(dir: &Path, options: &StoreOptions, if_missing: IfMissing) -> Result<Self> {
        match if_missing {
            IfMissing::Create => contents::classify(dir)?.has_store(dir).map(drop)?,
            IfMissing::Refuse => contents::require_store(dir)?,
        }
        if let Some(wanted) = &options.wal_dir
            && !wal_dir::is_in_use(dir, wanted)?
        {
            contents::check_beside("wal_dir", wanted, Some(dir))?;
        }
        make_dir(dir)?;
        // RocksDB creates files by their paths as long as it is open.
        let dir = &canonical(dir)?;
        // RocksDB's own lock would come too late: the checks must not read a database that another
        // process writes to.
        let lock = Lock::exclusive(&dir.join(LOCK_FILE))?;
        let logs = wal_dir::locate(dir, options.wal_dir.as_deref())?;
        Planned::locked(dir, logs, lock)
    }

    /// Inspects a store whose lock is held, and whose WALs are in `logs`.
    pub(in crate::rocks) fn locked(dir: &Path, logs: PathBuf, lock: Lock) -> Result<Self> {
        Ok(Planned {
            locks: Locks {
                _wals: wal_dir::lock(dir, &logs)?,
                _store: Some(lock),
            },
            plan: plan_of(dir, &logs, None)?,
            dir: dir.to_owned(),
            logs,
        })
    }

    /// Opens an existing store for reading, unless RocksDB can read it only after the cuts.
    pub(crate) fn preview(&self) -> Option<Db> {
        let (plan, path) = (&self.plan, self.dir.join(DATABASE_DIR));
        plan.marker.filter(|_| plan.manifest_cut.is_none())?;
        Db::read_only(read_only::open(&path, &self.logs, &plan.families).ok()?).ok()
    }

    /// Opens the store for writing, after it has moved its WALs to [`StoreOptions::wal_dir`].
    pub(crate) fn apply(mut self, options: &StoreOptions, mode: OpenMode) -> Result<Db> {
        if let Some(wanted) = &options.wal_dir
            && let Some(to) = wal_dir::destination(&self.dir, &self.logs, wanted)?
        {
            self.move_wals(options, &to)?;
        }

        // Before RocksDB opens, no compaction can replace the files.
        let are_files_intact = mode == OpenMode::Store
            && options.verification() == VerifyOnOpen::Checksums
            && self.verify_checksums();

        let start = Instant::now();
        let locks = std::mem::take(&mut self.locks);
        let mut db = self.open_with_reserves(options, mode, locks)?;
        log::info!(
            "the open of {} replayed {} bytes of the WAL and started RocksDB in {:.1?}",
            self.dir.display(),
            self.plan.replayed_bytes,
            start.elapsed()
        );

        db.has_verified_files = are_files_intact && db.do_files_cover_entries()?;
        if are_files_intact && !db.has_verified_files {
            self.report(&Doubt::Uncovered);
        }
        Ok(db)
    }

    /// Returns whether all SST files of the entries match their checksums.
    fn verify_checksums(&self) -> bool {
        let start = Instant::now();
        let files = &self.plan.entry_files;
        let verified = checksums::verify(files);

        match &verified {
            Ok(bytes) => log::info!(
                "the open of {} verified {} SST files with {bytes} bytes in {:.1?}",
                self.dir.display(),
                files.len(),
                start.elapsed()
            ),
            Err(doubt) => self.report(doubt),
        }
        verified.is_ok()
    }

    fn report(&self, doubt: &Doubt) {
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

    /// Moves the WALs to another directory once they are empty. A creation writes to them, so a new
    /// store needs two opens.
    fn move_wals(&mut self, options: &StoreOptions, to: &Path) -> Result<()> {
        // A failed sync in the background would be noticed after the close.
        let mut strict = options.clone();
        strict.sync_marker = SyncMarkerPolicy::Strict;
        loop {
            drop(self.open_with_reserves(&strict, OpenMode::Store, Locks::default())?);
            self.plan = plan_of(&self.dir, &self.logs, None)?;
            if !self.plan.replays {
                break;
            }
        }
        let dir = &self.dir;
        log::info!("the WALs of {} move to {}", dir.display(), to.display());
        wal_dir::change(dir, to)?;
        self.logs = wal_dir::find(dir)?;
        self.locks._wals = wal_dir::lock(dir, &self.logs)?;
        self.plan = plan_of(dir, &self.logs, None)?;
        Ok(())
    }

    /// Carries out the plan. This is the only part of an open that deals with disk space.
    fn open_with_reserves(
        &self,
        options: &StoreOptions,
        mode: OpenMode,
        locks: Locks,
    ) -> Result<Db> {
        let (dir, logs, path) = (&self.dir, &self.logs, self.dir.join(DATABASE_DIR));
        // First of all: everything below may need the space.
        let bytes = options.reserve_len();
        let wals_len = files_len(logs, "log")?;
        let mut reserves = vec![Reserve::make_room(dir, wals_len, bytes)?];
        if *logs != path {
            reserves.push(Reserve::make_room(logs, 0, bytes)?);
        }
        let ssts_len = files_len(&path, "sst")?.saturating_add(wals_len);
        let (segment, merged) = (
            options.memtable_capacity() as u64,
            ssts_len.min(COMPACTION_BYTES_MAX),
        );
        let is_scarce = reserves
            .first()
            .is_some_and(|disk| disk.will_be_scarce(segment, merged, 0));
        // The last reserve is on the disk of the WALs, where a recycled one would keep its space.
        let is_wal_scarce = reserves
            .last()
            .is_some_and(|disk| disk.will_be_scarce(segment, 0, wals_len));
        let mut old_wals = Vec::new();
        if mode == OpenMode::Store && !is_scarce && !is_wal_scarce {
            old_wals.extend(
                wal_files::list(logs)?
                    .iter()
                    .filter_map(|(_, log)| Deletion::prepare(log)),
            );
        }
        let (old_wals, is_repeated) = (Cell::new(old_wals), Cell::new(false));
        let open = || {
            // A failed attempt returns their space at once.
            let old_wals = old_wals.take();
            // Only a lack of space causes a second attempt, and a quota shows in no other way.
            let mut options = options.clone();
            options.recycle_wal &= !is_wal_scarce && !is_repeated.get();
            let start = Start {
                mode,
                was_corrupt: dir.join(CORRUPTION_FILE).exists(),
                is_scarce: is_scarce || is_repeated.get(),
            };
            // A failed attempt has changed the files.
            let again = is_repeated.replace(true).then(|| plan_of(dir, logs, None));
            let again = again.transpose()?;
            let recovered = self.recover(again.as_ref().unwrap_or(&self.plan), &options, start);
            let parts = recovered.and_then(|of| of.assemble(dir, logs, &options, start));
            Ok((parts.map_err(|e| explain(&path, logs, e))?, old_wals))
        };
        let ((wal, tables), old_wals) = open_with_room(&reserves, &open)?;
        let db = Db::new(wal, tables, reserves, locks);
        *db.old_wals.lock() = old_wals;
        Ok(db)
    }

    fn recover(&self, plan: &Plan, options: &StoreOptions, start: Start) -> Result<Recovered> {
        let (dir, logs, path) = (&self.dir, &self.logs, &self.dir.join(DATABASE_DIR));
        change_files(dir, plan)?;
        let reserved = COLUMN_FAMILIES.map(str::to_owned);
        let wanted = options.column_families.iter().chain(&reserved);
        let wanted = wanted.filter(|name| !plan.families.contains(name));
        let families: Vec<String> = plan.families.iter().chain(wanted).cloned().collect();
        let mut rocks_options = writable_options(options, dir, logs)?;
        // Makes errors of a WAL final (`ErrorHandler::SetBGError`). Otherwise RocksDB syncs the WAL
        // again after ENOSPC, and records a length in the MANIFEST whose pages the kernel may have
        // dropped.
        rocks_options.set_manual_wal_flush(true);
        if families.len() > plan.families.len() || plan.replays {
            // RocksDB appends edits to the MANIFEST, one per family, for new families and for
            // SST files made of WALs. A MANIFEST that loses its last edits would miss some of them.
            // The second open writes a new MANIFEST, whose initial state is known to be complete.
            drop(recover(path, &rocks_options, options, &families)?);
        }
        let (rocks, resources) = open(
            path,
            &rocks_options,
            options,
            &families,
            start.compactions(),
        )?;
        compare(&rocks, plan, dir, logs)?;
        let marker = plan
            .marker
            .map_or_else(|| complete_creation(dir, &rocks), Ok)?;
        let marker = SyncMarker::open(dir, marker, options.sync_marker)?;
        // The open has put all recovered writes into synced SST files, and callers may act on them.
        marker.record(plan.sequence)?;
        Ok(Recovered {
            rocks,
            families,
            marker,
            resources,
        })
    }
}

/// Makes the planned changes durably, before RocksDB reads the files.
fn change_files(dir: &Path, plan: &Plan) -> Result<()> {
    let path = dir.join(DATABASE_DIR);
    if plan.families.is_empty() {
        // The marker proves to later opens that the database is the store's.
        sync_marker::write_new(dir, &Record::of_creation())?;
        make_dir(&path)?;
        // RocksDB would try to read an empty one.
        return remove_file(&path.join("CURRENT"));
    }
    for step in plan.steps() {
        log::info!("the open of {} will {step}", dir.display());
    }
    for cut in plan.manifest_cut.iter().chain(&plan.wal_cuts) {
        wal_files::set_lens(&cut.path, &[cut.kept])?;
    }
    // RocksDB deletes them only at the end of a successful open, which may need their space.
    if !plan.orphans.is_empty() {
        // Otherwise a power cut could restore an earlier `CURRENT`, whose MANIFEST has other SST
        // files.
        sync_dir(&path)?;
        plan.orphans.iter().try_for_each(|file| remove_file(file))?;
        // Some file systems release the space only now.
        sync_dir(&path)?;
    }
    Ok(())
}

/// Writes the format record, unless an interrupted creation has, and then the final sync marker.
/// The plan refuses a store with any other write before this marker.
fn complete_creation(dir: &Path, rocks: &DB) -> Result<(Record, Slot)> {
    if rocks.latest_sequence_number() == 0 {
        format_record::write_new(rocks)?;
    }
    let marker = format_record::marker_of(rocks)?;
    sync_marker::write_new(dir, &marker).map(|()| (marker, Slot::First))
}

impl Db {
    /// Opens or creates the database of a store that owns its directory.
    #[cfg(any(test, feature = "tools"))]
    pub(crate) fn open(dir: &Path, options: &StoreOptions) -> Result<Db> {
        Planned::new(dir, options, IfMissing::Create)?.apply(options, OpenMode::Store)
    }

    /// Checks a backup as an open would, cuts off its torn writes, and opens it for reading.
    pub(crate) fn open_checkpoint(dir: &Path) -> Result<Db> {
        let path = dir.join(DATABASE_DIR);
        let plan = plan_of(dir, &path, None)?;
        change_files(dir, &plan)?;
        let rocks = read_only::open(&path, &path, &plan.families)?;
        compare(&rocks, &plan, dir, &path)?;
        Db::read_only(rocks)
    }
}
