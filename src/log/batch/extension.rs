//! The fast path for *extensions*, the most frequent writes. An extension appends entries of the
//! log's last term at the end of the log, and may raise the commit index.
//!
//! An extension needs no copy of the group's state and few checks, and so takes fewer instructions
//! than the general path, a [`draft`](super::draft). [`end_after`] compares the write with
//! the state, and [`encode`] then encodes it without access to the state.
//!
//! Gain: an append of one entry takes 12 % fewer instructions with one group, and 18 % fewer with
//! 128. On a RAM disk, they reach 1.1 and 1.2 times the rate. A general path with the same cached
//! keys and hand-encoded records still took 9 % more instructions for one group.
//!
//! Invariants:
//! 1. The fast path refuses nothing. Any write that might be invalid is left to the general path,
//!    before the fast path has added any of it to the buffer.
//! 2. Both paths produce the same bytes and the same state. Builds with debug assertions
//!    [compare](super::comparison) them in every write.

use super::buffer::WriteBuffer;
use super::checks::{INDEX_MAX, has_same_term_and_vote, is_conf_change};
use super::encoded::{AppendedRun, Effect, Update};
use super::request::Write;
use crate::commit::demand::SyncNeed;
use crate::db::Db;
use crate::error::Result;
use crate::format::keys::Meta;
use crate::format::limits::check_len;
use crate::format::progress::Progress;
use crate::format::record::{self, EncodedIndex, HardState, LastIndex};
use crate::format::write_batch::{EntryOp, PutKey, StateChange};
use crate::log::entry_cache::ByteRanges;
use crate::log::group_state::GroupState;

/// The keys that the extensions of one group write. They are encoded once and then reused.
pub(crate) struct ExtensionKeys {
    pub(super) group: u64,
    entry: PutKey,
    /// `None` if the writer stores the group's progress.
    states: Option<Box<StateKeys>>,
}

struct StateKeys {
    last_index: PutKey,
    hard_state: PutKey,
    uncommit_index: PutKey,
}

impl ExtensionKeys {
    pub(crate) fn new(db: &Db, group: u64) -> Self {
        let state_keys = || StateKeys {
            last_index: db.records().meta_key(group, Meta::LastIndex),
            hard_state: db.records().meta_key(group, Meta::HardState),
            uncommit_index: db.records().meta_key(group, Meta::UncommitIndex),
        };
        ExtensionKeys {
            group,
            entry: db.layout().entry_key(group),
            states: (!db.layout().packs_progress(group)).then(|| Box::new(state_keys())),
        }
    }
}

/// The end of a log after an extension.
pub(crate) struct LogEnd {
    /// The last index before the extension.
    unchanged_up_to: u64,
    last: LastIndex,
    /// `None` unless the write raises the commit index.
    hard_state: Option<HardState>,
}

/// The state records that an extension puts, with their keys.
struct StatePuts<'k> {
    keys: &'k StateKeys,
    last_index: EncodedIndex,
    /// The hard state and the uncommit index, if the write raises the commit index.
    commit: Option<[EncodedIndex; 2]>,
}

impl<'k> StatePuts<'k> {
    #[inline(always)]
    fn new(group: u64, keys: &'k StateKeys, end: &LogEnd) -> Self {
        let commit_records = |state: &HardState| {
            let uncommit_index = EncodedIndex::uncommit(group, state.commit + 1);
            [EncodedIndex::hard_state(group, state), uncommit_index]
        };
        StatePuts {
            keys,
            last_index: EncodedIndex::last(group, &end.last),
            commit: end.hard_state.as_ref().map(commit_records),
        }
    }

    /// Visits the puts in the same order as the general path makes them.
    #[inline(always)]
    fn for_each(&self, mut visit: impl FnMut(Meta, &PutKey, &[u8])) {
        let keys = self.keys;
        visit(Meta::LastIndex, &keys.last_index, self.last_index.bytes());
        if let Some([hard_state, uncommit]) = &self.commit {
            visit(Meta::HardState, &keys.hard_state, hard_state.bytes());
            visit(Meta::UncommitIndex, &keys.uncommit_index, uncommit.bytes());
        }
    }
}

