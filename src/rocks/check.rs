//! Checks of a database before the writable open.

use std::path::{Path, PathBuf};

use rocksdb::{DB, DBRecoveryMode};

use crate::config::{COLUMN_FAMILIES, STATE_COLUMN_FAMILY, StoreOptions};
use crate::error::{CorruptionKind, Error, Reason, Result, RocksOp};
use crate::files::fs::{DATABASE_DIR, LOST_AND_FOUND, list_if_present, was_opened};
use crate::files::sync_marker::{self, slot};
use crate::files::wal_dir;
use crate::format::keys;
use crate::format::record::StoreFormat;
use crate::format::write_batch::KeyChange;
use crate::rocks::live_logs::{self, Log, Recoverable};
use crate::rocks::options::{database_error, database_options, open_read_only, rocks_options};
use crate::rocks::version_edit::ManifestState;
use crate::rocks::{format_record, manifest};

/// Checks that a database without a name in `CURRENT` is new, or that its first open was interrupted.
/// RocksDB would create a new database over any other files.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::AcknowledgedWritesLost`]: there was a database.
pub(super) fn check_absent(dir: &Path, marker: Option<&slot::Record>) -> Result<()> {
    let path = dir.join(DATABASE_DIR);
    for file in list_if_present(&path)? {
        if !is_of_first_open(&file) {
            let name = file.file_name().unwrap_or_default().display();
            let key = path.join("CURRENT").display().to_string();
            let found = format!("none, but a file {name}");
            let kind = CorruptionKind::CurrentMissing;
            return Err(Error::corruption(kind, key, "a file CURRENT", found));
        }
    }
    if marker.is_none() && was_opened(dir) {
        let (kind, key) = (CorruptionKind::Database, path.display().to_string());
        let expected = "the database of a store that has been open";
        return Err(Error::corruption(kind, key, expected, "none"));
    }
    check_synced(0, marker.map(|record| record.sequence))
}

/// Returns whether a file can be in the directory of a database before that exists.
pub(super) fn is_of_first_open(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    [
        "CURRENT",
        "MANIFEST-000001",
        "IDENTITY",
        "LOCK",
        LOST_AND_FOUND,
    ]
    .contains(&&*name)
        || name.starts_with("LOG")
        || name.ends_with(".dbtmp")
}

/// Checks what the writable open would change or hide: the format is supported, the live
/// write-ahead logs are intact, and they reach the sync marker.
pub(super) struct Check<'a> {
    /// The store's directory.
    dir: &'a Path,
    /// The database's directory.
    path: &'a Path,
    /// The directory of the write-ahead logs.
    logs: PathBuf,
    options: &'a StoreOptions,
    pub families: Vec<String>,
    pub manifest: ManifestState,
    marker: Option<&'a slot::Record>,
}

impl<'a> Check<'a> {
    pub(super) fn new(
        dir: &'a Path,
        path: &'a Path,
        options: &'a StoreOptions,
        marker: Option<&'a slot::Record>,
    ) -> Result<Self> {
        Ok(Check {
            dir,
            path,
            logs: wal_dir::find(dir)?,
            options,
            families: list_families(path)?,
            manifest: manifest::state(path)?,
            marker,
        })
    }

    /// Runs all checks and cuts off torn writes. Returns the last sequence number of the logs if they hold batches,
    /// which the writable open will convert to tables.
    pub(super) fn run(&self) -> Result<Option<u64>> {
        let manifest = &self.manifest;
        let flushed = manifest.settled_sequence;
        let mut logs = live_logs::scan(&self.logs, manifest.min_log)?;
        if let Some(last) = self.check_without_replay(&logs, manifest)? {
            return Ok(Some(last));
        }
        if logs.iter().any(Log::has_tail) {
            if let Some(last) = self.cut_tails(&logs, flushed)? {
                return Ok(Some(last));
            }
            logs = live_logs::scan(&self.logs, manifest.min_log)?;
        }
        let rocks = self.open_read_only(&self.rocks_options())?;
        let synced = self.synced(&rocks)?;
        let has_batches = self.check_recovery(&rocks, &logs, flushed)?;
        check_synced(rocks.latest_sequence_number(), synced)?;
        if !has_batches && flushed < manifest.last_sequence {
            return Err(Error::corruption(
                CorruptionKind::Wal,
                self.logs.display().to_string(),
                format!("a WAL from sequence number {}", flushed + 1),
                "none, although only some column families are flushed",
            ));
        }
        self.check_format(&rocks)?;
        Ok(has_batches.then(|| rocks.latest_sequence_number()))
    }

