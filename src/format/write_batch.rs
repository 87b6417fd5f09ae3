//! Encodes the changes of an atomic write in the format of RocksDB's write batch. Pure.
//!
//! RocksDB copies these bytes to its WAL, so the format is as stable as that of the log
//! (`db/write_batch.cc`):
//!
//! ```text
//! batch    sequence number: 8, zero before the write | count of records: 4 | records
//! put      tag of the column family | key length: varint | key | value length: varint | value
//! ```
//!
//! Integers of fixed length are little-endian. Encoding puts here saves a copy of each value and a
//! call through RocksDB's C interface, which took a third of the time of an append. Encoded batches
//! can also be joined, which that interface does not support. Deletions and the application's
//! changes are copied from batches that RocksDB encoded.

use std::borrow::Borrow;
use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::error::Result;
use crate::format::keys::{self, Meta};

/// The length of sequence number and count, in bytes.
pub(crate) const HEADER_LEN: usize = 12;

/// The bytes before the key length of a put to one column family. They are taken from a batch that
/// RocksDB encoded, so that this module needs to know neither tags nor ids of column families.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PutTag(Vec<u8>);

impl PutTag {
    /// Extracts the tag from a batch of RocksDB's whose only record is a put of `key` with an empty
    /// value. Returns `None` if the layout is unknown.
    pub(crate) fn learn(batch: &[u8], key: &[u8]) -> Option<Self> {
        let mut tail = Vec::new();
        put_varint(&mut tail, key.len());
        tail.extend_from_slice(key);
        put_varint(&mut tail, 0);
        let (header, record) = batch.split_first_chunk::<HEADER_LEN>()?;
        let tag = record.strip_suffix(tail.as_slice())?;
        let one_record = header.ends_with(&1u32.to_le_bytes());
        (one_record && !tag.is_empty()).then(|| PutTag(tag.to_vec()))
    }

    /// Returns the bytes of a put up to the end of its key, which is shorter than 4 GiB.
    #[inline]
    pub(crate) fn with_key(&self, key: &[u8]) -> PutKey {
        let mut bytes = SmallVec::from_slice(&self.0);
        for_varint(key.len() as u64, |byte| bytes.push(byte));
        bytes.extend_from_slice(key);
        PutKey(bytes)
    }
}

/// The tag, the key length and the key of a put. The entries of a write share one.
pub(crate) struct PutKey(SmallVec<[u8; 64]>);

impl PutKey {
    /// Returns the position in a put at which its key ends.
    #[inline]
    pub(crate) fn key_end(&self) -> u8 {
        debug_assert!(
            self.0.len() <= u8::MAX.into(),
            "only for the keys of entries"
        );
        self.0.len() as u8
    }

    /// Returns the length of a put with a value of `len` bytes.
    #[inline]
    pub(crate) fn put_len(&self, len: usize) -> usize {
        self.0.len() + prost::length_delimiter_len(len) + len
    }

    /// Replaces the segment in the key of an entry of `group`.
    #[inline]
    pub(crate) fn set_segment(&mut self, group: u64, segment: u64) {
        keys::set_segment(&mut self.0, group, segment);
    }

    /// Replaces the index in the key of an entry.
    #[inline]
    pub(crate) fn set_index(&mut self, index: u64) {
        keys::set_index(&mut self.0, index);
    }
}

/// A change of one of [`Meta::STATES`].
#[derive(Clone, Debug)]
pub(crate) struct StateChange {
    pub group: u64,
    pub meta: Meta,
    /// The position of the new record in the batch; `None` for a deletion.
    pub place: Option<Range<usize>>,
}

/// A change of a group's entries, from which the writer derives those of the segment map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryChange {
    pub group: u64,
    pub indexes: Range<u64>,
    pub op: EntryOp,
    /// The position of its puts in the batch. It is empty for a change without any.
    place: Range<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryOp {
    /// Puts with this [`PutKey::key_end`], in a write that keeps the last index equal to the end of
    /// the log.
    Append {
        key_end: u8,
    },
    /// Any other puts.
    Put {
        key_end: u8,
    },
    Delete,
    /// The last index changes without the entries.
    #[cfg_attr(
        not(feature = "tools"),
        allow(dead_code, reason = "only tools do this")
    )]
    Close,
}

