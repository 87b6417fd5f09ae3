//! Opens a store's database, after the checks.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use super::claim::FamilyClaim;
use super::families::{Families, Ownership};
use super::health::Health;
use super::space::ample_bytes;
use super::suspensions::Suspensions;
use super::tables::{Tables, entries};
use super::wal::{OwnWal, Wal};
use super::wal_length::WalLength;
use super::wal_switch::WalSwitch;
use super::{Database, Db, Locks, lost_tables};
use crate::config::{
    COLUMN_FAMILIES, GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY,
    STATE_COLUMN_FAMILY, StoreOptions, SyncMarkerPolicy,
};
use crate::error::{Error, Reason, Result};
use crate::files::fs::{
    CORRUPTION_FILE, DATABASE_DIR, LOCK_FILE, Lock, canonical, make_dir, remove_file,
};
use crate::files::incremental::Deletion;
use crate::files::presence::Presence;
use crate::files::reserve::{Reserve, files_len, open_with_room};
use crate::files::sync_marker::{self, SyncMarker, slot};
use crate::files::wal_dir;
use crate::format::record::{STORE_VERSION, StoreFormat};
use crate::format::write_batch::BatchEncoder;
use crate::rocks::check::{Check, check_absent, check_recovered};
use crate::rocks::contents::IfMissing;
use crate::rocks::options::{open, recover, writable_options};
use crate::rocks::{
    compatibility, contents, foreign, format_record, live_logs, manifest, rocksdb_version,
};

/// The file that RocksDB keeps open and locked while it can write.
const ROCKSDB_LOCK_FILE: &str = "LOCK";

impl Db {
    /// Opens or creates the database of a store that owns its directory.
    #[cfg(any(test, feature = "tools"))]
    pub(crate) fn open(dir: &Path, options: &StoreOptions) -> Result<Db> {
        Db::open_or(dir, options, IfMissing::Create)
    }

    /// Opens the database of a store that owns its directory. Writes nothing before the directories are classified.
    pub(crate) fn open_or(dir: &Path, options: &StoreOptions, if_missing: IfMissing) -> Result<Db> {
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
        if let Some(to) = wal_dir::destination(dir, options.wal_dir.as_deref())? {
            Db::move_logs(dir, options, &to)?;
        }
        Db::open_locked(dir, options, lock)
    }

    /// Opens a store whose lock is held. Its logs stay in their directory, whatever the options say.
    pub(in crate::rocks) fn open_locked(
        dir: &Path,
        options: &StoreOptions,
        lock: Lock,
    ) -> Result<Db> {
        Db::open_with_reserves(dir, options, Some(lock))
    }

    /// Moves the logs of a store to another directory. Only an open without writes leaves logs without
    /// writes; the first one may write the format record.
    fn move_logs(dir: &Path, options: &StoreOptions, to: &Path) -> Result<()> {
        let path = dir.join(DATABASE_DIR);
        // A failed sync in the background would be noticed after the close.
        let mut strict = options.clone();
        strict.sync_marker = SyncMarkerPolicy::Strict;
        let options = &strict;
        loop {
            drop(Db::open_with_reserves(dir, options, None)?);
            let marker = sync_marker::read(dir)?;
            let marker = marker.as_ref().map(|(record, _)| record);
            let last_logged = Check::new(dir, &path, options, marker)?.run()?;
            if let (None, Some(marker)) = (last_logged, marker) {
                log::info!("the WALs of {} move to {}", dir.display(), to.display());
                return wal_dir::change(dir, to, marker);
            }
        }
    }

