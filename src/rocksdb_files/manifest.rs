//! Reads the MANIFEST before RocksDB does.
//!
//! The MANIFEST is RocksDB's journal of its files. Each of its records is an *edit*, which adds or
//! deletes SST files, for example. To *cut* the MANIFEST is to truncate it after an edit.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::version_edit::ManifestState;
use super::wal_scan::{self, Payload, TornTail, ValidPayloads};
use super::wals::WalFile;
use crate::error::{CorruptionKind, Error, Reason, Result};

/// The edits of a MANIFEST, up to its first invalid record.
///
/// A torn write may follow them, which an open cuts off. The cut is safe, because RocksDB acts on
/// an edit only after it has synced it. The cut is needed, because RocksDB 11.8 reports corruption
/// if only some sectors of the write have reached the disk.
///
/// Synced edits that became corrupt later look like a torn write. The plan therefore allows the cut
/// only if the SST files of the remaining edits and the WALs together have all writes
/// (docs/store/integrity.md).
pub(crate) struct Manifest {
    pub path: PathBuf,
    /// The length of the file in bytes.
    pub len: usize,
    /// The offset at which the edits end.
    pub end: usize,
    pub state: ManifestState,
    pub(crate) edits: Vec<Payload>,
    pub(crate) hole: Option<Hole>,
}

/// An invalid record of a MANIFEST that valid ones follow.
pub(crate) struct Hole {
    pub offset: usize,
    /// The last sequence number that the later edits report as flushed, or 0 if they report none.
    pub later_sequence: u64,
}

impl Hole {
    /// Returns the hole at the start of `tail`, or `None` if no valid record follows the invalid
    /// one.
    fn find(tail: &TornTail<'_>) -> Option<Hole> {
        if !tail.has_later_records {
            return None;
        }

        let mut later_state = ManifestState::default();
        for edit in &tail.later_payloads {
            // The known fields of an edit are evidence even if an unknown one follows them.
            let _ = later_state.add(edit);
        }
        Some(Hole {
            offset: tail.offset,
            later_sequence: later_state.last_sequence,
        })
    }
}

impl Manifest {
    /// Reads the MANIFEST that `CURRENT` names in the database at `path`, for a caller that lets
    /// RocksDB read the file without a cut.
    ///
    /// # Errors
    /// As [`Manifest::read`]. A [`Hole`] is corruption too.
    pub(crate) fn current(path: &Path) -> Result<Manifest> {
        let manifest = Manifest::read(current_manifest(path)?)?;
        match &manifest.hole {
            Some(hole) => Err(invalid_record(&manifest.path, hole.offset)),
            None => Ok(manifest),
        }
    }

    /// Reads a MANIFEST. Refuses one that ends within its initial state: RocksDB would ignore the
    /// missing column families. `CURRENT` names a MANIFEST only after that state has been synced.
    ///
    /// # Errors
    /// [`Reason::Corruption`]: RocksDB 11.8 cannot have written this content. RocksDB must not read
    /// the file, because it loops forever on some corrupt MANIFESTs. [`Reason::Io`].
    pub(crate) fn read(path: PathBuf) -> Result<Manifest> {
        let bytes = read(&path)?;
        Manifest::parse(path, &bytes)
    }

