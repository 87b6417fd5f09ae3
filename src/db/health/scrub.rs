//! Reads all SST files, a part at a time, to find corruption before the data is needed.
//!
//! The scrub iterates over all records, so that RocksDB verifies the checksum of each block. A
//! *pass* visits the column families in the order of their names. It consists of *steps*, each of
//! which reads about a given number of bytes and returns the position of the next. Only the family
//! of the states is never split among steps. A read that finds corruption suspends the compactions
//! of its family; other errors do not. In the store's own database, the compactions resume once the
//! whole family has been read without corruption.
//!
//! A pass can skip the family of the states, which is costly to read; see [`SORT_INTERVAL`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rocksdb::{DBRawIterator, LiveFile, properties};

use super::SstHealth;
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::rocks::families::{ScanLength, scan_options};
use crate::error::Result;

/// The size from which a step reads ahead. A step does not know its last key in advance, so RocksDB
/// reads ahead in every SST file of level 0, which would be wasted on a small step.
const LONG_SCRUB_BYTES_MIN: u64 = 16 << 20;

/// The most records in the memtable of the states at which every pass reads their family. That
/// memtable is unsorted, so each new iterator has to sort it.
const SORTED_RECORDS_MAX: u64 = 4096;

/// The time between two reads of the states if their memtable exceeds [`SORTED_RECORDS_MAX`].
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

/// The progress of one step of the scrub, which can span several families.
struct ScrubStep {
    bytes_read: u64,
    bytes_max: u64,
}

impl SstHealth {
    /// Reads all SST files of one column family, and fails at the first error. Corruption suspends
    /// the family's compactions. A family that does not exist passes.
    pub(crate) fn scrub_family(&self, name: &str) -> Result<()> {
        let Some(mut iterator) = self.scrub_iterator(name) else {
            return Ok(());
        };

        iterator.seek_to_first();
        while iterator.valid() {
            iterator.next();
        }
        iterator.status().map_err(|e| self.read_failed(name, e))
    }

    /// Reads all SST files of the application's column families, which no open verifies.
    pub(crate) fn scrub_application(&self) -> Result<()> {
        let ssts = self.families.live_ssts()?;
        let families = BTreeSet::from_iter(ssts.iter().map(|sst| &sst.column_family_name));

        for family in families {
            if !self.families.is_store_family(family) {
                self.scrub_family(family)?;
            }
        }
        Ok(())
    }

    /// Runs one step, which starts at `from` and reads about `bytes_max` bytes. Returns the
    /// position of the next step, or `None` at the end of a pass.
    pub(crate) fn scrub(
        &self,
        from: &ScrubPosition,
        bytes_max: u64,
    ) -> Result<Option<ScrubPosition>> {
        let mut ssts = self.families.live_ssts()?;
        ssts.sort_by(|a, b| a.start_key.cmp(&b.start_key));

        let mut families: BTreeSet<String> = ssts
            .iter()
            .map(|sst| sst.column_family_name.clone())
            .collect();
        // Visit a corrupt family even if it has no SST file left, so that its suspension ends.
        for corruption in self.corruption() {
            families.insert(corruption.family);
        }

        let mut step = ScrubStep {
            bytes_read: 0,
            bytes_max,
        };
        for family in families.range(from.family.clone()..) {
            if family == STATE_COLUMN_FAMILY && !self.try_begin_states_scrub() {
                continue;
            }

            let low: &[u8] = if *family == from.family {
                &from.key
            } else {
                &[]
            };
            let family_ssts = ssts
                .extract_if(.., |sst| sst.column_family_name == *family)
                .collect();
            let next_key = self.scrub_family_from(family, low, family_ssts, &mut step)?;
            self.resume_if_intact(family, low, next_key.as_deref());

            if let Some(key) = next_key {
                let family = family.clone();
                return Ok(Some(ScrubPosition { family, key }));
            }
        }
        Ok(None)
    }

