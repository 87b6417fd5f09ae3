//! Reads of entries, from the cache and from RocksDB.
//!
//! The cache holds the end of the log. A read that begins before it takes the older entries from
//! RocksDB without a lock, and then compares their terms with those in memory, because a write may
//! have replaced them meanwhile.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::RwLockReadGuard;
use raft::eraftpb::Entry;

use super::RaftLog;
use super::memory::LogMemory;
use crate::db::Caching;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::messages::RaftMessage;
use crate::format::{keys, record};
use crate::log::entry_cache::EntryCache;
use crate::log::fetch_result::FetchResult;
use crate::log::term_index::TermIndex;
use crate::metrics;

/// The most entries for which a read allocates memory in advance.
const FETCH_CAPACITY_MAX: u64 = 1024;

/// The result of one attempt to read entries.
enum ReadAttempt {
    Complete(FetchedEntries),
    /// RocksDB lacks the entry at `index`, or has it with another term than the state in memory.
    Mismatch {
        index: u64,
    },
}

impl RaftLog {
    /// Returns the entries in `[low, high)` up to `max_size` bytes in total, but at least one. As
    /// in raft-rs, an entry counts with the size of its protobuf encoding.
    pub(crate) fn fetch(&self, low: u64, high: u64, max_size: Option<u64>) -> Result<Vec<Entry>> {
        let fetched = self.read(low, high, max_size, Caching::ShortReads);
        let fetched = fetched.inspect_err(|e| self.record_read_error(e))?;
        metrics::read(fetched.is_from_memory);
        Ok(fetched.entries)
    }

    /// Returns the entries in `[low, high)` up to `max_size` bytes in total, but at least one.
    ///
    /// Unlike [`RaftLog::fetch`], it records neither errors nor metrics. `caching` says whether the
    /// read may fill the block cache of RocksDB.
    pub(super) fn read(
        &self,
        low: u64,
        high: u64,
        max_size: Option<u64>,
        caching: Caching,
    ) -> Result<FetchedEntries> {
        if let ReadAttempt::Complete(fetched) = self.try_fetch(low, high, max_size, caching)? {
            return Ok(fetched);
        }

        // Either a concurrent write changed the log, or the disk is corrupt. Read again with writes
        // blocked to find out. The callback of a write must not do so: the holder of `writer` may
        // be waiting for the thread that runs the callback.
        self.commits.check_thread()?;
        let _writer = self.writer.lock();
        match self.try_fetch(low, high, max_size, caching)? {
            ReadAttempt::Complete(fetched) => Ok(fetched),
            ReadAttempt::Mismatch { index } => {
                // In a poisoned store the mismatch does not prove corruption: the failed write may
                // have deleted the entries in RocksDB without changing the state in memory.
                self.db.wal().check_poison()?;

                let key = keys::display(&keys::entry(self.group, index));
                let expected = format!("the entries {low}..{high} with the terms they had");
                Err(Error::corruption(
                    CorruptionKind::Group,
                    key,
                    expected,
                    "other entries, or none",
                )
                .located(self.group, index))
            }
        }
    }

    /// Returns the entries of [`RaftLog::fetch`], or `None` if some are not cached.
    pub(crate) fn fetch_cached(
        &self,
        low: u64,
        high: u64,
        max_size: Option<u64>,
    ) -> Result<Option<Vec<Entry>>> {
        let mut fetched = FetchedEntries::new(low, high, max_size);
        let uncached = fetched.take_cached(&self.lock_range(low, high)?.cache);
        if uncached.is_empty() {
            metrics::read(fetched.is_from_memory);
            return Ok(Some(fetched.entries));
        }
        Ok(None)
    }

    /// Frees the result of an asynchronous fetch as soon as a write makes it useless.
    pub(crate) fn watch_result(&self, result: &Arc<FetchResult>) {
        let memory = &mut *self.shared.memory.write();
        match self.check_alive() {
            Ok(()) => memory.fetch_results.add(result, &memory.state),
            Err(_) => result.free(),
        }
    }

    /// Answers a read from `entries`, which an asynchronous fetch has read from `low` on. Applies
    /// the limits of [`RaftLog::fetch`]. Returns `None` if no fetched entry is usable, for example
    /// because a write has replaced them since.
    pub(crate) fn take_fetched(
        &self,
        entries: Vec<Entry>,
        low: u64,
        high: u64,
        max_size: Option<u64>,
    ) -> Result<Option<Vec<Entry>>> {
        let requested_entries = entries.into_iter().take_while(|entry| entry.index < high);
        let mut fetched = FetchedEntries::new(low, high, max_size);

        let memory = self.lock_range(low, high)?;
        for entry in requested_entries {
            if memory.state.terms.term(entry.index) != Some(entry.term) {
                return Ok(None);
            }
            let has_capacity = fetched.push(entry);
            if !has_capacity {
                break;
            }
        }

        if fetched.entries.is_empty() {
            return Ok(None);
        }
        Ok(Some(fetched.entries))
    }