    /// Decodes the `bytes` of the MANIFEST at `path`. Accepts a torn write at their end, but
    /// refuses other invalid records, unknown fields and an incomplete initial state.
    pub(crate) fn parse(path: PathBuf, bytes: &[u8]) -> Result<Manifest> {
        let ValidPayloads {
            payloads: edits,
            invalid_offset,
        } = wal_scan::payloads(bytes);

        // A crash can tear the last write. Any other invalid record is corruption.
        let mut hole = None;
        if let Some(offset) = invalid_offset {
            match wal_scan::torn_tail(bytes) {
                Some(tail) if tail.offset == offset => hole = Hole::find(&tail),
                _ => return Err(invalid_record(&path, offset)),
            }
        }

        let mut state = ManifestState::default();
        let mut end = 0;
        for edit in &edits {
            if state.add(&edit.bytes).is_none() {
                let expected = "an edit of RocksDB 11.8";
                return Err(corrupt(&path, end, expected, "an unknown field"));
            }
            end = edit.end;
        }

        if !state.is_complete {
            let expected = "the complete initial state of a MANIFEST";
            return Err(corrupt(
                &path,
                end,
                expected,
                "the end of its valid records",
            ));
        }

        Ok(Manifest {
            path,
            len: bytes.len(),
            end,
            state,
            edits,
            hole,
        })
    }

    /// Returns the MANIFEST as it was when all column families had last flushed the same WALs, or
    /// `None` if they never had. `len` remains the length of the whole file, so `end..len` is the
    /// part to cut off.
    #[cfg(feature = "tools")]
    pub(crate) fn before_partial_flush(&self) -> Option<Manifest> {
        let mut state = ManifestState::default();
        let mut kept_edits = 0;
        for (position, edit) in self.edits.iter().enumerate() {
            state.add(&edit.bytes)?;
            if state.is_complete && !state.has_partial_flush() {
                kept_edits = position + 1;
            }
        }

        let edits = self.edits.get(..kept_edits)?;
        Some(Manifest {
            path: self.path.clone(),
            len: self.len,
            end: edits.last()?.end,
            state: ManifestState::from_edits(edits)?,
            edits: edits.to_vec(),
            hole: None,
        })
    }

    /// Returns whether cutting off the invalid end of the file would lose a flush.
    ///
    /// That is so if the valid edits show that only some families have flushed a WAL, but the WAL
    /// is gone. RocksDB deletes a WAL only after all families have flushed it, so the edits of the
    /// other flushes were in the invalid end. The sequence numbers of the remaining `wals` cannot
    /// reveal this loss.
    pub(crate) fn has_lost_flush(&self, wals: &[WalFile]) -> bool {
        let Some(numbers) = self.state.partly_flushed_wals() else {
            return false;
        };

        let has_wal = wals
            .iter()
            .any(|wal| numbers.contains(&wal.number) && !wal.is_blank());
        let has_invalid_end = self.end < self.len;
        has_invalid_end && !has_wal
    }
}

/// Returns whether the database at `path` has a file `CURRENT` that is not empty.
///
/// # Errors
/// [`Reason::Io`]: the file cannot be read, which is no proof that the database is gone.
pub(crate) fn has_current(path: &Path) -> Result<bool> {
    match read(&path.join("CURRENT")) {
        Ok(name) => Ok(!name.trim_ascii().is_empty()),
        Err(Error(Reason::Io { source, .. })) if source.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Returns whether the MANIFEST of the database at `path` has a valid record that RocksDB 11.8 does
/// not write. Returns false if `CURRENT` names no existing file.
///
/// # Errors
/// [`Reason::Io`]: a file cannot be read.
pub(crate) fn has_unknown_record(path: &Path) -> Result<bool> {
    if !has_current(path)? {
        return Ok(false);
    }

    let bytes = match current_manifest(path) {
        Err(e) if e.is_corruption() => return Ok(false),
        manifest => read(&manifest?)?,
    };

    let is_known = |edit: &Payload| ManifestState::default().add(&edit.bytes).is_some();
    let edits = wal_scan::payloads(&bytes).payloads;
    let start_offset = 0;
    let has_unknown_type =
        wal_scan::has_unknown_record(&bytes, wal_scan::NO_WAL_NUMBER, start_offset);
    Ok(has_unknown_type || !edits.iter().all(is_known))
}

/// Returns whether `path` is a file. Unlike [`Path::is_file`], this function returns I/O errors,
/// because the caller reports a missing file as corruption.
fn is_file(path: &Path) -> Result<bool> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(metadata.is_file()),
        Err(e) => match e.kind() {
            // The name comes from `CURRENT`, so corruption can make it invalid as a file name.
            ErrorKind::NotFound
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput => Ok(false),
            _ => Err(Error::io("find", path, e)),
        },
    }
}

