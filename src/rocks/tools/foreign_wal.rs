//! Checks that RocksDB reads all writes of another program's database.

use std::path::{Path, PathBuf};

use rocksdb::DB;

use crate::error::Result;
use crate::rocks::live_logs::{self, Log, Recoverable};
use crate::rocks::{check, manifest};

/// The WAL files of a closed RocksDB that is no store.
///
/// RocksDB stops at a corrupt record of a WAL or a MANIFEST, and opens an older state without an error.
/// [`scan`](Self::scan) the database before a read-only open, and [`check`](Self::check) it afterwards. Neither
/// changes a file. Without a sync marker, the loss of the newest writes as a whole cannot be detected.
pub struct ForeignWal {
    dir: PathBuf,
    logs: Vec<Log>,
    /// The tables contain all writes up to this sequence number.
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
    /// Reads the MANIFEST in `database` and the WAL files in `wal_dir`. Returns `None` if there is no WAL file.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): the MANIFEST is corrupt, or a file has records that stores
    /// do not write, such as those of blob files or a compressed WAL. [`ErrorKind::Io`](crate::ErrorKind::Io).
    pub fn scan(database: &Path, wal_dir: &Path) -> Result<Option<ForeignWal>> {
        manifest::check(database)?;
        let flushed = manifest::state(database)?.settled_sequence;
        let logs = live_logs::scan(wal_dir, 0)?;
        let dir = wal_dir.to_path_buf();
        Ok((!logs.is_empty()).then_some(ForeignWal { dir, logs, flushed }))
    }

    /// Checks that `rocks` has recovered all valid records, and returns the ends that follow them.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption): a record is corrupt, or sequence numbers are missing.
    /// [`ErrorKind::Failed`](crate::ErrorKind::Failed).
    pub fn check(&self, rocks: &DB) -> Result<Vec<WalTail>> {
        let min_log = check::min_log_number(rocks)?;
        let needed = || self.logs.iter().filter(|log| log.number >= min_log);
        let Recoverable {
            sequences,
            corruption,
        } = live_logs::join(needed(), self.flushed)?;
        corruption.map_or(Ok(()), Err)?;
        let last = sequences.map(|sequences| sequences.end.saturating_sub(1));
        check::check_recovered(rocks, &self.dir, last)?;
        let tails = needed().filter(|log| log.has_tail()).map(|log| WalTail {
            path: log.path.clone(),
            kept: log.prefix().end as u64,
            len: log.len as u64,
        });
        Ok(tails.collect())
    }
}
