//! Reads the WALs of a closed database, and checks that their sequence numbers have no gaps.
//!
//! [`wal_scan`] finds the valid prefix of each WAL. The rest may be a torn write or corruption; the
//! sync marker and the sync notes in that rest decide which.

use std::path::{Path, PathBuf};

use super::note_search;
use super::wal_scan::{self, ValidPrefix, WalCorruption};
use crate::error::{CorruptionKind, Error, Result};
use crate::files::listing::list_numbered;
use crate::format::sync_note::NoteKey;

/// Returns numbers and paths of the WALs, oldest first.
pub(crate) fn list(dir: &Path) -> Result<Vec<(u64, PathBuf)>> {
    list_numbered(dir, ".log")
}

/// A WAL and the result of its scan.
pub(crate) struct WalFile {
    pub number: u64,
    pub path: PathBuf,
    pub len: usize,
    /// The highest sequence number that a note after the valid prefix declares as synced, or 0.
    pub noted_sequence: u64,
    scan_result: std::result::Result<ValidPrefix, WalCorruption>,
}

/// Reads the WALs from number `first` on, oldest first, before RocksDB does.
///
/// Most corruption is only recorded in the result, because the recovery may not need that WAL. A
/// power cut can bring back a deleted WAL, or leave the first records of a recycled WAL in a file
/// that still has its old name.
///
/// # Errors
/// A WAL cannot be read, would make RocksDB loop forever, or has a record of an unknown type.
pub(crate) fn scan(dir: &Path, first: u64) -> Result<Vec<WalFile>> {
    let note_key = None;
    scan_with_notes(dir, first, note_key)
}

/// Does the work of [`scan`]. With a `note_key`, also searches each WAL for notes after its valid
/// records.
pub(crate) fn scan_with_notes(
    dir: &Path,
    first: u64,
    note_key: Option<NoteKey>,
) -> Result<Vec<WalFile>> {
    let mut wals = Vec::new();
    for (number, path) in list(dir)? {
        if number < first {
            continue;
        }

        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        let mut wal = WalFile {
            number,
            path,
            len: bytes.len(),
            noted_sequence: 0,
            scan_result: wal_scan::check(&bytes, number),
        };

        let valid_len = wal.prefix().end;
        if let Some(offset) = wal_scan::hangs_rocksdb_at(&bytes, valid_len) {
            let expected = "a record of the same type as the earlier ones";
            return Err(wal.error_at(offset, expected, "a record of a recycled WAL"));
        }

        // The record of another RocksDB version is intact, and must not be cut off as a torn write.
        if wal_scan::has_unknown_record(&bytes, number, valid_len) {
            let expected = "records of RocksDB 11.8";
            return Err(wal.error_at(valid_len, expected, "a record of an unknown type"));
        }

        if let Some(key) = &note_key {
            wal.noted_sequence = note_search::last_synced(&bytes, valid_len, key);
        }
        wals.push(wal);
    }
    Ok(wals)
}

/// Reads all WALs in `dir` with [`scan`], including obsolete ones.
pub(crate) fn scan_all(dir: &Path) -> Result<Vec<WalFile>> {
    let first = 0;
    scan(dir, first)
}