    /// Checks the usual state after a crash, intact logs with batches, without another read of them. Returns `None` and
    /// changes nothing if the state is any other; RocksDB then has to show what it recovers.
    fn check_without_replay(&self, logs: &[Log], manifest: &ManifestState) -> Result<Option<u64>> {
        if logs.iter().all(Log::is_blank) {
            return Ok(None);
        }
        let Ok(tables) = self.open_without_logs() else {
            return Ok(None);
        };
        let min_log = min_log_number(&tables)?;
        let needed = || logs.iter().filter(|log| log.number >= min_log);
        let Ok(Recoverable {
            sequences: Some(sequences),
            corruption: None,
        }) = live_logs::join(needed(), manifest.settled_sequence)
        else {
            return Ok(None);
        };
        if sequences.end <= manifest.last_sequence {
            return Ok(None);
        }
        let changes = needed().map(|log| log.prefix().format_change.clone());
        match changes.fold(KeyChange::None, KeyChange::then) {
            KeyChange::None => {
                check_synced(sequences.end - 1, self.synced(&tables)?)?;
                self.check_format(&tables)?;
            }
            KeyChange::Put(format) => {
                check_synced(sequences.end - 1, self.synced_with(Some(format))?)?
            }
            KeyChange::Other => return Ok(None),
        }
        needed().try_for_each(Log::cut_tail)?;
        Ok(Some(sequences.end - 1))
    }

    pub(super) fn rocks_options(&self) -> rocksdb::Options {
        database_options(self.options, &self.logs)
    }

    pub(super) fn open_read_only(&self, rocks_options: &rocksdb::Options) -> Result<DB> {
        open_read_only(self.path, rocks_options, self.options, &self.families)
    }

    /// Returns the last synced sequence number, `None` for a store that predates sync markers.
    ///
    /// # Errors
    /// [`Reason::Corruption`]: the sync marker is missing or belongs to another store, or a family is missing.
    /// [`Reason::UnsupportedFormat`].
    fn synced(&self, rocks: &DB) -> Result<Option<u64>> {
        let format = rocks
            .get(keys::FORMAT)
            .map_err(database_error(RocksOp::Read, self.path))?;
        self.synced_with(format)
    }

    /// Returns the result of [`Check::synced`] for a database with this format record.
    fn synced_with(&self, format: Option<Vec<u8>>) -> Result<Option<u64>> {
        let format = format
            .map(|bytes| format_record::decode(&bytes))
            .transpose()?;
        let needed: &[&str] = match &format {
            Some(format) if format.has_segments => &COLUMN_FAMILIES,
            Some(format) if format.has_state_family => &[STATE_COLUMN_FAMILY],
            _ => &[],
        };
        if let Some(missing) = needed
            .iter()
            .find(|name| !self.families.iter().any(|of| of == *name))
        {
            // The open would create an empty one, without the votes or the entries.
            let (kind, key) = (CorruptionKind::Database, self.path.display().to_string());
            let expected = format!("the column family {missing:?}");
            return Err(Error::corruption(kind, key, expected, "none"));
        }
        let (kind, found) = match (format, self.marker) {
            (Some(format), Some(marker)) if format.store_id != marker.store_id => {
                (CorruptionKind::SyncMarkerForeign, "that of another store")
            }
            (
                Some(StoreFormat {
                    has_sync_marker: true,
                    ..
                }),
                None,
            ) => (CorruptionKind::SyncMarkerMissing, "no file"),
            (_, marker) => return Ok(marker.map(|marker| marker.sequence)),
        };
        let path = sync_marker::path(self.dir).display().to_string();
        Err(Error::corruption(
            kind,
            path,
            "the marker of this store",
            found,
        ))
    }

    /// Refuses a database that has as many writes as the sync marker, but no format record. It may be one of the
    /// application in the place of the store's, which a writable open would change.
    fn check_format(&self, rocks: &DB) -> Result<()> {
        let is_synced = self.marker.is_some_and(|marker| marker.sequence > 0);
        if is_synced && matches!(rocks.get(keys::FORMAT), Ok(None)) {
            let expected = "the record of a store that has been synced";
            return Err(format_record::corrupt(expected, "none"));
        }
        Ok(())
    }