/// Returns the file that `CURRENT` names. A missing file is reported as corruption here, because
/// RocksDB has no distinct error for this case.
pub(crate) fn current_manifest(path: &Path) -> Result<PathBuf> {
    let current = path.join("CURRENT");
    let text = String::from_utf8_lossy(&read(&current)?).into_owned();

    if let Some(name) = text.strip_suffix('\n') {
        let manifest = path.join(name);
        if is_file(&manifest)? {
            return Ok(manifest);
        }
    }

    Err(Error::corruption(
        CorruptionKind::Database,
        current.display().to_string(),
        "the name of a file",
        format!("{text:?}"),
    ))
}

/// Returns the error for corruption at byte `offset` of a MANIFEST.
pub(crate) fn corrupt(manifest: &Path, offset: usize, expected: &str, found: &str) -> Error {
    let key = format!("byte {offset} of {}", manifest.display());
    Error::corruption(CorruptionKind::Database, key, expected, found)
}

fn invalid_record(manifest: &Path, offset: usize) -> Error {
    corrupt(manifest, offset, "a valid record", "another one")
}

/// The last edits of a MANIFEST, if their sync failed and RocksDB then deleted their new SST files.
///
/// An edit can reach the disk although its sync fails, so RocksDB intends to keep the files that
/// the edit adds. However, it mistakes any later change of an option for a successful write of the
/// MANIFEST (`VersionSet::ProcessManifestWrites` of 11.8), and deletes the files.
///
/// No data is lost in this case. RocksDB has not applied the edits, so the input files of the
/// compaction, or the WALs of the flush, still exist, and an open can cut the edits off. If these
/// inputs are gone too, the missing SST file is corruption.
pub(crate) struct AbandonedTail {
    /// The offset at which the earlier edits end.
    pub start: usize,
    /// The state that the earlier edits add up to.
    pub state_before: ManifestState,
    /// The last sequence number in the missing SST files.
    pub last_sequence: u64,
}

