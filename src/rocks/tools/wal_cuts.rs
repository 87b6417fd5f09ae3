//! The longest valid prefix of a corrupt store's WALs, and the cuts that leave it.

use std::path::Path;

use crate::error::{Error, Result};
use crate::rocks::open::plan::Cut;
use crate::rocks::open::wal_scan;
use crate::rocks::wal::files::list;

/// Finds the longest prefix of the WALs from number `min_wal` on that is valid, contiguous, and
/// continues the `flushed` sequence numbers; it is empty without `flushed`. Returns the cuts that
/// leave this prefix, and the end of its sequence numbers or 0.
pub(crate) fn consistent_prefix(
    dir: &Path,
    min_wal: u64,
    flushed: Option<u64>,
) -> Result<(Vec<Cut>, u64)> {
    let (mut cuts, mut end) = (Vec::new(), None);
    let mut continues = flushed.is_some();
    for (number, path) in list(dir)? {
        if number < min_wal {
            continue;
        }
        let bytes = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
        let (prefix, is_valid) = match wal_scan::check(&bytes, number) {
            Ok(prefix) => (prefix, true),
            Err(corruption) => (corruption.prefix, false),
        };
        let next = end.or(flushed.map(|flushed| flushed + 1));
        if let (Some(sequences), Some(next)) = (&prefix.sequences, next) {
            // Only the first WAL may overlap with the flushed sequence numbers.
            continues &= sequences.start == next || (end.is_none() && sequences.start < next);
        }
        let kept = if continues { prefix.end } else { 0 };
        cuts.extend(Cut::new(&path, kept, bytes.len()));
        if continues && let Some(sequences) = prefix.sequences {
            end = Some(sequences.end);
        }
        continues &= is_valid && kept == bytes.len();
    }
    Ok((cuts, end.unwrap_or(0)))
}