type EntryChanges = SmallVec<[EntryChange; 1]>;

/// Most writes change only the last index, the hard state and the uncommit index.
type StateChanges = SmallVec<[StateChange; 3]>;

/// A builder of the encoded changes of one atomic write.
///
/// Invariant: `bytes` is a valid batch except for the count in its header, which
/// [`finish`](Self::finish) sets to `count`.
#[derive(Debug)]
pub(crate) struct BatchEncoder {
    bytes: Vec<u8>,
    count: u32,
    has_deletions: bool,
    range_deletions: u32,
    states: StateChanges,
    entries: EntryChanges,
}

impl Default for BatchEncoder {
    fn default() -> Self {
        BatchEncoder::with_capacity(0)
    }
}

impl BatchEncoder {
    /// Returns an empty batch with capacity for `bytes` bytes of records.
    #[inline]
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_LEN + bytes);
        bytes.extend_from_slice(&[0; HEADER_LEN]);
        BatchEncoder {
            bytes,
            count: 0,
            has_deletions: false,
            range_deletions: 0,
            states: SmallVec::new(),
            entries: SmallVec::new(),
        }
    }

    /// Adds a put and returns the position of its value. `encode` appends the value, which has
    /// `len` bytes. The caller ensures that it is shorter than 4 GiB.
    ///
    /// # Errors
    /// The error of `encode`. The batch is incomplete and must be dropped.
    #[inline(always)]
    pub(crate) fn put(
        &mut self,
        key: &PutKey,
        len: usize,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<()>,
    ) -> Result<Range<usize>> {
        self.bytes.extend_from_slice(&key.0);
        put_varint(&mut self.bytes, len);
        let start = self.bytes.len();
        encode(&mut self.bytes)?;
        debug_assert_eq!(self.bytes.len() - start, len, "wrong value length");
        self.count += 1;
        Ok(start..self.bytes.len())
    }

    /// Adds a put of a value that is shorter than 4 GiB, and returns the position of the value.
    #[inline(always)]
    pub(crate) fn put_bytes(&mut self, key: &PutKey, value: &[u8]) -> Range<usize> {
        self.bytes.extend_from_slice(&key.0);
        put_varint(&mut self.bytes, value.len());
        self.bytes.extend_from_slice(value);
        self.count += 1;
        self.bytes.len() - value.len()..self.bytes.len()
    }

    /// Lists a put or deletion that was just added for [`EncodedBatch::states`].
    #[inline]
    pub(crate) fn list_state(&mut self, change: StateChange) {
        self.states.push(change);
    }

    /// Returns the position of the next record.
    #[inline]
    pub(crate) fn position(&self) -> usize {
        self.bytes.len()
    }

    /// Lists a change for [`EncodedBatch::entries`]. Its puts are the records from position `start`
    /// on.
    #[inline]
    pub(crate) fn list_entries(
        &mut self,
        group: u64,
        indexes: Range<u64>,
        op: EntryOp,
        start: usize,
    ) {
        let place = start..self.bytes.len();
        match self.entries.last_mut() {
            Some(last)
                if (last.group, last.op, last.indexes.end, last.place.end)
                    == (group, op, indexes.start, start) =>
            {
                (last.indexes.end, last.place.end) = (indexes.end, place.end);
            }
            _ => self.entries.push(EntryChange {
                group,
                indexes,
                op,
                place,
            }),
        }
    }

    /// Returns the group of each listed change.
    #[cfg(any(test, feature = "tools"))]
    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> {
        let states = self.states.iter().map(|change| change.group);
        states.chain(self.entries.iter().map(|change| change.group))
    }

    /// Returns a batch with the records of an encoded one.
    pub(crate) fn of(batch: &[u8]) -> Self {
        let mut changes = BatchEncoder::with_capacity(batch.len());
        changes.append(batch);
        changes
    }

    /// Adds the records of an encoded batch.
    pub(crate) fn append(&mut self, batch: &[u8]) {
        if let Some((header, records)) = batch.split_first_chunk::<HEADER_LEN>() {
            self.count += count_of(header);
            self.bytes.extend_from_slice(records);
        }
    }

    /// Adds an encoded batch that deletes one range of raft records.
    pub(crate) fn append_range_deletion(&mut self, batch: &[u8]) {
        self.range_deletions += 1;
        self.append_deletion(batch);
    }

    /// Adds an encoded batch that deletes raft records.
    pub(crate) fn append_deletion(&mut self, batch: &[u8]) {
        self.has_deletions = true;
        self.append(batch);
    }

    /// Returns unused memory.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
    }

    /// Completes the batch.
    #[inline]
    pub(crate) fn finish(mut self) -> EncodedBatch {
        set_count(&mut self.bytes, self.count);
        let listed = usize::from(self.states.spilled()) * self.states.capacity();
        let entries = usize::from(self.entries.spilled()) * self.entries.capacity();
        let capacity = self.bytes.capacity()
            + listed * size_of::<StateChange>()
            + entries * size_of::<EntryChange>();
        let bytes = self.bytes.into();
        EncodedBatch {
            bytes,
            capacity,
            has_deletions: self.has_deletions,
            range_deletions: self.range_deletions,
            states: self.states,
            entries: self.entries,
        }
    }
}

