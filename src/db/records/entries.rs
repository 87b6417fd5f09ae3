//! Reads and writes of a run of entries whose keys end with their indexes.

use std::ops::{ControlFlow, Range};

use rocksdb::DBRawIterator;

use super::raw::RawRecords;
use crate::db::rocks::families::{ScanLength, scan_options};
use crate::db::rocks::options::BLOCK_LEN;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::keys;
use crate::format::limits::check_len;
use crate::format::write_batch::{BatchEncoder, EntryOp, PutKey};

/// The size from which a read bypasses the block cache. Such a read shares its first and last block
/// with the adjacent reads, which have to fetch them from the file again. That costs at most two
/// extra blocks for a read of eight or more.
const LONG_READ_BYTES: u64 = 8 * BLOCK_LEN as u64;

/// Receives the index and the record of each entry. A scan ends early if it returns `Break` or an
/// error.
pub(crate) type Visitor<'a> = dyn FnMut(u64, &[u8]) -> Result<ControlFlow<()>> + 'a;

/// Which reads add their blocks to the block cache.
#[derive(Clone, Copy)]
pub(crate) enum Caching {
    /// Reads below [`LONG_READ_BYTES`] fill the cache, because the next read for a follower begins
    /// in the block in which the previous read has ended.
    ShortReads,
    /// No read fills the cache. The scrub needs this, or its next pass would check the cached block
    /// instead of the disk.
    Never,
}

impl Caching {
    /// Returns the cache use of a read of about this size.
    pub(crate) fn for_read_of(self, bytes: u64) -> CacheUse {
        match self {
            Caching::ShortReads if bytes < LONG_READ_BYTES => CacheUse::Fill,
            Caching::ShortReads | Caching::Never => CacheUse::Bypass,
        }
    }
}

/// Whether one read adds its blocks to the block cache.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum CacheUse {
    Fill,
    Bypass,
    /// Bypasses the cache, and fetches this many bytes from the file at once.
    Prefetch {
        bytes: u64,
    },
}

/// An iterator over the stored entries of one group, whether they are live or not.
pub(crate) struct EntryIterator<'a> {
    records: &'a RawRecords,
    iterator: DBRawIterator<'a>,
    group: u64,
    family: &'a str,
    first_key: Vec<u8>,
    /// The indexes that have not been visited yet.
    indexes: Range<u64>,
}

impl<'a> EntryIterator<'a> {
    /// Creates an iterator over the entries of `group` at `indexes`. It keeps the present SST files
    /// readable, but reads nothing before [`visit`](Self::visit).
    pub(crate) fn new(
        records: &'a RawRecords,
        family: &'a str,
        key_of: impl Fn(u64) -> Vec<u8>,
        group: u64,
        indexes: Range<u64>,
        cache_use: CacheUse,
    ) -> Result<Self> {
        // Without a prefetch, the kernel's readahead grows with the length of the read. That suits
        // a caller that can stop at any entry.
        let mut options = scan_options(ScanLength::Short);
        match cache_use {
            CacheUse::Fill => options.fill_cache(true),
            CacheUse::Bypass => {}
            CacheUse::Prefetch { bytes } => options.set_readahead_size(bytes as usize),
        }

        options.set_iterate_upper_bound(key_of(indexes.end));

        let handle = records.families.handle(family)?;
        let iterator = records.families.rocks.raw_iterator_cf_opt(&handle, options);
        Ok(EntryIterator {
            records,
            iterator,
            group,
            family,
            first_key: key_of(indexes.start),
            indexes,
        })
    }

    /// Calls `visit` with the index and the record of each entry, and returns `Break` if `visit`
    /// has ended the scan. Missing entries are skipped, but a malformed key is corruption.
    pub(crate) fn visit(
        mut self,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let first_key = self.first_key;
        self.iterator.seek(&first_key);

        while let Some((key, value)) = self.iterator.item() {
            // The keys of a group's entries have the same length, and end with the index.
            let index = match key.last_chunk().map(|bytes| u64::from_be_bytes(*bytes)) {
                Some(index) if key.len() == first_key.len() && self.indexes.contains(&index) => {
                    index
                }
                _ => {
                    return Err(Error::corruption(
                        CorruptionKind::Entry,
                        keys::display(key),
                        "the key of an entry",
                        "another key",
                    ));
                }
            };

            let flow = visit(index, value)?;
            self.indexes.start = index + 1;
            // Do not advance past the last requested entry. That could read a block of another
            // group, whose corruption must not fail this read.
            if flow.is_break() || self.indexes.is_empty() {
                return Ok(flow);
            }
            self.iterator.next();
        }

        if let Err(e) = self.iterator.status() {
            let error = self.records.health.read_failed(self.family, e);
            return Err(name_unreadable_entries(error, self.group, self.indexes));
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Adds the group and the indexes of the unreadable entries to the message of a corruption error.
/// Returns other errors unchanged.
pub(crate) fn name_unreadable_entries(mut error: Error, group: u64, indexes: Range<u64>) -> Error {
    if let Error(Reason::Corruption { expected, .. }) = &mut error {
        *expected = format!("{expected} with the entries {indexes:?} of group {group}");
    }
    error
}

/// Adds puts of encoded entries to `changes`, at consecutive indexes from `first` on. The last
/// index of the log does not change. Fails if a record is too long, or an index would be
/// `u64::MAX`. `key` is the encoded key of any entry of the group.
pub(crate) fn put_entries<'a>(
    changes: &mut BatchEncoder,
    mut key: PutKey,
    group: u64,
    first: u64,
    records: impl IntoIterator<Item = &'a [u8]>,
) -> Result<()> {
    let start = changes.position();

    let mut end = first;
    for record in records {
        check_len("record", record.len())?;
        key.set_index(end);
        end = end.checked_add(1).ok_or(Error(Reason::Unavailable {
            index: end,
            last: u64::MAX - 1,
        }))?;
        changes.put_bytes(&key, record);
    }

    // Tell the writer where these puts and their keys are in the batch, so that it can set
    // their segment and update the segment map.
    let op = EntryOp::Put {
        key_end: key.key_end(),
    };
    changes.list_entries(group, first..end, op, start);
    Ok(())
}
