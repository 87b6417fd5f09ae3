//! Chooses the entries of a group whose data is compressed.

use raft::eraftpb::Entry;

use super::request::Write;
use crate::attempts::Attempts;
use crate::format::compression;

/// An attempt has paid if it has saved at least this fraction of the data.
const SAVING_DIVISOR: usize = 8;

/// Compresses the large entries of a group for as long as they shrink.
///
/// LZ4 takes a third of the time of an append even if it finds nothing, as in encrypted data. The
/// group therefore backs off after writes that have not shrunk. Whole writes are attempted or
/// skipped, so that a skipped one can take the fast path of an [`extension`](super::extension).
pub(crate) struct Compressor {
    /// See [`StoreOptions::compress_bytes_min`](crate::StoreOptions::compress_bytes_min).
    bytes_min: Option<usize>,
    attempts: Attempts,
}

/// The compression of one write.
pub(crate) struct Attempt {
    bytes_min: usize,
    tried_bytes: usize,
    saved_bytes: usize,
}

impl Compressor {
    pub(crate) fn new(bytes_min: Option<usize>) -> Self {
        Compressor {
            bytes_min,
            attempts: Attempts::default(),
        }
    }

    /// Returns the attempt for a write, or `None` if all its entries are to be stored unchanged.
    #[inline]
    pub(crate) fn begin(&mut self, write: &Write<'_>) -> Option<Attempt> {
        let bytes_min = self.bytes_min?;
        let has_large_entry = |run: &[Entry]| run.iter().any(|entry| entry.data.len() >= bytes_min);
        if !write.runs().any(has_large_entry) || !self.attempts.is_due() {
            return None;
        }

        Some(Attempt {
            bytes_min,
            tried_bytes: 0,
            saved_bytes: 0,
        })
    }

    /// Records the result of an attempt.
    pub(crate) fn end(&mut self, attempt: Attempt) {
        if attempt.saved_bytes >= attempt.tried_bytes / SAVING_DIVISOR {
            self.attempts.record_success();
        } else {
            self.attempts.record_failure();
        }
    }
}

impl Attempt {
    /// Returns the compressed data of an entry, unless it is small or would not shrink.
    pub(super) fn compress(&mut self, entry: &Entry) -> Option<Vec<u8>> {
        let len = entry.data.len();
        if len < self.bytes_min {
            return None;
        }

        self.tried_bytes += len;
        let compressed = compression::compress(&entry.data)?;
        self.saved_bytes += len - compressed.len();
        Some(compressed)
    }

    pub(super) fn has_compressed(&self) -> bool {
        self.saved_bytes > 0
    }
}
