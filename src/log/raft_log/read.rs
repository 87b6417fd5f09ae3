//! Reads of entries, from the cache and from RocksDB.

use std::ops::{ControlFlow, Range};

use raft::eraftpb::Entry;

use super::{Memory, RaftLog};
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::messages::RaftMessage;
use crate::format::{keys, record};
use crate::log::entry_cache::EntryCache;
use crate::metrics;
use crate::rocks::records::entries::Caching;

/// The most entries for which a read allocates memory in advance.
const FETCH_CAPACITY_MAX: u64 = 1024;

impl RaftLog {
    /// Returns the entries in `[low, high)` up to `max_size` bytes in total, but at least one.
    /// Sizes are those of raft-rs.
    pub(crate) fn fetch(&self, low: u64, high: u64, max_size: Option<u64>) -> Result<Vec<Entry>> {
        let fetched = self.read(low, high, max_size, Caching::ShortReads);
        let fetched = fetched.inspect_err(|e| self.note(e))?;
        metrics::read(fetched.is_from_memory);
        Ok(fetched.entries)
    }

    pub(super) fn read(
        &self,
        low: u64,
        high: u64,
        max_size: Option<u64>,
        caching: Caching,
    ) -> Result<Fetched> {
        if let Ok(fetched) = self.try_fetch(low, high, max_size, caching)? {
            return Ok(fetched);
        }
        // Either a concurrent write changed the log, or the disk is corrupt. Read again with writes
        // blocked to find out.
        self.commits.check_thread()?;
        let _writer = self.writer.lock();
        match self.try_fetch(low, high, max_size, caching)? {
            Ok(fetched) => Ok(fetched),
            Err(index) => {
                // A write that has failed may have deleted them.
                self.db.wal.check_poison()?;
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

    /// Returns whether the log has no uncached entry from `low` on.
    pub(crate) fn is_cached_from(&self, low: u64) -> bool {
        let memory = self.shared.memory.read();
        let cached = memory.cache.first_index();
        low.max(memory.state.first_index()) >= cached.unwrap_or(memory.state.last_index() + 1)
    }

    /// Returns the entries of [`RaftLog::fetch`], or `None` if some are not cached.
    pub(crate) fn fetch_cached(
        &self,
        low: u64,
        high: u64,
        max_size: Option<u64>,
    ) -> Result<Option<Vec<Entry>>> {
        let mut fetched = Fetched::new(low, high, max_size);
        let cold = self.with_range(low, high, |memory| fetched.take_cached(&memory.cache))?;
        if cold.is_empty() {
            metrics::read(true);
            return Ok(Some(fetched.entries));
        }
        Ok(None)
    }

    /// Returns the entries of [`RaftLog::fetch`] from an earlier fetch, or `None` if the log has
    /// changed since.
    pub(crate) fn take_fetched(
        &self,
        entries: Vec<Entry>,
        low: u64,
        high: u64,
        max_size: Option<u64>,
    ) -> Result<Option<Vec<Entry>>> {
        let wanted = entries.into_iter().take_while(|entry| entry.index < high);
        let mut fetched = Fetched::new(low, high, max_size);
        self.with_range(low, high, |memory| {
            let terms = &memory.state.terms;
            for entry in wanted {
                if terms.term(entry.index) != Some(entry.term) {
                    return None;
                }
                if !fetched.push(entry) {
                    break;
                }
            }
            (!fetched.entries.is_empty()).then_some(fetched.entries)
        })
    }

    /// The inner error is the first index at which the disk does not match the bounds and terms in
    /// memory.
    fn try_fetch(
        &self,
        low: u64,
        high: u64,
        max_size: Option<u64>,
        caching: Caching,
    ) -> Result<std::result::Result<Fetched, u64>> {
        let mut fetched = Fetched::new(low, high, max_size);
        // The cache may shrink between two rounds, but each round reads further.
        loop {
            let cold = self.with_range(low, high, |memory| {
                let terms = &memory.state.terms;
                match fetched
                    .entries
                    .iter()
                    .find(|e| terms.term(e.index) != Some(e.term))
                {
                    Some(entry) => Err(entry.index),
                    None => Ok(fetched.take_cached(&memory.cache)),
                }
            })?;
            let cold = match cold {
                Ok(cold) if !cold.is_empty() => cold,
                ended => return Ok(ended.map(|_| fetched)),
            };
            fetched.is_from_memory = false;
            let end = cold.end;
            let read = self.read_cold(cold, caching, &mut fetched);
            read.map_err(|e| e.located(self.group, fetched.next))?;
            if !fetched.full && fetched.next < end {
                return Ok(Err(fetched.next));
            }
        }
    }

    /// Calls `read` if `[low, high)` lies within the log.
    fn with_range<R>(&self, low: u64, high: u64, read: impl FnOnce(&Memory) -> R) -> Result<R> {
        self.check_alive()?;
        let memory = self.shared.memory.read();
        let (first, last) = (memory.state.first_index(), memory.state.last_index());
        if low < first {
            return Err(Error(Reason::Compacted { index: low, first }));
        }
        if low > high || high > last + 1 {
            let index = if low > high { low } else { high - 1 };
            return Err(Error(Reason::Unavailable { index, last }));
        }
        Ok(read(&memory))
    }

    /// Reads the entries of `range` from RocksDB until the size limit is reached.
    fn read_cold(&self, range: Range<u64>, caching: Caching, fetched: &mut Fetched) -> Result<()> {
        self.db.records.scan_entries(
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

/// The entries of a read. As in raft-rs, the first entry may exceed the size limit, and its size
/// counts for the others.
pub(super) struct Fetched {
    pub entries: Vec<Entry>,
    next: u64,
    high: u64,
    bytes: u64,
    bytes_max: u64,
    full: bool,
    is_from_memory: bool,
}

impl Fetched {
    fn new(low: u64, high: u64, max_size: Option<u64>) -> Self {
        let bytes_max = max_size.unwrap_or(u64::MAX);
        // A message keeps this memory until it is sent.
        let fitting = 1 + bytes_max / size_of::<Entry>() as u64;
        let capacity = high
            .saturating_sub(low)
            .min(FETCH_CAPACITY_MAX)
            .min(fitting);
        Fetched {
            entries: Vec::with_capacity(usize::try_from(capacity).unwrap_or(0)),
            next: low,
            high,
            bytes: 0,
            bytes_max,
            full: false,
            is_from_memory: true,
        }
    }

    /// Adds an entry unless it exceeds the size limit. Returns whether another one may fit.
    #[inline]
    fn push(&mut self, entry: Entry) -> bool {
        if self.bytes_max < u64::MAX {
            self.bytes = self.bytes.saturating_add(entry.size());
        }
        if self.entries.is_empty() || self.bytes <= self.bytes_max {
            self.entries.push(entry);
            self.next += 1;
        }
        // No entry has the size 0, because its index counts.
        self.full = self.bytes >= self.bytes_max;
        !self.full
    }

    /// Adds the cached entries from `next` on. Returns the range before the first cached entry that
    /// has to be read from RocksDB, which is empty if the read is complete.
    fn take_cached(&mut self, cache: &EntryCache) -> Range<u64> {
        if self.full || self.next >= self.high {
            return self.next..self.next;
        }
        let held = cache.visit(self.next, |entry| self.push(entry) && self.next < self.high);
        if held {
            return self.next..self.next;
        }
        let cached_from = cache.first_index().filter(|first| *first > self.next);
        self.next..cached_from.map_or(self.high, |first| first.min(self.high))
    }
}
