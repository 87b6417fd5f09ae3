//! The most frequent write: entries of the last term at the end of the log, perhaps with a higher
//! commit index.
//!
//! An extension needs no copy of the group's state and few checks, and so takes fewer instructions
//! than [`stage`](super::stage).
//!
//! Invariants:
//! 1. An extension refuses nothing. Any write that might be invalid is left to `stage`.
//! 2. Its bytes and its effect equal those of `stage`. Builds with debug assertions compare them in
//!    every write.

use std::sync::Arc;

use super::{Effect, INDEX_MAX, Staged, Sync, Write, is_conf_change};
use crate::format::keys::Meta;
use crate::format::record::{self, EncodedIndex, HardState, LastIndex};
use crate::format::write_batch::{BatchEncoder, EntryOp, HEADER_LEN, Joined, PutKey};
use crate::log::entry_cache::Places;
use crate::log::group_state::GroupState;
use crate::rocks::db::Db;
use crate::rocks::records::check_len;

/// The keys of a group's extensions.
pub(crate) struct Keys {
    group: u64,
    entry: PutKey,
    last_index: PutKey,
    hard_state: PutKey,
    uncommit_index: PutKey,
}

impl Keys {
    pub(crate) fn new(db: &Db, group: u64) -> Self {
        Keys {
            group,
            entry: db.records.entry_key(group),
            last_index: db.records.meta_key(group, Meta::LastIndex),
            hard_state: db.records.meta_key(group, Meta::HardState),
            uncommit_index: db.records.meta_key(group, Meta::UncommitIndex),
        }
    }
}

/// The end of a log after an extension.
pub(crate) struct End {
    last: LastIndex,
    /// `None` unless the write raises the commit index.
    hard_state: Option<HardState>,
}

/// Returns the end of the log after `write`, if that only extends it. [`stage`] checks the entries
/// between the first and the last one.
#[inline]
pub(crate) fn end_after(state: &GroupState, write: &Write<'_>) -> Option<End> {
    let (first, last) = write.entries.first().zip(write.entries.last())?;
    let old = &state.hard_state;
    let new = write.hard_state.as_ref().unwrap_or(old);
    let end = LastIndex {
        last_index: last.index,
        last_term: state.terms.last_term(),
        commit: old.commit.max(new.commit).max(write.commit.unwrap_or(0)),
    };
    // A last term above 0 also proves that the group has its other records.
    let extends = write.rest.is_none()
        && (new.term, new.vote) == (old.term, old.vote)
        && first.index == state.last_index() + 1
        && end.last_term != 0
        && (end.commit..=INDEX_MAX).contains(&end.last_index);
    extends.then_some(End {
        hard_state: (end.commit > old.commit).then_some(HardState {
            commit: end.commit,
            ..*old
        }),
        last: end,
    })
}

/// Encodes a write whose end [`end_after`] has returned. Returns `None` if an entry is invalid, of
/// another term, a configuration change, or to be compressed.
#[inline]
pub(crate) fn stage(db: &Db, keys: &mut Keys, write: &Write<'_>, end: &End) -> Option<Staged> {
    let (group, entries) = (keys.group, &*write.entries);
    let committed = end.hard_state.as_ref().map(|state| {
        (
            EncodedIndex::hard_state(group, state),
            EncodedIndex::uncommit(group, state.commit + 1),
        )
    });
    let end = &end.last;
    let last_index = EncodedIndex::last(group, end);
    let last_index = last_index.bytes();
    let kept_last = entries.first()?.index - 1;
    let (mut index, mut bytes) = (kept_last, keys.last_index.put_len(last_index.len()));
    if let Some((state, uncommit)) = &committed {
        bytes += keys.hard_state.put_len(state.bytes().len())
            + keys.uncommit_index.put_len(uncommit.bytes().len());
    }
    for entry in entries {
        let len = record::entry_len(entry, None);
        index = index.checked_add(1)?;
        if (entry.index, entry.term) != (index, end.last_term)
            || is_conf_change(entry)
            || db.records.compresses(entry)
        {
            return None;
        }
        check_len("record", len).ok()?;
        bytes += keys.entry.put_len(len);
    }
    // Without spare capacity, the batch takes the buffer over without another allocation.
    let mut changes = BatchEncoder::with_capacity(bytes);
    let mut places = Places::with_capacity(entries.len());
    db.records.update_entry_key(&mut keys.entry, group);
    for entry in entries {
        keys.entry.set_index(entry.index);
        let encode = |out: &mut Vec<u8>| record::append_entry(group, entry, None, out);
        let len = record::entry_len(entry, None);
        places.push(changes.put(&keys.entry, len, encode).ok()?);
    }
    let op = EntryOp::Append {
        key_end: keys.entry.key_end(),
    };
    changes.list_entries(group, kept_last + 1..end.last_index + 1, op, HEADER_LEN);
    let mut put = |key, meta, record| {
        let place = changes.put_bytes(key, record);
        db.records.list_meta(&mut changes, group, meta, place);
    };
    put(&keys.last_index, Meta::LastIndex, last_index);
    if let Some((state, uncommit)) = &committed {
        put(&keys.hard_state, Meta::HardState, state.bytes());
        put(&keys.uncommit_index, Meta::UncommitIndex, uncommit.bytes());
    }
    Some(Staged {
        changes: Arc::new(changes.finish()),
        sync: Sync::ByPolicy,
        is_empty: false,
        kept_last,
        effect: Effect::Extend(places, end.commit),
    })
}

/// Returns whether invariant 2 holds for `staged`, the extension of `state` by `write`.
pub(crate) fn equals_general(
    db: &Db,
    keys: &Keys,
    state: &GroupState,
    write: &Write<'_>,
    staged: &Staged,
) -> bool {
    let Ok(general) = super::stage(db, keys.group, state, write) else {
        return false;
    };
    let (Effect::Extend(places, _), Effect::Replace(effect)) = (&staged.effect, &general.effect)
    else {
        return false;
    };
    // The keys differ if another writer has begun a segment between the two encodings, so this
    // compares the bytes that the writer would pass to RocksDB.
    let segment = db.records.latest_segment();
    let summary = |of: &Staged| {
        (
            bytes_in_segment(of, segment),
            of.sync,
            of.is_empty,
            of.kept_last,
            of.next(state),
        )
    };
    summary(staged) == summary(&general)
        && staged.changes.states().eq(general.changes.states())
        && staged.changes.entries() == general.changes.entries()
        && effect.appended.as_slice() == [(staged.kept_last + 1, places.clone())]
}

/// Returns the batch of a write with all of its entries in this segment.
fn bytes_in_segment(staged: &Staged, segment: Option<u64>) -> Vec<u8> {
    let Some(segment) = segment else {
        return staged.changes.bytes().to_vec();
    };
    let mut buffer = Vec::new();
    let mut joined = Joined::new(&mut buffer);
    let mut rest = joined.begin(&staged.changes);
    for change in staged.changes.entries() {
        joined.add_through(&mut rest, change, segment, drop);
    }
    joined.finish(rest);
    joined.bytes().to_vec()
}