    fn open_with_reserves(dir: &Path, options: &StoreOptions, lock: Option<Lock>) -> Result<Db> {
        let (path, logs) = (dir.join(DATABASE_DIR), wal_dir::find(dir)?);
        let locks = Locks {
            _logs: wal_dir::lock(dir)?,
            _store: lock,
        };
        // First of all: everything below may need the space.
        let bytes = options.reserve_bytes;
        let logs_len = files_len(&logs, "log")?;
        let mut reserves = vec![Reserve::make_room(dir, logs_len, bytes)?];
        if logs != path {
            reserves.push(Reserve::make_room(&logs, 0, bytes)?);
        }
        let tables_len = files_len(&path, "sst")?.saturating_add(logs_len);
        let ample = [tables_len, 0].map(|len| ample_bytes(len, options.memtable_bytes as u64));
        let is_nearly_full = || {
            reserves
                .iter()
                .zip(ample)
                .any(|(reserve, ample)| reserve.lacks(ample))
        };
        let mut old_logs = Vec::new();
        if options.compacts_tables && !is_nearly_full() {
            old_logs.extend(
                live_logs::list(&logs)?
                    .iter()
                    .map(|(_, log)| Deletion::prepare(log)),
            );
        }
        let old_logs = Cell::new(old_logs);
        let open = || {
            // A failed attempt returns their space at once.
            let old_logs = old_logs.take();
            // Without a reserve, entries are refused until enough space is free, but a recycled log keeps its space.
            // The last reserve is the one on the disk of the logs.
            let mut options = options.clone();
            options.recycle_wal &= !reserves.last().is_some_and(Reserve::is_unavailable);
            let opened = Db::open_database(dir, &path, &logs, &options, is_nearly_full());
            let opened = opened.map_err(|e| rocksdb_version::explain(&path, &logs, e));
            Ok((
                opened.map_err(|e| lost_tables::explain(&path, &logs, e))?,
                old_logs,
            ))
        };
        let ((wal, tables), old_logs) = open_with_room(&reserves, &open)?;
        reserves.iter().for_each(Reserve::refill);
        Ok(Db {
            old_logs: old_logs.into(),
            ..Db::new(wal, tables, reserves, locks)
        })
    }