/// The encoded changes of one atomic write.
#[derive(Debug)]
pub(crate) struct EncodedBatch {
    bytes: Bytes,
    capacity: usize,
    /// Whether the batch deletes raft records.
    pub has_deletions: bool,
    /// The number of its deletions that cover a range.
    pub range_deletions: u32,
    states: StateChanges,
    entries: EntryChanges,
}

impl EncodedBatch {
    /// Returns the batch in RocksDB's format. Slices share its memory.
    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the changed states in order: group, kind and the new record, or `None` for a
    /// deletion.
    pub(crate) fn states(&self) -> impl Iterator<Item = (u64, Meta, Option<&[u8]>)> {
        self.states.iter().map(|change| {
            let record = change.place.clone().and_then(|place| self.bytes.get(place));
            (change.group, change.meta, record)
        })
    }

    /// Returns the changes of entries in order.
    #[inline]
    pub(crate) fn entries(&self) -> &[EntryChange] {
        &self.entries
    }

    /// Returns the memory that the batch occupies, in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }
}

/// Returns one batch with the records of all `batches`, in order.
pub(crate) fn join(batches: &[impl Borrow<EncodedBatch>]) -> EncodedBatch {
    let batches = batches.iter().map(Borrow::borrow);
    let bytes = batches.clone().map(|batch| batch.bytes.len());
    let mut joined = BatchEncoder::with_capacity(bytes.sum());
    joined.entries.reserve_exact(batches.len());
    let states = batches.clone().map(|batch| batch.states.len());
    joined.states.reserve_exact(states.sum());
    for batch in batches {
        let shift = joined.bytes.len() - HEADER_LEN;
        let shifted = |at: &Range<usize>| at.start + shift..at.end + shift;
        for change in &batch.states {
            let place = change.place.as_ref().map(shifted);
            joined.states.push(StateChange { place, ..*change });
        }
        for change in &batch.entries {
            let place = shifted(&change.place);
            joined.entries.push(EntryChange {
                place,
                ..change.clone()
            });
        }
        joined.append(&batch.bytes);
        joined.has_deletions |= batch.has_deletions;
        joined.range_deletions += batch.range_deletions;
    }
    joined.finish()
}

/// The batch that the writer passes to RocksDB: those of several writes, with records inserted
/// between theirs.
pub(crate) struct Joined<'a> {
    bytes: &'a mut Vec<u8>,
    /// A prefix of the first batch, which stands in for `bytes` until a change makes a copy
    /// necessary.
    uncopied: Option<&'a [u8]>,
    count: u32,
    pub range_deletions: u32,
    /// Whether the batch deletes or replaces entries in segments.
    pub deletes_entries: bool,
    /// Whether any other raft record is deleted.
    pub deletes_records: bool,
}

/// A batch, and the position up to which it is copied.
pub(crate) struct Rest<'a>(&'a [u8], usize);