/// Returns whether a WAL has a valid record of a type that RocksDB 11.8 does not write.
pub(crate) fn have_unknown_record(dir: &Path) -> Result<bool> {
    for (number, path) in list(dir)? {
        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        let start_offset = 0;
        if wal_scan::has_unknown_record(&bytes, number, start_offset) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl WalFile {
    /// Returns the valid batches at the start of the WAL, whether or not corruption follows them.
    pub(crate) fn prefix(&self) -> &ValidPrefix {
        match &self.scan_result {
            Ok(prefix) => prefix,
            Err(corruption) => &corruption.prefix,
        }
    }

    /// Returns whether the WAL has neither a complete batch nor a sign of corruption.
    pub(crate) fn is_blank(&self) -> bool {
        matches!(&self.scan_result, Ok(prefix) if prefix.sequences.is_none())
    }

    /// Returns the probable corruption that the scan has found, as an error.
    fn corruption(&self) -> Option<Error> {
        let corruption = self.scan_result.as_ref().err()?;

        let next = match &corruption.prefix.sequences {
            Some(sequences) => format!("sequence number {}", sequences.end),
            None => "the first sequence number".to_owned(),
        };
        let expected = format!("{next}, or a torn write at the end of the WAL");
        Some(self.error_at(corruption.offset, &expected, corruption.reason))
    }

    fn error_at(&self, offset: usize, expected: &str, found: &str) -> Error {
        let key = format!("byte {offset} of {}", self.path.display());
        Error::corruption(CorruptionKind::Wal, key, expected, found)
    }
}

/// The batches that recovery can read from several WALs.
pub(crate) struct RecoverableWrites {
    /// The last sequence number of the batches, or `None` if there is no batch.
    pub last_sequence: Option<u64>,
    /// The probable corruption after the last batch. It may also be a torn write.
    pub corruption: Option<Error>,
}

/// Checks that each WAL continues the previous one, and returns how far a recovery gets with them.
///
/// The first WAL must continue the SST files, which have all writes up to `flushed_sequence`.
///
/// # Errors
/// `Reason::Corruption`: a gap that no power cut leaves. Each WAL is synced before the next one
/// gets a record, so only the last one can be torn. A WAL is deleted only after the MANIFEST has
/// durably recorded the SST files with its writes.
pub(crate) fn join<'a>(
    wals: impl Iterator<Item = &'a WalFile>,
    flushed_sequence: u64,
) -> Result<RecoverableWrites> {
    // The sequence number with which the next WAL must begin.
    let mut next_sequence: Option<u64> = None;
    // The first WAL that has bytes but no batch: it is new, or torn within its first batch.
    let mut blank_wal: Option<&WalFile> = None;
    let mut corruption = None;

    for wal in wals {
        if wal.is_blank() {
            if blank_wal.is_none() && wal.len > 0 {
                blank_wal = Some(wal);
            }
            continue;
        }

        // This WAL has records, so all earlier WALs were synced and cannot have a torn write.
        if let Some(corruption) = corruption {
            return Err(corruption);
        }
        if let Some(blank_wal) = blank_wal {
            return Err(blank_wal.error_at(0, "a record", "none, but a later WAL"));
        }

        if let Some(sequences) = &wal.prefix().sequences {
            let expected_start = next_sequence.unwrap_or(flushed_sequence.saturating_add(1));
            // Only the first WAL may begin earlier, with writes that are already in SST files.
            let overlaps_ssts = next_sequence.is_none() && sequences.start < expected_start;
            if sequences.start != expected_start && !overlaps_ssts {
                let expected = format!("sequence number {expected_start}");
                return Err(wal.error_at(0, &expected, &sequences.start.to_string()));
            }
            next_sequence = Some(sequences.end);
        }
        corruption = wal.corruption();
    }

    Ok(RecoverableWrites {
        last_sequence: next_sequence.map(|sequence| sequence.saturating_sub(1)),
        corruption,
    })
}

/// Checks that the WALs in `dir` end at the same sequence number as the database.
pub(crate) fn check_end(dir: &Path, last_in_wals: u64, last_in_database: u64) -> Result<()> {
    if last_in_wals == last_in_database {
        return Ok(());
    }

    Err(wrong_end(dir, last_in_wals, last_in_database))
}

/// Returns the error for WALs that end at the sequence number `found` instead of `expected`.
pub(crate) fn wrong_end(dir: &Path, found: u64, expected: u64) -> Error {
    Error::corruption(
        CorruptionKind::Wal,
        dir.display().to_string(),
        format!("a WAL that ends at sequence number {expected}"),
        format!("an end at {found}"),
    )
}