    fn open_database(
        dir: &Path,
        path: &Path,
        logs: &Path,
        options: &StoreOptions,
        is_nearly_full: bool,
    ) -> Result<(Wal, Tables)> {
        let mut marker = sync_marker::read(dir)?;
        let recorded = marker.as_ref().map(|(record, _)| record);
        let (existing, last_logged) = if manifest::has_current(path)? {
            let torn = manifest::cut_torn_tail(path, logs)?;
            let checked = Check::new(dir, path, options, recorded)
                .and_then(|check| check.run().map(|last| (check, last)));
            if let (Err(_), Some(torn)) = (&checked, torn) {
                torn.restore()?;
            }
            let (check, last_logged) = checked?;
            manifest::remove_orphaned_tables(path, &check.manifest)?;
            (check.families, last_logged)
        } else {
            check_absent(dir, recorded)?;
            // The marker proves to later opens that the database is the store's.
            let record = slot::Record::new(format_record::random_id()?, 0);
            sync_marker::write_new(dir, &record)?;
            marker = Some((record, slot::Slot::First));
            make_dir(path)?;
            // RocksDB would try to read an empty one.
            remove_file(&path.join("CURRENT"))?;
            (Vec::new(), None)
        };
        let [_, reserved @ ..] = COLUMN_FAMILIES.map(str::to_owned);
        let wanted = options.column_families.iter().chain(&reserved);
        let wanted = wanted.filter(|name| !existing.contains(name));
        let families: Vec<&String> = existing.iter().chain(wanted).collect();
        let suspensions = options.compacts_tables.then(|| Suspensions::new(Some(dir)));
        let was_corrupt = options.compacts_tables && dir.join(CORRUPTION_FILE).exists();
        let mut options = options.clone();
        options.compacts_tables &= !was_corrupt && !is_nearly_full;
        let options = &options;
        let mut rocks_options = writable_options(options, dir, logs, is_nearly_full)?;
        // Makes errors of a log final (`ErrorHandler::SetBGError`). Otherwise RocksDB syncs the log again
        // after ENOSPC, and records a length in the MANIFEST whose pages the kernel may have dropped.
        rocks_options.set_manual_wal_flush(true);
        if families.len() > existing.len() || last_logged.is_some() {
            // RocksDB appends edits to the MANIFEST, one per family, for new families and for
            // tables made of logs. A MANIFEST that loses its last edits would miss some of them.
            // The second open writes a new MANIFEST, whose initial state is known to be complete.
            let recovered = recover(path, &rocks_options, options, families.iter().copied())?;
            // RocksDB may have read other bytes than the check.
            check_recovered(&recovered, logs, last_logged)?;
        }
        let (rocks, resources) = open(path, &rocks_options, options, families.iter().copied())?;
        let others = || families.iter().filter(|name| **name != RAFT_COLUMN_FAMILY);
        let names = others()
            .map(|name| name.as_str())
            .chain([RAFT_COLUMN_FAMILY]);
        let ownership = Ownership::Owned {
            resources,
            names: names.map(str::to_owned).collect(),
            memtable_bytes: options.memtable_bytes as u64,
        };
        let families = Families::new(Arc::new(rocks), RAFT_COLUMN_FAMILY, ownership);
        let health = Health::new(
            &families,
            suspensions,
            is_nearly_full,
            options.on_corruption.clone(),
        );
        let mut tables = Tables::new(&families, &health, true, options.compress_bytes_min)?;
        for family in [GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY] {
            compatibility::complete_segment_options(&families.rocks, family);
            if is_nearly_full && !was_corrupt && !health.is_for_tools() {
                health.set_compactions(family, true);
            }
        }
        if was_corrupt {
            health.resume_intact()?;
        }
        let recorded = marker.as_ref().map(|(record, _)| record);
        let stored = tables.format_of_synced(recorded)?;
        // On a nearly full disk, the space is needed for the deletion of entries.
        let may_move_states = stored.is_none() || !is_nearly_full;
        let format = stored.map_or_else(|| new_format(recorded), Ok)?;
        let own = OwnWal {
            dir: logs.to_owned(),
            switch: WalSwitch::new(options),
            length: WalLength::new(options, logs).into(),
            marker: open_marker(dir, marker, &format, options.sync_marker)?,
        };
        // The open has put all recovered writes into synced tables, and callers may act on them.
        own.marker.record(families.rocks.latest_sequence_number())?;
        let watched = [
            path.join(ROCKSDB_LOCK_FILE),
            sync_marker::path(dir),
            dir.join(LOCK_FILE),
            logs.to_owned(),
        ];
        let wal = Wal::new(families, health, Presence::of(watched), Some(own));
        upgrade(&wal, &mut tables, format, may_move_states)?;
        Ok((wal, tables))
    }

    /// Wraps a database that is open for reading.
    pub(in crate::rocks) fn read_only(rocks: Database) -> Result<Db> {
        let families = Families::new(Arc::new(rocks), RAFT_COLUMN_FAMILY, Ownership::ReadOnly);
        let health = Health::new(&families, None, false, None);
        let tables = Tables::new(&families, &health, false, None)?;
        let wal = Wal::new(families, health, Presence::default(), None);
        Ok(Db::new(wal, tables, Vec::new(), Locks::default()))
    }

