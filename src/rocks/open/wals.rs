//! The content of the WALs of a closed database.
//!
//! [`wal_scan`] finds the valid prefix of each WAL. The rest may be a torn write or corruption; the
//! sync marker decides which.

use std::ops::Range;
use std::path::{Path, PathBuf};

use super::wal_scan::{self, Corruption, ValidPrefix};
use crate::error::{CorruptionKind, Error, Result};
use crate::rocks::wal::files::list;

/// A WAL and the result of its scan.
pub(crate) struct WalFile {
    pub number: u64,
    pub path: PathBuf,
    pub len: usize,
    scanned: std::result::Result<ValidPrefix, Corruption>,
}

/// Reads the WALs from number `first` on, oldest first, before RocksDB does. Corruption is no error
/// yet, because recovery may not need the WAL: a power cut can restore deleted WALs, and the first
/// records of a recycled WAL under its old name.
pub(crate) fn scan(dir: &Path, first: u64) -> Result<Vec<WalFile>> {
    let mut logs = Vec::new();
    for (number, path) in list(dir)?
        .into_iter()
        .filter(|(number, _)| *number >= first)
    {
        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        let log = WalFile {
            number,
            path,
            len: bytes.len(),
            scanned: wal_scan::check(&bytes, number),
        };
        if let Some(offset) = wal_scan::hangs_rocksdb_at(&bytes, log.prefix().end) {
            let (expected, found) = wal_scan::HANGS;
            return Err(log.corrupt(offset, expected, found));
        }
        let end = log.prefix().end;
        if wal_scan::has_foreign_record(&bytes, number, end) {
            // Nothing may cut it off as a torn write.
            return Err(log.corrupt(
                end,
                "records of RocksDB 11.8",
                "a record of an unknown type",
            ));
        }
        logs.push(log);
    }
    Ok(logs)
}

/// Returns whether a WAL has a valid record of a type that RocksDB 11.8 does not write.
pub(crate) fn are_foreign(dir: &Path) -> Result<bool> {
    for (number, path) in list(dir)? {
        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        if wal_scan::has_foreign_record(&bytes, number, 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl WalFile {
    pub(crate) fn prefix(&self) -> &ValidPrefix {
        match &self.scanned {
            Ok(prefix) => prefix,
            Err(corruption) => &corruption.prefix,
        }
    }

    /// Returns whether the WAL never held a batch.
    pub(crate) fn is_blank(&self) -> bool {
        matches!(&self.scanned, Ok(prefix) if prefix.sequences.is_none())
    }

    fn corruption(&self) -> Option<Error> {
        let corruption = self.scanned.as_ref().err()?;
        let next = corruption.prefix.sequences.as_ref().map_or_else(
            || "the first sequence number".to_owned(),
            |sequences| format!("sequence number {}", sequences.end),
        );
        let expected = format!("{next}, or a torn write at the end of the WAL");
        Some(self.corrupt(corruption.offset, &expected, corruption.reason))
    }

    fn corrupt(&self, offset: usize, expected: &str, found: &str) -> Error {
        let key = format!("byte {offset} of {}", self.path.display());
        Error::corruption(CorruptionKind::Wal, key, expected, found)
    }
}

/// The batches that recovery can read from several WALs.
pub(crate) struct Recoverable {
    /// The last of their contiguous sequence numbers; `None` without a batch.
    pub last: Option<u64>,
    /// The probable corruption after them.
    pub corruption: Option<Error>,
}

/// Joins the WALs of one recovery. The MANIFEST lists SST files with all writes up to sequence
/// number `flushed`.
///
/// # Errors
/// [`Reason::Corruption`]: a gap that no power cut leaves. Each WAL is synced before the next one
/// gets a record, so only the last one can be torn. A WAL is deleted only after the MANIFEST has
/// durably recorded the SST files with its writes.
pub(crate) fn join<'a>(
    logs: impl Iterator<Item = &'a WalFile>,
    flushed: u64,
) -> Result<Recoverable> {
    let mut sequences: Option<Range<u64>> = None;
    let mut blank: Option<&WalFile> = None;
    let mut corruption = None;
    for log in logs {
        // Only the newest WAL may be new, or torn within its first record.
        if log.is_blank() {
            blank = blank.or((log.len > 0).then_some(log));
            continue;
        }
        if let Some(corruption) = corruption {
            return Err(corruption);
        }
        if let Some(blank) = blank {
            return Err(blank.corrupt(0, "a record", "none, but a later WAL"));
        }
        if let Some(next) = &log.prefix().sequences {
            // The first WAL may overlap with the flushed sequence numbers.
            let (start, expected, is_gap) = match &sequences {
                Some(joined) => (joined.start, joined.end, next.start != joined.end),
                None => (
                    next.start,
                    flushed.saturating_add(1),
                    next.start.saturating_sub(1) > flushed,
                ),
            };
            if is_gap {
                let expected = format!("sequence number {expected}");
                return Err(log.corrupt(0, &expected, &next.start.to_string()));
            }
            sequences = Some(start..next.end);
        }
        corruption = log.corruption();
    }
    let last = sequences.map(|sequences| sequences.end.saturating_sub(1));
    Ok(Recoverable { last, corruption })
}

/// Checks that a recovery ends with the `last` sequence number of the WALs in `dir`.
pub(crate) fn check_end(dir: &Path, last: u64, recovered: u64) -> Result<()> {
    if last == recovered {
        return Ok(());
    }
    let (kind, key) = (CorruptionKind::Wal, dir.display().to_string());
    let expected = format!("a WAL that ends at sequence number {recovered}");
    Err(Error::corruption(
        kind,
        key,
        expected,
        format!("an end at {last}"),
    ))
}
