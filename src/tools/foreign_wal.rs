//! Checks that RocksDB reads all writes of another program's database.

use std::fmt;
use std::path::{Path, PathBuf};

use rocksdb::DB;

use crate::config::StoreOptions;
use crate::db::rocks::families::min_wal_number;
use crate::db::rocks::options::set_file_opening;
use crate::error::Result;
use crate::rocksdb_files::manifest::{self, Manifest};
use crate::rocksdb_files::wals::{self, WalFile};

/// The WAL files of another program's closed RocksDB database.
///
/// RocksDB stops at a corrupt record of a WAL or a MANIFEST, and opens an older state without an
/// error. [`scan`](Self::scan) the database before a read-only open, and [`check`](Self::check) it
/// afterwards. Neither changes a file. Without a sync marker, the loss of the newest writes as a
/// whole cannot be detected.
pub struct ForeignWal {
    dir: PathBuf,
    wals: Vec<WalFile>,
    /// The SST files contain all writes up to this sequence number.
    flushed_sequence: u64,
}

/// The end of a WAL file that RocksDB has not read: a torn write, or a corrupt last one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalTail {
    /// The file.
    pub path: PathBuf,
    /// The number of bytes that were read, from the start.
    pub kept: u64,
    /// The length of the file in bytes.
    pub len: u64,
}

impl fmt::Debug for ForeignWal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForeignWal")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl ForeignWal {
    /// Reads the MANIFEST in `database` and the WAL files in `wal_dir`. Returns `None` if there is
    /// no WAL file.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): the MANIFEST is corrupt, or a file
    /// has records that stores do not write, such as those of blob files or a compressed WAL.
    /// [`ErrorKind::Io`](crate::ErrorKind::Io).
    pub fn scan(database: &Path, wal_dir: &Path) -> Result<Option<ForeignWal>> {
        let manifest = Manifest::current(database)?;
        // Refuse even an edit that looks torn. Without a sync marker, it cannot be distinguished
        // from a corrupt one.
        if manifest.end < manifest.len {
            return Err(manifest::corrupt(
                &manifest.path,
                manifest.end,
                "a valid record",
                "another one",
            ));
        }

        let wals = wals::scan_all(wal_dir)?;
        if wals.is_empty() {
            return Ok(None);
        }

        Ok(Some(ForeignWal {
            dir: wal_dir.to_path_buf(),
            wals,
            flushed_sequence: manifest.state.flushed_sequence,
        }))
    }

    /// Returns the options for the read-only open of the scanned database. RocksDB then opens its
    /// files as it does those of a store, and refuses a missing or corrupt file.
    pub fn options(&self) -> rocksdb::Options {
        let mut options = rocksdb::Options::default();
        set_file_opening(&mut options, &StoreOptions::default());
        options.set_wal_dir(&self.dir);
        options
    }

    /// Checks that `rocks` has recovered all valid records, and returns the unread tails of the
    /// files.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): a record is corrupt, or sequence
    /// numbers are missing. [`ErrorKind::Failed`](crate::ErrorKind::Failed).
    pub fn check(&self, rocks: &DB) -> Result<Vec<WalTail>> {
        let min_wal = min_wal_number(rocks)?;
        let needed_wals = || self.wals.iter().filter(|wal| wal.number >= min_wal);
        let wal_writes = wals::join(needed_wals(), self.flushed_sequence)?;
        if let Some(corruption) = wal_writes.corruption {
            return Err(corruption);
        }

        if let Some(last_in_wals) = wal_writes.last_sequence {
            wals::check_end(&self.dir, last_in_wals, rocks.latest_sequence_number())?;
        }

        let tails = needed_wals()
            .filter(|wal| wal.prefix().end < wal.len)
            .map(|wal| WalTail {
                path: wal.path.clone(),
                kept: wal.prefix().end as u64,
                len: wal.len as u64,
            });
        Ok(tails.collect())
    }
}