/// Returns the end of the log after `write`, or `None` if the write is not an extension. Only the
/// indexes of the first and the last entry are checked here; [`encode`] checks each entry.
#[inline(always)]
pub(crate) fn end_after(state: &GroupState, write: &Write<'_>) -> Option<LogEnd> {
    let first = write.entries.first()?;
    let last = write.entries.last()?;
    let old = &state.hard_state;
    let new = write.hard_state.as_ref().unwrap_or(old);
    let end = LastIndex {
        last_index: last.index,
        last_term: state.terms.last_term(),
        commit: old.commit.max(new.commit).max(write.commit.unwrap_or(0)),
    };

    // The first write of a group has to store all state records, which an extension does not do. A
    // last term above 0 proves that the group has had that write.
    let is_extension = write.rare_parts.is_none()
        && has_same_term_and_vote(old, new)
        && first.index == state.last_index() + 1
        && end.last_term != 0
        && !state.lacks_term_of_started_node()
        && end.commit <= end.last_index
        && end.last_index <= INDEX_MAX;
    if !is_extension {
        return None;
    }

    let hard_state = if end.commit > old.commit {
        Some(HardState {
            commit: end.commit,
            ..*old
        })
    } else {
        None
    };
    Some(LogEnd {
        unchanged_up_to: state.last_index(),
        last: end,
        hard_state,
    })
}

/// Adds an extension to `buffer`. `end` must be the result of [`end_after`] for this write.
///
/// Returns `None` if the write needs the general path after all: an entry is invalid, has another
/// term, or is a configuration change. No entry is compressed.
#[inline(always)]
pub(super) fn encode(
    db: &Db,
    keys: &mut ExtensionKeys,
    buffer: &mut WriteBuffer,
    write: &Write<'_>,
    end: &LogEnd,
) -> Result<Option<Effect>> {
    let group = keys.group;
    let entries = &*write.entries;

    let last = &end.last;
    let state_keys = keys.states.as_deref();
    let state_puts = state_keys.map(|keys| StatePuts::new(group, keys, end));

    // The first pass checks the entries and computes the exact size of their changes.
    let unchanged_up_to = end.unchanged_up_to;
    let mut previous_index = unchanged_up_to;
    let mut batch_len = 0;
    if let Some(puts) = &state_puts {
        puts.for_each(|_, key, record| batch_len += key.put_len(record.len()));
    }
    for entry in entries {
        let len = record::entry_len(entry, None);
        if previous_index.checked_add(1) != Some(entry.index)
            || entry.term != last.last_term
            || is_conf_change(entry)
            || check_len("record", len).is_err()
        {
            return Ok(None);
        }
        previous_index = entry.index;
        batch_len += keys.entry.put_len(len);
    }

    // The second pass encodes them.
    let changes = buffer.begin_part(batch_len);
    let puts_start = changes.position();
    let mut byte_ranges = ByteRanges::with_capacity(entries.len());

    // The key of an entry contains the number of its segment, which may have changed since the last
    // write.
    db.records().update_entry_key(&mut keys.entry, group);
    for entry in entries {
        keys.entry.set_index(entry.index);
        let encode = |out: &mut Vec<u8>| record::append_entry(group, entry, None, out);
        let len = record::entry_len(entry, None);
        byte_ranges.push(changes.put(&keys.entry, len, encode)?);
    }

    // Note in the batch which entries it appends, so that the thread that writes it can update the
    // segment map.
    let op = EntryOp::Append {
        key_end: keys.entry.key_end(),
    };
    changes.list_entries(
        group,
        unchanged_up_to + 1..last.last_index + 1,
        op,
        puts_start,
    );

    // Each change of the states is noted too, so that the writer can update their copy in memory.
    match &state_puts {
        Some(puts) => puts.for_each(|meta, key, record| {
            let place = changes.put_bytes(key, record);
            db.records().list_meta(changes, group, meta, place);
        }),
        None => {
            let progress = Progress {
                last_index: last.last_index,
                commit: last.commit,
            };
            changes.list_state(group, StateChange::Advance(progress));
        }
    }

    Ok(Some(Effect {
        unchanged_up_to,
        // Entries always need this sync, so `must_sync` adds nothing.
        sync: SyncNeed::ByPolicy,
        update: Update::Extend {
            run: AppendedRun::new(unchanged_up_to + 1, byte_ranges),
            commit: last.commit,
        },
    }))
}
