//! Reads all SST files, a part at a time, to find corruption before the data is needed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rocksdb::{DBRawIterator, LiveFile, properties};

use super::SstHealth;
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::Result;
use crate::rocks::families::scan_options;

/// A scrub of fewer bytes is a short scan. It has no upper bound, so it would read ahead in every
/// SST file of level 0.
const LONG_SCRUB_BYTES_MIN: u64 = 16 << 20;

/// The most records in the memtable that the scrub sorts in each of its passes.
const SORTED_RECORDS_MAX: u64 = 4096;

/// The pause of the scrub between two reads of a larger memtable.
const SORT_INTERVAL: Duration = Duration::from_secs(60);

/// The place where [`RaftStore::scrub`](crate::RaftStore::scrub) continues. The default is the
/// start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubPosition {
    /// The column family.
    pub family: String,
    /// The next key in it.
    pub key: Vec<u8>,
}

impl SstHealth {
    /// Reads all SST files of one column family.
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

    /// Reads about `bytes_max` bytes, and returns the next position. Each SST file leaves the
    /// caches when the position reaches its first key, so a pass verifies the contents of the
    /// device.
    pub(crate) fn scrub(
        &self,
        from: &ScrubPosition,
        bytes_max: u64,
    ) -> Result<Option<ScrubPosition>> {
        let mut files = self.families.live_ssts()?;
        files.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        let families = files.iter().map(|file| file.column_family_name.clone());
        // A corrupt family may have lost all of its SST files since.
        let corrupt = self
            .corruption()
            .into_iter()
            .map(|corruption| corruption.family);
        let families: BTreeSet<String> = families.chain(corrupt).collect();
        let mut bytes = 0;
        for family in families.range(from.family.clone()..) {
            // Read all states in one step, because each new iterator sorts their memtable.
            let has_states = family == STATE_COLUMN_FAMILY;
            if has_states && !self.scrubs_states() {
                continue;
            }
            let count = if bytes_max < LONG_SCRUB_BYTES_MIN {
                0
            } else {
                u64::MAX
            };
            let low: &[u8] = if *family == from.family {
                &from.key
            } else {
                &[]
            };
            // A caller's family may order its keys in another way.
            let is_one_part =
                has_states || (self.families.is_borrowed() && !self.families.has_records(family));
            let is_ahead = |file: &mut LiveFile| {
                file.column_family_name == *family
                    && (low.is_empty() || (!is_one_part && first_key(file) >= low))
            };
            let ahead: Vec<_> = files.extract_if(.., is_ahead).collect();
            let (mut ahead, mut next) = (ahead.as_slice(), Some(low));
            while let Some(start) = next {
                let reached;
                (reached, ahead) = ahead.split_at(
                    ahead.partition_point(|file| is_one_part || first_key(file) <= start),
                );
                self.families.forget_ssts(reached);
                next = ahead.first().map(first_key);
                let Some(mut rows) = self.scrub_rows_below(family, count, next) else {
                    // Dropped meanwhile.
                    break;
                };
                if start.is_empty() {
                    rows.seek_to_first();
                } else {
                    rows.seek(start);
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
            }
            self.record_intact(family, low, None);
        }
        Ok(None)
    }

    /// Returns whether this pass of the scrub reads the states, and counts that read.
    fn scrubs_states(&self) -> bool {
        let records = self.families.property(
            STATE_COLUMN_FAMILY,
            properties::NUM_ENTRIES_ACTIVE_MEM_TABLE,
        );
        let is_urgent = self.is_compaction_suspended(STATE_COLUMN_FAMILY);
        let mut scrubbed_at = self.states_scrubbed_at.lock();
        let is_due = scrubbed_at.is_none_or(|at| at.elapsed() >= SORT_INTERVAL);
        let reads = is_urgent || is_due || records <= Some(SORTED_RECORDS_MAX);
        if reads {
            *scrubbed_at = Some(Instant::now());
        }
        reads
    }

    /// Returns an iterator for about `count` records, unless the family was dropped. It also reads
    /// the records in deleted ranges: a compaction reads them, and fails if they are corrupt.
    pub(in crate::rocks) fn scrub_rows(
        &self,
        family: &str,
        count: u64,
    ) -> Option<DBRawIterator<'_>> {
        self.scrub_rows_below(family, count, None)
    }

    #[allow(
        deprecated,
        reason = "the crate `rocksdb` has no `VerifyChecksum`, which reads all blocks"
    )]
    fn scrub_rows_below(
        &self,
        family: &str,
        count: u64,
        end: Option<&[u8]>,
    ) -> Option<DBRawIterator<'_>> {
        let (handle, mut options) = (self.families.rocks.cf_handle(family)?, scan_options(count));
        options.set_ignore_range_deletions(true);
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        Some(self.families.rocks.raw_iterator_cf_opt(&handle, options))
    }
}

fn first_key(table: &LiveFile) -> &[u8] {
    table.start_key.as_deref().unwrap_or_default()
}
