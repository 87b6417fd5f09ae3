//! The longest valid prefix of a corrupt store's WALs, and the cuts that leave it.

use std::path::Path;

use crate::db::open::plan::Cut;
use crate::error::{Error, Result};
use crate::rocksdb_files::wal_scan;
use crate::rocksdb_files::wals::list;

/// The part of the WALs that a recovery can replay without skipping a write.
pub(crate) struct ConsistentPrefix {
    /// The cuts that remove everything after the prefix.
    pub cuts: Vec<Cut>,
    /// The sequence number after the last write of the prefix, or 0 if the prefix has no write.
    pub next_sequence: u64,
}

/// Finds the longest prefix of the WALs from number `min_wal` on that is valid and has no gap.
///
/// The prefix must continue the SST files, which have all writes up to `flushed_sequence`. If that
/// is `None`, the prefix is empty.
pub(crate) fn consistent_prefix(
    dir: &Path,
    min_wal: u64,
    flushed_sequence: Option<u64>,
) -> Result<ConsistentPrefix> {
    let mut cuts = Vec::new();
    let mut next_sequence = None;
    // Once this is false, all further WALs are cut to a length of 0.
    let mut is_in_prefix = flushed_sequence.is_some();

    for (number, path) in list(dir)? {
        if number < min_wal {
            continue;
        }

        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        let (prefix, is_valid) = match wal_scan::check(&bytes, number) {
            Ok(prefix) => (prefix, true),
            Err(corruption) => (corruption.prefix, false),
        };

        if let Some(sequences) = &prefix.sequences
            && let Some(flushed_sequence) = flushed_sequence
        {
            is_in_prefix &= match next_sequence {
                Some(next_sequence) => sequences.start == next_sequence,
                // Only the first WAL may begin earlier, with writes that are already in SST files.
                None => sequences.start <= flushed_sequence + 1,
            };
        }

        let new_len = if is_in_prefix { prefix.end } else { 0 };
        cuts.extend(Cut::new(&path, new_len, bytes.len()));
        if is_in_prefix && let Some(sequences) = prefix.sequences {
            next_sequence = Some(sequences.end);
        }

        // An intact WAL can end in zeros or in old records. If these bytes have replaced writes,
        // the sequence numbers of the next WAL show the gap.
        is_in_prefix &= is_valid;
    }

    Ok(ConsistentPrefix {
        cuts,
        next_sequence: next_sequence.unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The first of two WALs ends in zeros. If they only follow its writes, the prefix includes the
    /// second WAL, so that a repair keeps it. If they replace a write, the prefix ends there.
    #[test]
    fn prefix_continues_after_zeros_unless_they_replace_a_write() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let rocks = rocksdb::DB::open_cf(&options, &dir, ["other"]).unwrap();

        // Two writes go to the first WAL, which stays because only one family is flushed.
        rocks
            .put_cf(&rocks.cf_handle("other").unwrap(), "1", "")
            .unwrap();
        let (_, first_wal) = list(dir.path()).unwrap().remove(0);
        let one_write = fs::read(&first_wal).unwrap();
        rocks.put("2", "").unwrap();
        let two_writes = fs::read(&first_wal).unwrap();

        // The flush starts the second WAL. Each key equals the sequence number of its write.
        rocks.flush().unwrap();
        rocks.put("3", "").unwrap();
        drop(rocks);

        // Each case has the intact start of the first WAL, and the sequence number after the
        // prefix. The prefix has all three writes, only the first, or none.
        for (mut bytes, next_sequence) in [(two_writes, 4), (one_write, 2), (Vec::new(), 0)] {
            bytes.resize(4096, 0);
            fs::write(&first_wal, bytes).unwrap();

            let min_wal = 0;
            let flushed_sequence = Some(0);
            let prefix = consistent_prefix(dir.path(), min_wal, flushed_sequence).unwrap();
            assert_eq!(prefix.next_sequence, next_sequence);
        }
    }
}