    /// Reads a family from the key `low` on, until the step has read enough. Returns the first
    /// unread key, or `None` at the end of the family. `ssts` are its files, sorted by first key.
    ///
    /// The scrub must verify the device and not a cache. It therefore reads in ranges that end at
    /// the first key of the next SST file, and evicts that file from the caches before it
    /// continues.
    fn scrub_family_from(
        &self,
        family: &str,
        low: &[u8],
        mut ssts: Vec<LiveFile>,
        step: &mut ScrubStep,
    ) -> Result<Option<Vec<u8>>> {
        // The states are read in one range and one step, because each iterator sorts their
        // memtable.
        let has_states = family == STATE_COLUMN_FAMILY;
        // Keys with a custom order cannot be compared here, so they form one range too.
        let may_have_custom_order = !self.families.has_known_options(family);
        let is_one_range = has_states || may_have_custom_order;

        // If this step continues within the family, leave out the files that earlier steps have
        // evicted: all files if the family is one range, and otherwise those that begin before
        // `low`.
        if !low.is_empty() {
            ssts.retain(|sst| !is_one_range && first_key(sst) >= low);
        }

        let length = if step.bytes_max >= LONG_SCRUB_BYTES_MIN {
            ScanLength::Long
        } else {
            ScanLength::Short
        };

        let mut ssts_ahead = ssts.as_slice();
        let mut next_start = Some(low);
        while let Some(start) = next_start {
            let reached_count =
                ssts_ahead.partition_point(|sst| is_one_range || first_key(sst) <= start);
            let (reached_ssts, later_ssts) = ssts_ahead.split_at(reached_count);
            self.families.evict_from_caches(reached_ssts);
            ssts_ahead = later_ssts;
            next_start = ssts_ahead.first().map(first_key);

            let Some(mut iterator) = self.scrub_rows_below(family, length, next_start) else {
                // The family was dropped meanwhile.
                break;
            };
            if start.is_empty() {
                iterator.seek_to_first();
            } else {
                iterator.seek(start);
            }

            while let Some((key, value)) = iterator.item() {
                if step.bytes_read >= step.bytes_max && !has_states {
                    return Ok(Some(key.to_vec()));
                }
                step.bytes_read += (key.len() + value.len()) as u64;
                iterator.next();
            }
            iterator.status().map_err(|e| self.read_failed(family, e))?;
        }
        Ok(None)
    }

    /// Returns whether this pass should read the states, and if so, records the time of that read.
    fn try_begin_states_scrub(&self) -> bool {
        let records = self.families.property(
            STATE_COLUMN_FAMILY,
            properties::NUM_ENTRIES_ACTIVE_MEM_TABLE,
        );
        let is_cheap = records.is_none_or(|count| count <= SORTED_RECORDS_MAX);
        let is_corrupt = self.is_compaction_suspended(STATE_COLUMN_FAMILY);

        let mut scrubbed_at = self.states_scrubbed_at.lock();
        let is_due = scrubbed_at.is_none_or(|time| time.elapsed() >= SORT_INTERVAL);

        let should_read = is_corrupt || is_due || is_cheap;
        if should_read {
            *scrubbed_at = Some(Instant::now());
        }
        should_read
    }

    /// Returns an iterator for a long scan of a family, unless the family was dropped. It also
    /// reads the records in deleted ranges: a compaction reads them, and fails if they are corrupt.
    pub(in crate::db) fn scrub_iterator(&self, family: &str) -> Option<DBRawIterator<'_>> {
        self.scrub_rows_below(family, ScanLength::Long, None)
    }

    /// Returns an iterator like [`SstHealth::scrub_iterator`] that stops before the key `end`.
    #[allow(
        deprecated,
        reason = "the crate `rocksdb` has no `VerifyChecksum`, which reads all blocks"
    )]
    fn scrub_rows_below(
        &self,
        family: &str,
        length: ScanLength,
        end: Option<&[u8]>,
    ) -> Option<DBRawIterator<'_>> {
        let handle = self.families.rocks.cf_handle(family)?;

        let mut options = scan_options(length);
        options.set_ignore_range_deletions(true);
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }

        Some(self.families.rocks.raw_iterator_cf_opt(&handle, options))
    }
}

fn first_key(sst: &LiveFile) -> &[u8] {
    sst.start_key.as_deref().unwrap_or_default()
}
