//! Replaces the SST files of a column family, of which one is corrupt.
//!
//! A corrupt SST file must not just be dropped: overwritten and deleted records of older SST files
//! would return. Therefore all records are written to new SST files first. Then the old SST files
//! are deleted from the oldest to the newest, so that a crash leaves no older record without its
//! successor. RocksDB does this without reading them when a column family with FIFO compaction
//! exceeds its size.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rocksdb::{ColumnFamilyDescriptor, DB, DBCompactionStyle, WaitForCompactOptions};

use crate::config::StoreOptions;
use crate::db::rocks::options::{database_error, rocks_options, writable_options};
use crate::db::rocks::resources::prepare_open;
use crate::error::{CorruptionKind, Error, Result, RocksOp};
use crate::rocksdb_files::manifest::Manifest;

/// The SST files that a family had before its records were written again.
pub(crate) struct OldSsts {
    family: &'static str,
    names: BTreeSet<String>,
}

impl OldSsts {
    /// Lists the SST files that a family has now.
    pub(crate) fn of(rocks: &DB, family: &'static str) -> Result<Self> {
        let ssts = rocks.live_files().map_err(Error::rocks(RocksOp::Read))?;
        let names = ssts
            .into_iter()
            .filter(|sst| sst.column_family_name == family)
            .map(|sst| sst.name)
            .collect();
        Ok(OldSsts { family, names })
    }

    /// Returns the names and sizes of the old SST files that still exist.
    pub(crate) fn remaining_ssts(&self, rocks: &DB) -> Result<Vec<(String, usize)>> {
        self.sizes(rocks, |name| self.names.contains(name))
    }

    /// Returns the names and sizes of the SST files that the family has gained since the listing.
    pub(crate) fn newer_ssts(&self, rocks: &DB) -> Result<Vec<(String, usize)>> {
        self.sizes(rocks, |name| !self.names.contains(name))
    }

    /// Returns the names and sizes of the family's SST files whose names `is_included` accepts.
    fn sizes(
        &self,
        rocks: &DB,
        is_included: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, usize)>> {
        let mut files = rocks.live_files().map_err(Error::rocks(RocksOp::Read))?;
        files.retain(|file| file.column_family_name == self.family && is_included(&file.name));
        Ok(files
            .into_iter()
            .map(|file| (file.name, file.size))
            .collect())
    }

    /// Opens the closed database at `path`, and deletes these SST files from it. The caller must
    /// have written all their live records to newer SST files.
    ///
    /// # Errors
    /// `Reason::Corruption`, `Reason::Rocks`: some old files may be left, including the corrupt
    /// one. The rest of the store is intact.
    pub(crate) fn delete(&self, path: &Path, wal_dir: &Path) -> Result<()> {
        let rocks = open_fifo(path, wal_dir, self.family)?;

        // FIFO compaction starts only if level 0 has a file. If the family had no records to write
        // again, as with empty logs, it has no new file there.
        let new_ssts = self.newer_ssts(&rocks)?;
        if new_ssts.is_empty() {
            // Delete the files of the other levels directly. They are the oldest.
            delete_below_level_zero(&rocks, self.family)?;
        }

        // Limiting the family to the size of its new files makes RocksDB delete all old ones.
        let new_bytes = new_ssts.iter().map(|(_, size)| size).sum();
        delete_oldest(&rocks, self.family, new_bytes)?;

        // Verify that no old file is left.
        let Some((name, _)) = self.remaining_ssts(&rocks)?.pop() else {
            return Ok(());
        };
        let key = path.display().to_string();
        let found = format!("{name}, which may be corrupt");
        Err(Error::corruption(
            CorruptionKind::Database,
            key,
            "new SST files only",
            found,
        ))
    }
}

/// A guard that deletes old SST files when it is dropped, after RocksDB has closed.
#[derive(Default)]
pub(crate) struct ReplacedSsts {
    /// The files to delete. Set once their records have been written again.
    pub old_ssts: OnceLock<OldSsts>,
    /// The directories of the database and of its WALs.
    dirs: OnceLock<(PathBuf, PathBuf)>,
}

impl ReplacedSsts {
    /// Enables the deletion. Call this only after the new copies of the records are flushed.
    pub(crate) fn arm(&self, path: &Path, wal_dir: &Path) {
        self.dirs
            .get_or_init(|| (path.to_owned(), wal_dir.to_owned()));
    }
}

impl Drop for ReplacedSsts {
    fn drop(&mut self) {
        if let Some(old_ssts) = self.old_ssts.get()
            && let Some((path, wal_dir)) = self.dirs.get()
            && let Err(e) = old_ssts.delete(path, wal_dir)
        {
            log::warn!("a corrupt SST file remains, although its records are in newer ones: {e}");
        }
    }
}

/// Opens the database at `path` with FIFO compaction for `family`, as [`delete_oldest`] needs it.
pub(crate) fn open_fifo(path: &Path, wal_dir: &Path, family: &str) -> Result<DB> {
    let options = StoreOptions::default();
    let families = Manifest::current(path)?.state.family_names();

    let mut database = writable_options(&options, wal_dir)?;
    let mut fifo = rocks_options(&options);
    // RocksDB refuses FIFO compaction with both a time to live and a limit of open files.
    fifo.set_ttl(0);
    fifo.set_compaction_style(DBCompactionStyle::Fifo);

    let descriptors = families.into_iter().map(|name| {
        let rocks = if name == family {
            fifo.clone()
        } else {
            rocks_options(&options)
        };
        ColumnFamilyDescriptor::new(name, rocks)
    });

    // With paranoid checks, a corrupt index or footer of an SST file would prevent the open.
    database.set_paranoid_checks(false);
    prepare_open()?;
    DB::open_cf_descriptors(&database, path, descriptors)
        .map_err(database_error(RocksOp::Open, path))
}

/// Atomically deletes the SST files of a family except those in level 0, which are the newest.
fn delete_below_level_zero(rocks: &DB, family: &str) -> Result<()> {
    let Some(family) = rocks.cf_handle(family) else {
        return Ok(());
    };

    // The range covers all keys, because no key of the store begins with the highest byte. RocksDB
    // leaves the files of level 0 out by itself.
    rocks
        .delete_file_in_range_cf(&family, [u8::MIN], [u8::MAX])
        .map_err(database_error(RocksOp::Write, rocks.path()))
}

/// Deletes the oldest SST files of a family until the others have at most `bytes_max` bytes, and
/// waits for that. `rocks` must come from `open_fifo` for this family. The size limit and the
/// family's automatic compactions stay in force until `rocks` is closed.
pub(crate) fn delete_oldest(rocks: &DB, family: &str, bytes_max: usize) -> Result<()> {
    let Some(family) = rocks.cf_handle(family) else {
        return Ok(());
    };

    let limit = format!("{{max_table_files_size={bytes_max}}}");
    let options = [
        ("compaction_options_fifo", &*limit),
        // By default, FIFO compaction also deletes SST files after 30 days.
        ("ttl", "0"),
        ("disable_auto_compactions", "false"),
    ];

    rocks
        .set_options_cf(&family, &options)
        .and_then(|()| rocks.wait_for_compact(&WaitForCompactOptions::default()))
        .map_err(database_error(RocksOp::Write, rocks.path()))
}