    /// Uses a column family of a database that the caller opened.
    pub(crate) fn with_db(
        rocks: Arc<Database>,
        column_family: &str,
        options: &StoreOptions,
        if_missing: IfMissing,
    ) -> Result<Db> {
        if rocks.cf_handle(column_family).is_none() {
            return Err(Error(Reason::InvalidArgument {
                field: "column_family",
                reason: format!(
                    "the database has no open column family {column_family:?}; create it and \
                     open it by name"
                ),
            }));
        }
        foreign::check(rocks.path(), column_family, &options.accepted_db_options)?;
        let ownership = Ownership::Borrowed {
            _claim: FamilyClaim::new(&rocks, column_family)?,
        };
        let path = canonical(rocks.path()).unwrap_or_else(|_| rocks.path().to_owned());
        let families = Families::new(rocks, column_family, ownership);
        let health = Health::new(
            &families,
            Some(Suspensions::new(None)),
            false,
            options.on_corruption.clone(),
        );
        let tables = Tables::new(&families, &health, false, options.compress_bytes_min)?;
        let presence = Presence::of([path.join(ROCKSDB_LOCK_FILE)]);
        let wal = Wal::new(families, health, presence, None);
        let db = Db::new(wal, tables, Vec::new(), Locks::default());
        if db.tables.states.is_some() {
            // After a read-only open, the file of options still has the store's own memtable.
            let mut accepted = options.accepted_db_options.clone();
            accepted.push("memtable_factory".to_owned());
            foreign::check(db.families.path(), STATE_COLUMN_FAMILY, &accepted)?;
        }
        if db.tables.segments.is_some() {
            for family in [GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY] {
                foreign::check(db.families.path(), family, &options.accepted_db_options)?;
            }
        }
        let found = db.tables.format()?;
        if found.is_none() && if_missing == IfMissing::Refuse {
            let path = db.families.path().join(column_family);
            return Err(Error(Reason::StoreMissing {
                path,
                call: "create_with_db",
            }));
        }
        // Only now is the family known to have no keys of the application.
        let is_writable = foreign::check_range_deletion(&db.families.rocks, column_family)?;
        let is_new = found.is_none();
        let mut format = found.map_or_else(format_record::generate, Ok)?;
        if is_new || (is_writable && format.version != STORE_VERSION) {
            format.version = STORE_VERSION;
            db.tables
                .write_format(&db.wal, BatchEncoder::default(), &format)?;
        } else if is_writable {
            // An earlier store in this database may have left unsynced writes, and callers act on them.
            db.wal.sync()?;
        }
        Ok(db)
    }
}

/// Returns the format record of a new store, which takes its id from its sync marker.
fn new_format(marker: Option<&slot::Record>) -> Result<StoreFormat> {
    let mut format = format_record::generate()?;
    if let Some(marker) = marker {
        format.store_id = marker.store_id.to_vec();
    }
    Ok(format)
}

/// Opens the checked sync marker, or creates it for a store that predates sync markers. The format record mentions the
/// marker only after its creation.
fn open_marker(
    dir: &Path,
    found: Option<(slot::Record, slot::Slot)>,
    format: &StoreFormat,
    policy: SyncMarkerPolicy,
) -> Result<SyncMarker> {
    let has_wal_dir = wal_dir::outside(dir)?.is_some();
    match found {
        // After an interrupted move, or in a copy.
        Some((found, _)) if found.has_wal_dir != has_wal_dir => {
            let record = slot::Record {
                has_wal_dir,
                ..slot::Record::new(found.store_id, found.sequence)
            };
            sync_marker::write_new(dir, &record)?;
            SyncMarker::open(dir, (record, slot::Slot::First), policy)
        }
        Some(found) => SyncMarker::open(dir, found, policy),
        None => SyncMarker::create(dir, format_record::store_id(format)?, policy),
    }
}

/// Brings a store to the latest format, in one write.
fn upgrade(wal: &Wal, tables: &mut Tables, old: StoreFormat, may_move_states: bool) -> Result<()> {
    let map = match (!old.has_segments).then(|| entries::first_map(tables)) {
        Some(Err(e)) if e.is_corruption() => None,
        map => map.transpose()?.flatten(),
    };
    let mut changes = BatchEncoder::default();
    let has_state_family =
        tables.states.is_some() || (may_move_states && tables.move_states(&mut changes)?);
    let map = map.filter(|_| has_state_family);
    let format = StoreFormat {
        version: STORE_VERSION,
        has_sync_marker: true,
        has_state_family,
        has_segments: old.has_segments || map.is_some(),
        store_id: old.store_id.clone(),
    };
    if format == old {
        return Ok(());
    }
    map.iter().for_each(|map| changes.append(map.data()));
    tables.write_format(wal, changes, &format)?;
    tables.find_segments()
}