    /// Reads entries from the cache and from RocksDB, and checks them against the terms in memory.
    fn try_fetch(
        &self,
        low: u64,
        high: u64,
        max_size: Option<u64>,
        caching: Caching,
    ) -> Result<ReadAttempt> {
        let mut fetched = FetchedEntries::new(low, high, max_size);

        // While RocksDB is read, the cache may evict the entries that come next, so several rounds
        // can be necessary. The loop ends because each round reads further.
        loop {
            // Check the entries read so far, and continue in the cache under the same lock.
            let memory = self.lock_range(low, high)?;
            if let Some(index) = fetched.first_mismatch(&memory.state.terms) {
                return Ok(ReadAttempt::Mismatch { index });
            }
            let uncached = fetched.take_cached(&memory.cache);
            drop(memory);

            if uncached.is_empty() {
                return Ok(ReadAttempt::Complete(fetched));
            }

            fetched.is_from_memory = false;
            let end = uncached.end;
            self.read_uncached(uncached, caching, &mut fetched)
                .map_err(|e| e.located(self.group, fetched.next))?;

            // Only the size limit may end the scan early. Otherwise an entry is missing.
            if !fetched.is_full && fetched.next < end {
                return Ok(ReadAttempt::Mismatch {
                    index: fetched.next,
                });
            }
        }
    }

    /// Locks the group's memory for reading. Fails unless `[low, high)` lies within the log.
    fn lock_range(&self, low: u64, high: u64) -> Result<RwLockReadGuard<'_, LogMemory>> {
        self.check_alive()?;

        let memory = self.shared.memory.read();
        let first = memory.state.first_index();
        let last = memory.state.last_index();
        if low < first {
            return Err(Error(Reason::Compacted { index: low, first }));
        }
        if low > high {
            return Err(Error(Reason::Unavailable { index: low, last }));
        }
        if high > last + 1 {
            let index = high - 1;
            return Err(Error(Reason::Unavailable { index, last }));
        }

        Ok(memory)
    }

    /// Adds the entries of `range` from RocksDB to `fetched`, until its size limit is reached. The
    /// caller has to check that no entry is missing.
    fn read_uncached(
        &self,
        range: Range<u64>,
        caching: Caching,
        fetched: &mut FetchedEntries,
    ) -> Result<()> {
        self.db.records().scan_entries(
            self.group,
            range,
            fetched.bytes_max,
            caching,
            |index, value| {
                let key = || keys::display(&keys::entry(self.group, index));
                let entry = record::decode_entry(self.group, index, value)
                    .map_err(|corruption| corruption.at(CorruptionKind::Entry, key()))?;
                Ok(if fetched.push(entry) {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            },
        )
    }
}

/// The entries that a read has collected so far. As in raft-rs, the first entry is returned even if
/// it exceeds the size limit, but its size counts towards that limit.
pub(super) struct FetchedEntries {
    pub entries: Vec<Entry>,
    /// The index of the next entry to add.
    next: u64,
    /// The end of the requested range, exclusive.
    high: u64,
    /// The size of the entries passed to [`FetchedEntries::push`]. It stays 0 without a limit.
    bytes: u64,
    bytes_max: u64,
    /// Whether the size limit is reached.
    is_full: bool,
    /// Whether all entries came from the cache.
    is_from_memory: bool,
}

impl FetchedEntries {
    fn new(low: u64, high: u64, max_size: Option<u64>) -> Self {
        let bytes_max = max_size.unwrap_or(u64::MAX);

        // Let the size limit bound the capacity too: raft puts the vector into a message, which
        // holds the whole allocation until it is sent.
        let entries_within_limit = 1 + bytes_max / size_of::<Entry>() as u64;
        let capacity = high
            .saturating_sub(low)
            .min(FETCH_CAPACITY_MAX)
            .min(entries_within_limit);

        FetchedEntries {
            entries: Vec::with_capacity(usize::try_from(capacity).unwrap_or(0)),
            next: low,
            high,
            bytes: 0,
            bytes_max,
            is_full: false,
            is_from_memory: true,
        }
    }

    /// Returns the index of the first collected entry whose term differs from that in `terms`.
    #[inline]
    fn first_mismatch(&self, terms: &TermIndex) -> Option<u64> {
        self.entries
            .iter()
            .find(|entry| terms.term(entry.index) != Some(entry.term))
            .map(|entry| entry.index)
    }

    /// Adds an entry if it is the first one or fits within the size limit. Returns whether another
    /// one may fit.
    #[inline]
    fn push(&mut self, entry: Entry) -> bool {
        // Without a limit, skip the computation of the encoded size.
        if self.bytes_max < u64::MAX {
            self.bytes = self.bytes.saturating_add(entry.size());
        }
        if self.entries.is_empty() || self.bytes <= self.bytes_max {
            self.entries.push(entry);
            self.next += 1;
        }

        // Exactly at the limit, no further entry fits: even an empty one has bytes for its index.
        self.is_full = self.bytes >= self.bytes_max;
        !self.is_full
    }

    /// Continues the read in the cache, and returns the range that has to come from RocksDB first.
    ///
    /// If the entry at `next` is cached, the cache completes the read, because it extends to the
    /// end of the log. The range is then empty. Otherwise no entry is added, and the range ends at
    /// the first cached entry or at `high`.
    fn take_cached(&mut self, cache: &EntryCache) -> Range<u64> {
        if self.is_full || self.next >= self.high {
            return self.next..self.next;
        }

        let is_cached = cache.visit(self.next, |entry| self.push(entry) && self.next < self.high);
        if is_cached {
            return self.next..self.next;
        }

        match cache.first_index() {
            Some(cached_from) if cached_from > self.next => self.next..cached_from.min(self.high),
            _ => self.next..self.high,
        }
    }
}