    /// Cuts off everything after the valid records of the logs that recovery needs. Changes nothing
    /// if a synced write is missing. Returns the last sequence number if RocksDB is now known to recover all records:
    /// every recycled log has such a tail, which must not cost another open.
    fn cut_tails(&self, logs: &[Log], flushed: u64) -> Result<Option<u64>> {
        let (rocks, skips_corruption) = self.open_with_tails()?;
        let synced = self.synced(&rocks)?;
        let min_log = min_log_number(&rocks)?;
        let needed = || logs.iter().filter(|log| log.number >= min_log);
        let Recoverable {
            sequences,
            corruption,
        } = live_logs::join(needed(), flushed)?;
        let reached = rocks.latest_sequence_number();
        let recovered = match (&sequences, &corruption) {
            (Some(sequences), _) => sequences.end.saturating_sub(1),
            (None, None) => reached,
            // RocksDB may have recovered records after the corruption.
            (None, Some(_)) => self.open_without_logs()?.latest_sequence_number(),
        };
        // Without corruption, the recovery mode that stops at it gets as far as the one that skips it.
        let recovers_all = skips_corruption
            && corruption.is_none()
            && sequences.is_some_and(|sequences| sequences.end == reached + 1);
        let checked = check_synced(recovered, synced);
        match corruption {
            // Without a sync marker, the corrupt write may have been synced.
            Some(corruption) if checked.is_err() || synced.is_none() => return Err(corruption),
            _ => checked?,
        }
        self.check_format(&rocks)?;
        needed().try_for_each(Log::cut_tail)?;
        Ok(recovers_all.then_some(reached))
    }

    /// Opens the database with any content of the logs, to see how far recovery gets. Also returns
    /// whether recovery skipped corruption instead of stopping at it.
    fn open_with_tails(&self) -> Result<(DB, bool)> {
        let mut rocks_options = self.rocks_options();
        rocks_options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
        let first = match self.open_read_only(&rocks_options) {
            Ok(rocks) => return Ok((rocks, true)),
            Err(e) => e,
        };
        // In that mode RocksDB 11.8 may report valid batches after an invalid one as corrupt, because it
        // keeps the checksum of earlier fragments (`hash_state_` in `Reader::ReadRecord`). The next
        // mode stops before them.
        rocks_options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        match self.open_read_only(&rocks_options) {
            Ok(rocks) => Ok((rocks, false)),
            Err(second) if first.is_corruption() => Err(second),
            // This mode can take the tail of an intact log for corruption, so its error alone proves none.
            Err(_) => Err(first),
        }
    }

    /// Opens the tables alone. RocksDB refuses that if the MANIFEST lists a synced log, as it does during a flush.
    fn open_without_logs(&self) -> Result<DB> {
        // The store's directory holds no logs.
        self.open_read_only(&database_options(self.options, self.dir))
    }

    /// Checks that recovery reached the end of the live logs, and that they continue the flushed
    /// sequence numbers without a gap. A gap swallows hard states and truncations, which neither
    /// contiguous entries nor the last sequence number reveal. Returns whether the logs hold batches.
    ///
    /// Ignores logs that recovery does not need: RocksDB unlinks the newest first, so that a power
    /// cut can restore an old log without its successor.
    fn check_recovery(&self, rocks: &DB, logs: &[Log], flushed: u64) -> Result<bool> {
        let min_log = min_log_number(rocks)?;
        let needed = logs.iter().filter(|log| log.number >= min_log);
        let Recoverable {
            sequences,
            corruption,
        } = live_logs::join(needed, flushed)?;
        if let Some(corruption) = corruption {
            return Err(corruption);
        }
        let last = sequences.map(|sequences| sequences.end.saturating_sub(1));
        check_recovered(rocks, &self.logs, last).map(|()| last.is_some())
    }
}

/// Checks that RocksDB has recovered the `logs` up to their `last` sequence number, if they have one.
pub(super) fn check_recovered(rocks: &DB, logs: &Path, last: Option<u64>) -> Result<()> {
    let recovered = rocks.latest_sequence_number();
    match last {
        Some(last) if last != recovered => Err(Error::corruption(
            CorruptionKind::Wal,
            logs.display().to_string(),
            format!("a WAL that ends at sequence number {recovered}"),
            format!("an end at {last}"),
        )),
        _ => Ok(()),
    }
}

/// Returns the column families that the MANIFEST lists, after checking that RocksDB can read it.
pub(super) fn list_families(path: &Path) -> Result<Vec<String>> {
    manifest::check(path)?;
    DB::list_cf(&rocks_options(&StoreOptions::default()), path)
        .map_err(database_error(RocksOp::Open, path))
}

fn check_synced(recovered: u64, synced: Option<u64>) -> Result<()> {
    match synced {
        Some(synced) if recovered < synced => {
            Err(Error(Reason::AcknowledgedWritesLost { synced, recovered }))
        }
        _ => Ok(()),
    }
}

/// Returns the number of the first log that recovery reads.
pub(super) fn min_log_number(rocks: &DB) -> Result<u64> {
    let property = rocksdb::properties::MIN_LOG_NUMBER_TO_KEEP;
    let number = rocks.property_int_value(property);
    Ok(number.map_err(Error::rocks(RocksOp::Read))?.unwrap_or(0))
}