impl<'a> Joined<'a> {
    /// Replaces the content of `bytes`.
    pub(crate) fn new(bytes: &'a mut Vec<u8>) -> Self {
        bytes.clear();
        Joined {
            bytes,
            uncopied: Some(&[0; HEADER_LEN]),
            count: 0,
            range_deletions: 0,
            deletes_entries: false,
            deletes_records: false,
        }
    }

    /// Begins to copy a batch; [`Joined::finish`] has to follow.
    #[inline]
    pub(crate) fn begin(&mut self, batch: &'a EncodedBatch) -> Rest<'a> {
        if self.count > 0 {
            self.copied();
        }
        self.count += batch.bytes.first_chunk().map_or(0, count_of);
        self.range_deletions += batch.range_deletions;
        self.deletes_records |= batch.has_deletions;
        Rest(&batch.bytes, HEADER_LEN)
    }

    #[inline]
    fn copied(&mut self) -> &mut Vec<u8> {
        if let Some(start) = self.uncopied.take() {
            self.bytes.extend_from_slice(start);
        }
        self.bytes
    }

    #[inline]
    fn advance(&mut self, rest: &mut Rest<'a>, end: usize) {
        match &mut self.uncopied {
            Some(start) => *start = rest.0.get(..end).unwrap_or_default(),
            None => self
                .bytes
                .extend_from_slice(rest.0.get(rest.1..end).unwrap_or_default()),
        }
        rest.1 = end;
    }

    /// Adds the records up to the end of `change`, with its puts in this segment. Visits the length
    /// of each value.
    #[inline]
    pub(crate) fn add_through(
        &mut self,
        rest: &mut Rest<'a>,
        change: &EntryChange,
        segment: u64,
        mut visit: impl FnMut(usize),
    ) {
        self.advance(rest, change.place.end);
        let (EntryOp::Append { key_end } | EntryOp::Put { key_end }) = change.op else {
            return;
        };
        let mut puts = rest.0.get(change.place.clone()).unwrap_or_default();
        while let Some(key) = puts.split_off(..usize::from(key_end)) {
            if keys::has_other_segment(key, change.group, segment) {
                let copy = self.copied();
                let through_key = copy.len().saturating_sub(puts.len());
                let key = copy.get_mut(..through_key).unwrap_or_default();
                keys::set_segment(key, change.group, segment);
            }
            visit(take_field(&mut puts).map_or(0, <[u8]>::len));
        }
    }

    #[inline]
    pub(crate) fn finish(&mut self, mut rest: Rest<'a>) {
        let end = rest.0.len();
        self.advance(&mut rest, end);
    }

    /// Adds the records of a batch that RocksDB has encoded.
    pub(crate) fn append(&mut self, batch: &[u8]) {
        if let Some((header, records)) = batch.split_first_chunk::<HEADER_LEN>() {
            self.count += count_of(header);
            self.copied().extend_from_slice(records);
        }
    }

    /// Returns the batch in RocksDB's format.
    pub(crate) fn bytes(&mut self) -> &[u8] {
        set_count(self.bytes, self.count);
        self.uncopied.unwrap_or(self.bytes)
    }
}

#[inline]
fn take_varint(bytes: &mut &[u8]) -> Option<usize> {
    let value = prost::encoding::decode_varint(bytes).ok()?;
    usize::try_from(value).ok()
}

/// Takes a length and as many bytes.
#[inline]
fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(bytes)?;
    bytes.split_off(..len)
}

fn set_count(batch: &mut [u8], count: u32) {
    if let Some([.., c0, c1, c2, c3]) = batch.first_chunk_mut::<HEADER_LEN>() {
        [*c0, *c1, *c2, *c3] = count.to_le_bytes();
    }
}

fn count_of(header: &[u8; HEADER_LEN]) -> u32 {
    let [.., c0, c1, c2, c3] = *header;
    u32::from_le_bytes([c0, c1, c2, c3])
}

#[inline]
fn put_varint(out: &mut Vec<u8>, value: usize) {
    for_varint(value as u64, |byte| out.push(byte));
}

