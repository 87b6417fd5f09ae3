//! The longest valid prefix of a corrupt store's WALs, and the cuts that leave it.

use std::path::Path;

use crate::error::{Error, Result};
use crate::rocks::open::plan::Cut;
use crate::rocks::open::wal_scan;
use crate::rocks::wal::files::list;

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

        // The prefix extends into the next WAL only if this WAL is kept whole.
        is_in_prefix &= is_valid && new_len == bytes.len();
    }

    Ok(ConsistentPrefix {
        cuts,
        next_sequence: next_sequence.unwrap_or(0),
    })
}