impl AbandonedTail {
    /// Returns the edits that look abandoned, given the numbers of the files that exist.
    pub(crate) fn find(
        edits: &[Payload],
        ssts: &BTreeSet<u64>,
        wals: &BTreeSet<u64>,
    ) -> Option<Self> {
        // Walk backwards until an edit may have taken effect. The tail begins with the earliest
        // edit on the way that creates an SST file.
        let mut tail_position = None;
        let mut has_input_ssts = false;
        for (position, edit) in edits.iter().enumerate().rev() {
            let change = ManifestState::from_edits(std::slice::from_ref(edit))?;
            // A trivial move to another level deletes and adds the same SST file, and so creates
            // none.
            let created_ssts = &change.added_ssts - &change.deleted_ssts;

            // An edit concerns one family, so `change` has no family left only if the edit drops
            // it.
            let drops_family = change.flushed_wals_end().is_none();
            let has_output = !created_ssts.is_disjoint(ssts);
            let lacks_input = !change.deleted_ssts.is_subset(ssts);
            if drops_family || has_output || lacks_input {
                break;
            }

            if !created_ssts.is_empty() {
                tail_position = Some(position);
                has_input_ssts |= !change.deleted_ssts.is_empty();
            }
        }

        let (earlier_edits, tail_edits) = edits.split_at_checked(tail_position?)?;
        let start = earlier_edits.last()?.end;
        let state_before = ManifestState::from_edits(earlier_edits)?;
        let tail = ManifestState::from_edits(tail_edits)?;

        // The tail can be undone only if RocksDB can still recover from the state before it.
        let flushed_wals = state_before.min_wal..tail.flushed_wals_end()?;
        let has_inputs = has_input_ssts || wals.iter().any(|wal| flushed_wals.contains(wal));
        let has_synced_wals = state_before
            .required_wals()
            .all(|(wal, _)| wals.contains(wal));
        if !state_before.is_complete || !has_inputs || !has_synced_wals {
            return None;
        }

        Some(AbandonedTail {
            start,
            state_before,
            last_sequence: tail.last_sequence,
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|e| Error::io("read", path, e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rocksdb_files::version_edit::test_edits::{
        add_sst, delete_sst, drop_family, min_wal, next_file, sync_wal, unflushed_wal,
    };

    /// The numbers of the SST files on the disk.
    struct Ssts<'a>(&'a [u64]);

    /// The numbers of the WALs on the disk.
    struct Wals<'a>(&'a [u64]);

    /// Returns the number of edits before the abandoned tail, if there is such a tail.
    ///
    /// Two initial edits precede `later_edits`: they add SST file 4, and let the recovery start
    /// with WAL 5. A result of 2 thus means that all `later_edits` are abandoned.
    fn tail_start(later_edits: &[&Vec<u8>], ssts: Ssts<'_>, wals: Wals<'_>) -> Option<usize> {
        let mut edits = vec![add_sst(4), [next_file(6), min_wal(5)].concat()];
        edits.extend(later_edits.iter().copied().cloned());

        // Pretend that each edit is one byte long, so that an offset equals a number of edits.
        let edits = Vec::from_iter((1..).zip(edits).map(|(end, bytes)| Payload { bytes, end }));

        let ssts = ssts.0.iter().copied().collect();
        let wals = wals.0.iter().copied().collect();
        AbandonedTail::find(&edits, &ssts, &wals).map(|tail| tail.start)
    }

    #[test]
    fn edits_are_abandoned_only_if_their_inputs_exist_and_their_tables_do_not() {
        // A compaction of file 4 into file 7 is abandoned if only file 4 exists.
        let compaction = [delete_sst(4), add_sst(7)].concat();
        assert_eq!(tail_start(&[&compaction], Ssts(&[4]), Wals(&[])), Some(2));
        assert_eq!(tail_start(&[&compaction], Ssts(&[4, 7]), Wals(&[])), None);
        assert_eq!(tail_start(&[&compaction], Ssts(&[]), Wals(&[5])), None);

        // A flush of WAL 5 into the missing file 7 is abandoned if that WAL exists.
        let flush = [unflushed_wal(6), add_sst(7)].concat();
        let release_wal = min_wal(6);
        assert_eq!(
            tail_start(&[&flush, &release_wal], Ssts(&[4]), Wals(&[5, 6])),
            Some(2)
        );
        assert_eq!(
            tail_start(&[&flush, &release_wal], Ssts(&[4]), Wals(&[3, 6])),
            None
        );

        // A file that only changes its level counts neither as an output nor as an input.
        let level_change = [delete_sst(4), add_sst(4)].concat();
        let edits = [&flush, &release_wal, &level_change];
        assert_eq!(tail_start(&edits, Ssts(&[4]), Wals(&[5, 6])), Some(2));
        assert_eq!(tail_start(&edits, Ssts(&[4]), Wals(&[6])), None);

        // A WAL whose sync an earlier edit has recorded must exist.
        assert_eq!(
            tail_start(&[&sync_wal(6), &flush], Ssts(&[4]), Wals(&[5, 6])),
            Some(3)
        );
        assert_eq!(
            tail_start(&[&sync_wal(6), &flush], Ssts(&[4]), Wals(&[5])),
            None
        );

        // The flush is not abandoned if a later edit may have taken effect.
        for later_edit in [delete_sst(7), add_sst(8), drop_family(1)] {
            assert_eq!(
                tail_start(&[&flush, &later_edit], Ssts(&[4, 8]), Wals(&[5, 6])),
                None
            );
        }
    }
}
