//! Reads all tables, a part at a time, to find damage before the data is needed.

use std::collections::BTreeSet;

use rocksdb::DBRawIterator;

use super::Db;
use super::scan::scan_options;
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::{Result, RocksOp};

/// A scrub of fewer bytes is a short scan. It has no upper bound, so it would read ahead in every table of level 0.
const LONG_SCRUB_BYTES_MIN: u64 = 16 << 20;

/// The place where [`RaftStore::scrub`](crate::RaftStore::scrub) continues. The default is the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubPosition {
    /// The column family.
    pub family: String,
    /// The next key in it.
    pub key: Vec<u8>,
}

impl Db {
    /// Reads all tables of one column family.
    pub(crate) fn scrub_family(&self, name: &str) -> Result<()> {
        let Some(mut rows) = self.scrub_rows(name, u64::MAX) else {
            return Ok(());
        };
        rows.seek_to_first();
        while rows.valid() {
            rows.next();
        }
        rows.status().map_err(|e| self.read_failed(name, e))
    }

    /// Returns the name of the column family with the raft records.
    pub(crate) fn raft_family(&self) -> &str {
        &self.column_family
    }

    /// Returns the highest key in the tables of a family.
    pub(crate) fn last_table_key(&self, family: &str) -> Option<Vec<u8>> {
        let files = self.rocks.live_files().ok()?.into_iter();
        let files = files.filter(|file| file.column_family_name == family);
        files.filter_map(|file| file.end_key).max()
    }

    pub(crate) fn scrub(
        &self,
        from: &ScrubPosition,
        bytes_max: u64,
    ) -> Result<Option<ScrubPosition>> {
        let files = self
            .rocks
            .live_files()
            .map_err(self.failed(RocksOp::Read))?;
        let families = files.into_iter().map(|file| file.column_family_name);
        // A damaged family may have lost all of its tables since.
        let damaged = self.damage().into_iter().map(|damage| damage.family);
        let families: BTreeSet<String> = families.chain(damaged).collect();
        let mut bytes = 0;
        for family in families.range(from.family.clone()..) {
            // Each iterator sorts their memtable, so they are read at once.
            let has_states = family == STATE_COLUMN_FAMILY;
            if has_states && !self.scrubs_states() {
                continue;
            }
            let count = if bytes_max < LONG_SCRUB_BYTES_MIN {
                0
            } else {
                u64::MAX
            };
            let Some(mut rows) = self.scrub_rows(family, count) else {
                // Dropped meanwhile.
                continue;
            };
            let low: &[u8] = if *family == from.family {
                &from.key
            } else {
                &[]
            };
            if low.is_empty() {
                rows.seek_to_first();
            } else {
                rows.seek(low);
            }
            while let Some((key, value)) = rows.item() {
                if bytes >= bytes_max && !has_states {
                    self.record_intact(family, low, Some(key));
                    let (family, key) = (family.clone(), key.to_vec());
                    return Ok(Some(ScrubPosition { family, key }));
                }
                bytes += (key.len() + value.len()) as u64;
                rows.next();
            }
            rows.status().map_err(|e| self.read_failed(family, e))?;
            self.record_intact(family, low, None);
        }
        Ok(None)
    }

    /// Returns an iterator for about `count` records, unless the family was dropped. It also reads the records in
    /// deleted ranges: a compaction reads them, and fails if they are damaged.
    #[allow(
        deprecated,
        reason = "the crate `rocksdb` has no `VerifyChecksum`, which reads all blocks"
    )]
    pub(super) fn scrub_rows(&self, family: &str, count: u64) -> Option<DBRawIterator<'_>> {
        let (handle, mut options) = (self.rocks.cf_handle(family)?, scan_options(count));
        options.set_ignore_range_deletions(true);
        Some(self.rocks.raw_iterator_cf_opt(&handle, options))
    }
}
