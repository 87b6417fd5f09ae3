//! Checks that RocksDB reads all writes of another program's database.

use std::path::{Path, PathBuf};

use rocksdb::DB;

use crate::error::Result;
use crate::rocks::open::manifest::{self, Manifest};
use crate::rocks::open::wals::{self, Recoverable, WalFile};
use crate::rocks::wal::files::min_wal_number;

/// The WAL files of another program's closed RocksDB database.
///
/// RocksDB stops at a corrupt record of a WAL or a MANIFEST, and opens an older state without an
/// error. [`scan`](Self::scan) the database before a read-only open, and [`check`](Self::check) it
/// afterwards. Neither changes a file. Without a sync marker, the loss of the newest writes as a
/// whole cannot be detected.
pub struct ForeignWal {
    dir: PathBuf,
    logs: Vec<WalFile>,
    /// The SST files contain all writes up to this sequence number.
    flushed: u64,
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

impl ForeignWal {
    /// Reads the MANIFEST in `database` and the WAL files in `wal_dir`. Returns `None` if there is
    /// no WAL file.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): the MANIFEST is corrupt, or a file
    /// has records that stores do not write, such as those of blob files or a compressed WAL.
    /// [`ErrorKind::Io`](crate::ErrorKind::Io).
    pub fn scan(database: &Path, wal_dir: &Path) -> Result<Option<ForeignWal>> {
        let found = Manifest::current(database)?;
        // Without a sync marker, a torn edit cannot be told from a corrupt one.
        if found.end < found.len {
            return Err(manifest::corrupt(
                &found.path,
                found.end,
                "a valid record",
                "another one",
            ));
        }
        let flushed = found.state.settled_sequence;
        let logs = wals::scan(wal_dir, 0)?;
        let dir = wal_dir.to_path_buf();
        Ok((!logs.is_empty()).then_some(ForeignWal { dir, logs, flushed }))
    }

    /// Checks that `rocks` has recovered all valid records, and returns the unread tails of the
    /// files.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): a record is corrupt, or sequence
    /// numbers are missing. [`ErrorKind::Failed`](crate::ErrorKind::Failed).
    pub fn check(&self, rocks: &DB) -> Result<Vec<WalTail>> {
        let min_wal = min_wal_number(rocks)?;
        let needed = || self.logs.iter().filter(|log| log.number >= min_wal);
        let Recoverable { last, corruption } = wals::join(needed(), self.flushed)?;
        corruption.map_or(Ok(()), Err)?;
        let recovered = rocks.latest_sequence_number();
        wals::check_end(&self.dir, last.unwrap_or(recovered), recovered)?;
        let tails = needed()
            .filter(|log| log.prefix().end < log.len)
            .map(|log| WalTail {
                path: log.path.clone(),
                kept: log.prefix().end as u64,
                len: log.len as u64,
            });
        Ok(tails.collect())
    }
}