/// Passes the bytes of a varint to `push`: seven bits each, lowest first.
#[inline]
pub(super) fn for_varint(mut value: u64, mut push: impl FnMut(u8)) {
    while value >= 0x80 {
        push(value as u8 | 0x80);
        value >>= 7;
    }
    push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(changes: &mut BatchEncoder, key: &[u8], value: &[u8]) -> Range<usize> {
        let tag = PutTag(vec![1]);
        let encode = |out: &mut Vec<u8>| {
            out.extend_from_slice(value);
            Ok(())
        };
        changes
            .put(&tag.with_key(key), value.len(), encode)
            .unwrap()
    }

    #[test]
    fn put_returns_the_position_of_its_value() {
        let mut changes = BatchEncoder::default();
        put(&mut changes, b"a", b"");
        let place = put(&mut changes, b"key", &[7; 300]);
        let batch = changes.finish();
        assert_eq!(batch.bytes()[place], [7; 300]);
        assert_eq!(batch.bytes()[8..12], [2, 0, 0, 0]);
        assert_eq!(batch.bytes()[12..16], [1, 1, b'a', 0]);
        assert_eq!(batch.bytes()[16..23], [1, 3, b'k', b'e', b'y', 0xac, 0x02]);
    }

    #[test]
    fn join_keeps_all_records_in_order() {
        let batch = |key: &[u8]| {
            let mut changes = BatchEncoder::default();
            put(&mut changes, key, b"v");
            changes.finish()
        };
        let all = [batch(b"a"), BatchEncoder::default().finish(), batch(b"bc")];
        let joined = join(&all);
        let mut expected = BatchEncoder::default();
        put(&mut expected, b"a", b"v");
        put(&mut expected, b"bc", b"v");
        assert_eq!(joined.bytes(), expected.finish().bytes());
        let mut reused = vec![7; 99];
        let mut copied = Joined::new(&mut reused);
        for batch in &all {
            let rest = copied.begin(batch);
            copied.finish(rest);
        }
        assert_eq!(joined.bytes(), copied.bytes());
    }

    #[test]
    fn entries_are_copied_only_to_correct_their_segment() {
        let encoded = |segment| {
            let mut changes = BatchEncoder::default();
            for index in 1..3 {
                let (key, start) = (
                    keys::entry_in_segment(segment, 7, index),
                    changes.position(),
                );
                put(&mut changes, &key, b"entry");
                let key_end = PutTag(vec![1]).with_key(&key).key_end();
                changes.list_entries(7, index..index + 1, EntryOp::Append { key_end }, start);
            }
            put(&mut changes, b"state", b"v");
            changes.finish()
        };
        for (segment, is_copied) in [(4, false), (5, true)] {
            let (batch, mut buffer) = (encoded(4), Vec::new());
            let mut joined = Joined::new(&mut buffer);
            let mut rest = joined.begin(&batch);
            joined.add_through(&mut rest, &batch.entries()[0], segment, drop);
            joined.finish(rest);
            assert_eq!(encoded(segment).bytes(), joined.bytes());
            assert_eq!(!buffer.is_empty(), is_copied);
        }
    }

    #[test]
    fn join_keeps_the_changed_states() {
        let meta = Meta::LastIndex;
        let batch = |group, value: Option<&[u8]>| {
            let mut changes = BatchEncoder::default();
            let place = value.map(|value| put(&mut changes, b"key", value));
            changes.list_state(StateChange { group, meta, place });
            changes.finish()
        };
        let all: [(u64, Option<&[u8]>); 3] = [(1, Some(b"a")), (2, None), (3, Some(b"bc"))];
        let joined = join(&all.map(|(group, value)| batch(group, value)));
        let expected = all.map(|(group, value)| (group, meta, value));
        assert!(joined.states().eq(expected));
    }

    #[test]
    fn put_tag_is_not_taken_from_an_unknown_layout() {
        let mut changes = BatchEncoder::default();
        put(&mut changes, b"key", b"");
        let batch = changes.finish();
        let learnt = PutTag::learn(batch.bytes(), b"key");
        assert_eq!(learnt, Some(PutTag(vec![1])));
        assert_eq!(PutTag::learn(batch.bytes(), b"kez"), None);
        assert_eq!(PutTag::learn(&batch.bytes()[..11], b"key"), None);
        let mut two = BatchEncoder::default();
        two.append(batch.bytes());
        two.append(batch.bytes());
        assert_eq!(PutTag::learn(two.finish().bytes(), b"key"), None);
    }
}
