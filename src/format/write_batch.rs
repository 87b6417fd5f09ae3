//! Encodes the changes of an atomic write in the format of RocksDB's write batch.
//!
//! RocksDB copies these bytes to its WAL, so the format (`db/write_batch.cc`) is as stable as that
//! of the WAL:
//!
//! ```text
//! batch    sequence number: 8, zero before the write | count of records: 4 | records
//! put      tag of the column family | key length: varint | key | value length: varint | value
//! log data 0x03 | length: varint | data    not counted as a record
//! ```
//!
//! Integers of fixed length are little-endian. Encoding puts here saves a copy of each value and a
//! call through RocksDB's C interface, which took a third of the time of an append. Encoded batches
//! can also be joined, which that interface does not support. Deletions and the application's
//! changes are copied from batches that RocksDB encoded.
//!
//! # Path of a write
//!
//! 1. A [`BatchEncoder`] collects the records. Next to their bytes, it lists which state
//!    records, entries and rows they change, so that later steps need not parse the whole batch.
//! 2. [`BatchEncoder::finish`] returns an immutable [`EncodedBatch`], which goes to the group
//!    commit.
//! 3. The writer builds the bytes for RocksDB with [`BatchJoiner`]. It concatenates the batches of
//!    a group commit, corrects the segment number in the keys of entries that were encoded for an
//!    earlier segment, inserts the changes of the segment map, shortens deleted ranges that
//!    overlap earlier ones, and adds the record of the groups' progress.

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::error::Result;
use crate::format::keys::{self, Meta};
use crate::format::progress::Progress;
use crate::format::row_notes::RowRun;

/// The length of a batch's header (sequence number and count of records), in bytes.
pub(crate) const HEADER_LEN: usize = 12;

/// The tag of data that RocksDB only writes to the WAL (`kTypeLogData` in `db/dbformat.h`).
const LOG_DATA_TAG: u8 = 3;

/// A batch without records.
const EMPTY_BATCH: &[u8] = &[0; HEADER_LEN];

/// The bytes with which every put to one column family begins, up to the key length.
///
/// The bytes are taken from a sample batch that RocksDB encoded, so that this module needs to know
/// neither RocksDB's record types nor the ids of column families.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PutTag(Vec<u8>);

impl PutTag {
    /// Extracts the tag from a batch of RocksDB's whose only record is a put of `key` with an empty
    /// value. Returns `None` if the layout is unknown.
    pub(crate) fn learn(batch: &[u8], key: &[u8]) -> Option<Self> {
        // The put ends with the key and the empty value. The tag is everything before them.
        let mut tail = Vec::new();
        put_varint(&mut tail, key.len());
        tail.extend_from_slice(key);
        put_varint(&mut tail, 0);

        let (header, record) = batch.split_first_chunk::<HEADER_LEN>()?;
        let tag = record.strip_suffix(tail.as_slice())?;

        let has_one_record = header.ends_with(&1u32.to_le_bytes());
        if !has_one_record || tag.is_empty() {
            return None;
        }
        Some(PutTag(tag.to_vec()))
    }

    /// Encodes a put up to the end of its key. The key must be shorter than 4 GiB.
    #[inline]
    pub(crate) fn with_key(&self, key: &[u8]) -> PutKey {
        let mut bytes = SmallVec::from(self.0.as_slice());
        for_varint(key.len() as u64, |byte| bytes.push(byte));
        bytes.extend(key);
        PutKey(bytes)
    }
}

/// The start of an encoded put: the tag, the key length and the key.
///
/// A write encodes this once for all its entries, and only replaces the index for each entry.
pub(crate) struct PutKey(SmallVec<u8, 64>);

impl PutKey {
    /// Returns the position in a put at which its key ends. Call this only for the key of an entry,
    /// which is short enough for the position to fit in a byte.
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

/// A change of the states of a group. `R` is a record, or its position in the batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StateChange<R = Range<usize>> {
    /// The batch puts a record whose kind is in [`Meta::STATES`], or deletes it if this is `None`.
    Set(Meta, Option<R>),
    /// The batch has no record of this change. The writer stores it.
    Advance(Progress),
}

/// A change of consecutive entries of a group. The writer updates the segment map accordingly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryChange {
    pub group: u64,
    pub indexes: Range<u64>,
    pub op: EntryOp,
    /// The position of the entries' puts in the batch. The range is empty if there are no puts.
    place: Range<usize>,
}

impl EntryChange {
    /// Returns the position of the change in its batch.
    #[inline]
    pub(crate) fn position(&self) -> usize {
        self.place.start
    }
}

/// The operation of an [`EntryChange`]. `key_end` is the [`PutKey::key_end`] of each of its puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryOp {
    /// Puts entries at the end of the log, in a write that also updates the last index. Their
    /// extent is open: it implicitly ends at the group's last index.
    Append { key_end: u8 },
    /// Puts entries without a matching update of the last index. Their extent has a fixed end.
    Put { key_end: u8 },
    /// Deletes entries.
    Delete,
    /// Gives the group's open extent a fixed end, because the last index is about to change while
    /// the entries stay as they are.
    #[cfg_attr(
        not(feature = "tools"),
        allow(dead_code, reason = "only tools do this")
    )]
    Close,
}

type EntryChanges = SmallVec<EntryChange, 1>;

/// Three changes need no allocation: most writes change only the last index, the hard state and the
/// uncommit index.
type StateChanges = SmallVec<(u64, StateChange), 3>;

/// A builder of the encoded changes of one atomic write.
///
/// Invariant: `bytes` is a valid batch except for the count in its header, which
/// [`finish`](Self::finish) sets to `count`.
#[derive(Debug)]
pub(crate) struct BatchEncoder {
    bytes: Vec<u8>,
    /// The number of records in `bytes`.
    count: u32,
    has_deletions: bool,
    range_deletions: u32,
    states: StateChanges,
    entries: EntryChanges,
    rows: Vec<RowRun>,
}

impl Default for BatchEncoder {
    fn default() -> Self {
        BatchEncoder::with_capacity(0)
    }
}

impl BatchEncoder {
    /// Returns an empty batch with capacity for `records_len` bytes of records.
    #[inline(always)]
    pub(crate) fn with_capacity(records_len: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_LEN + records_len);
        bytes.extend_from_slice(&[0; HEADER_LEN]);

        BatchEncoder {
            bytes,
            count: 0,
            has_deletions: false,
            range_deletions: 0,
            states: SmallVec::new(),
            entries: SmallVec::new(),
            rows: Vec::new(),
        }
    }

    /// Adds a put and returns the position of its value.
    ///
    /// `encode` must append the value, which has exactly `len` bytes and is shorter than 4 GiB.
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

    /// Notes a change of a group's states, so that [`EncodedBatch::states`] returns it.
    #[inline]
    pub(crate) fn list_state(&mut self, group: u64, change: StateChange) {
        self.states.push((group, change));
    }

    /// Returns the position of the next record.
    #[inline]
    pub(crate) fn position(&self) -> usize {
        self.bytes.len()
    }

    /// Notes a change of entries, so that [`EncodedBatch::entries`] returns it. The puts of the
    /// change are all records from position `start` to the present end of the batch.
    #[inline(always)]
    pub(crate) fn list_entries(
        &mut self,
        group: u64,
        indexes: Range<u64>,
        op: EntryOp,
        start: usize,
    ) {
        let place = start..self.bytes.len();

        // A change that directly continues the previous one is merged into it.
        if let Some(last) = self.entries.last_mut()
            && last.group == group
            && last.op == op
            && last.indexes.end == indexes.start
            && last.place.end == place.start
        {
            last.indexes.end = indexes.end;
            last.place.end = place.end;
        } else {
            self.entries.push(EntryChange {
                group,
                indexes,
                op,
                place,
            });
        }
    }

    /// Returns the group of each change that `list_state` or `list_entries` has noted. A group can
    /// occur more than once.
    #[cfg(any(test, feature = "tools"))]
    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> {
        let states = self.states.iter().map(|(group, _)| *group);
        states.chain(self.entries.iter().map(|change| change.group))
    }

    /// Returns an encoder that begins with the records of a batch in RocksDB's format.
    pub(crate) fn of(batch: &[u8]) -> Self {
        let mut changes = BatchEncoder::with_capacity(batch.len());
        changes.append(batch);
        changes
    }

    /// Adds the records of a batch in RocksDB's format. They are not parsed, so the lists of
    /// changed states and entries stay as they are.
    pub(crate) fn append(&mut self, batch: &[u8]) {
        if let Some((header, records)) = batch.split_first_chunk::<HEADER_LEN>() {
            self.count += count_of(header);
            self.bytes.extend_from_slice(records);
        }
    }

    /// Notes the places of rows that were just added, so that [`EncodedBatch::rows`] returns them.
    pub(crate) fn list_rows(&mut self, run: RowRun) {
        self.rows.push(run);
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

    /// Frees the unused capacity of the buffer.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
    }

    /// Writes the count of records to the header, and returns the immutable batch.
    #[inline(always)]
    pub(crate) fn finish(mut self) -> EncodedBatch {
        set_count(&mut self.bytes, self.count);

        let capacity = self.bytes.capacity()
            + heap_bytes(&self.states)
            + heap_bytes(&self.entries)
            + self.rows.iter().map(RowRun::capacity).sum::<usize>();
        let bytes = self.bytes.into();
        EncodedBatch {
            bytes,
            capacity,
            has_deletions: self.has_deletions,
            range_deletions: self.range_deletions,
            states: self.states,
            entries: self.entries,
            rows: self.rows,
        }
    }
}

/// Returns the heap memory of a list in bytes, which is 0 while its items are stored inline.
#[inline]
fn heap_bytes<T, const INLINE: usize>(list: &SmallVec<T, INLINE>) -> usize {
    if list.spilled() {
        list.capacity() * size_of::<T>()
    } else {
        0
    }
}

/// The encoded changes of one atomic write.
#[derive(Debug)]
pub(crate) struct EncodedBatch {
    bytes: Bytes,
    /// The heap memory of the bytes and of the lists of changes, in bytes.
    capacity: usize,
    /// Whether the batch deletes raft records.
    pub has_deletions: bool,
    /// The number of range deletions of raft records in the batch.
    pub range_deletions: u32,
    states: StateChanges,
    entries: EntryChanges,
    rows: Vec<RowRun>,
}

impl EncodedBatch {
    /// Returns the batch in RocksDB's format. Slices share its memory.
    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the changes of the states in order, each with its group.
    #[inline]
    pub(crate) fn states(&self) -> impl Iterator<Item = (u64, StateChange<&[u8]>)> {
        self.states.iter().map(|(group, change)| match change {
            StateChange::Set(meta, place) => {
                let record = place.clone().and_then(|place| self.bytes.get(place));
                (*group, StateChange::Set(*meta, record))
            }
            StateChange::Advance(progress) => (*group, StateChange::Advance(*progress)),
        })
    }

    /// Returns the changes of entries in order.
    #[inline]
    pub(crate) fn entries(&self) -> &[EntryChange] {
        &self.entries
    }

    /// Returns the changes of the application's rows in order.
    #[inline]
    pub(crate) fn rows(&self) -> &[RowRun] {
        &self.rows
    }

    /// Returns the memory that the batch occupies, in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }
}

/// Builds the batch that the writer passes to RocksDB from the batches of several writes.
///
/// For each source batch, call [`begin`](Self::begin), then [`add_through`](Self::add_through) for
/// its changes of entries in order, and then [`finish`](Self::finish). Between these calls,
/// [`append`](Self::append) can insert further records.
///
/// The bytes are copied lazily: a single batch that needs no change reaches RocksDB without a copy.
pub(crate) struct BatchJoiner<'a> {
    /// The buffer for the result. It is empty as long as `uncopied` is set.
    bytes: &'a mut Vec<u8>,
    /// The result so far, as long as it needs no copy: at first [`EMPTY_BATCH`], and then an
    /// unchanged prefix of the first batch. `None` once the result has been copied to `bytes`.
    uncopied: Option<&'a [u8]>,
    /// The number of records, including all those of the batch that is being added.
    count: u32,
    /// The number of range deletions in the batch.
    pub range_deletions: u32,
    /// The further memory that the writer needs to track the deleted ranges of rows.
    pub tracking_bytes: u64,
    /// Whether the batch deletes or replaces entries in segments.
    pub deletes_entries: bool,
    /// Whether any other raft record is deleted.
    pub deletes_records: bool,
}

/// The progress of a [`BatchJoiner`] in one of its source batches.
pub(crate) struct BatchCursor<'a> {
    batch: &'a [u8],
    /// The position of the first record that has not been added yet.
    position: usize,
}

impl<'a> BatchJoiner<'a> {
    /// Returns an empty batch that uses `bytes` as its buffer, and clears that buffer.
    pub(crate) fn new(bytes: &'a mut Vec<u8>) -> Self {
        bytes.clear();
        BatchJoiner {
            bytes,
            uncopied: Some(EMPTY_BATCH),
            count: 0,
            range_deletions: 0,
            tracking_bytes: 0,
            deletes_entries: false,
            deletes_records: false,
        }
    }

    /// Begins to add a batch. The caller must pass the returned cursor to [`BatchJoiner::finish`].
    #[inline]
    pub(crate) fn begin(&mut self, batch: &'a EncodedBatch) -> BatchCursor<'a> {
        // The records of two batches can only be combined in the buffer.
        if self.count > 0 {
            self.make_mut();
        }

        self.count += batch.bytes.first_chunk().map_or(0, count_of);
        self.range_deletions += batch.range_deletions;
        self.deletes_records |= batch.has_deletions;

        BatchCursor {
            batch: &batch.bytes,
            position: HEADER_LEN,
        }
    }

    /// Copies the result so far to the buffer unless it is there already, and returns the buffer.
    #[inline]
    fn make_mut(&mut self) -> &mut Vec<u8> {
        if let Some(prefix) = self.uncopied.take() {
            self.bytes.extend_from_slice(prefix);
        }
        self.bytes
    }

    /// Like [`make_mut`](Self::make_mut), with capacity for `len` more bytes. The buffer grows by a
    /// quarter at a time, so that a few more bytes do not double that of a large write.
    #[inline]
    fn make_mut_for(&mut self, len: usize) -> &mut Vec<u8> {
        let added_len = self.uncopied.map_or(0, <[u8]>::len) + len;
        if added_len > self.bytes.capacity() - self.bytes.len() {
            let spare_len = (self.bytes.len() + added_len) / 4;
            self.bytes.reserve_exact(added_len + spare_len);
        }
        self.make_mut()
    }

    /// Adds the bytes of the source batch from the cursor up to position `end`.
    #[inline]
    fn advance(&mut self, cursor: &mut BatchCursor<'a>, end: usize) {
        match &mut self.uncopied {
            // The result is still a prefix of the source batch, so a longer slice is enough.
            Some(prefix) => *prefix = cursor.batch.get(..end).unwrap_or_default(),
            None => {
                let records = cursor.batch.get(cursor.position..end).unwrap_or_default();
                self.bytes.extend_from_slice(records);
            }
        }
        cursor.position = end;
    }

    /// Adds the records up to the end of `change`, and sets the segment number in the keys of its
    /// puts to `segment`. Calls `on_value` for each of these puts.
    #[inline]
    pub(crate) fn add_through(
        &mut self,
        cursor: &mut BatchCursor<'a>,
        change: &EntryChange,
        segment: u64,
        mut on_value: impl FnMut(&[u8]),
    ) {
        // From here on, the result ends with the puts of the change.
        self.advance(cursor, change.place.end);
        let (EntryOp::Append { key_end } | EntryOp::Put { key_end }) = change.op else {
            return;
        };

        // All keys of the change have the same length. Each put thus consists of `key_end` bytes up
        // to the end of its key, and then a length-prefixed value.
        let mut unread_puts = cursor.batch.get(change.place.clone()).unwrap_or_default();
        while let Some(put_key) = unread_puts.split_off(..usize::from(key_end)) {
            if keys::has_other_segment(put_key, change.group, segment) {
                self.set_segment_of_key(unread_puts.len(), change.group, segment);
            }

            let value = take_field(&mut unread_puts).unwrap_or_default();
            on_value(value);
        }
    }

    /// Corrects the key of an entry that ends `bytes_after_key` before the end of the result.
    fn set_segment_of_key(&mut self, bytes_after_key: usize, group: u64, segment: u64) {
        let buffer = self.make_mut();
        let key_end = buffer.len().saturating_sub(bytes_after_key);
        let through_key = buffer.get_mut(..key_end).unwrap_or_default();
        keys::set_segment(through_key, group, segment);
    }

    /// Adds the records up to the one at `record`, and then those of `replacement` instead of it.
    pub(crate) fn replace(
        &mut self,
        cursor: &mut BatchCursor<'a>,
        record: &Range<usize>,
        replacement: &[u8],
    ) {
        self.advance(cursor, record.start);
        self.append(replacement);
        cursor.position = record.end;
        self.count -= 1;
    }

    /// Adds the remaining records of a source batch.
    #[inline]
    pub(crate) fn finish(&mut self, mut cursor: BatchCursor<'a>) {
        let end = cursor.batch.len();
        self.advance(&mut cursor, end);
    }

    /// Adds the records of a batch that RocksDB has encoded.
    pub(crate) fn append(&mut self, batch: &[u8]) {
        if let Some((header, records)) = batch.split_first_chunk::<HEADER_LEN>() {
            self.count += count_of(header);
            self.make_mut().extend_from_slice(records);
        }
    }

    /// Adds a put of a value that is shorter than 4 GiB.
    #[inline]
    pub(crate) fn put(&mut self, key: &PutKey, value: &[u8]) {
        self.count += 1;
        let buffer = self.make_mut_for(key.put_len(value.len()));
        buffer.extend_from_slice(&key.0);
        put_varint(buffer, value.len());
        buffer.extend_from_slice(value);
    }

    /// Adds data that reaches only the WAL. It takes no sequence number, and a recovery skips it.
    pub(crate) fn append_log_data(&mut self, data: &[u8]) {
        let record_len = 1 + prost::length_delimiter_len(data.len()) + data.len();
        let buffer = self.make_mut_for(record_len);
        buffer.push(LOG_DATA_TAG);
        put_varint(buffer, data.len());
        buffer.extend_from_slice(data);
    }

    /// Returns the batch in RocksDB's format.
    pub(crate) fn bytes(&mut self) -> &[u8] {
        // If nothing was copied, `set_count` does nothing to the empty buffer. The result is then a
        // single unchanged batch, whose header already has the right count.
        set_count(self.bytes, self.count);
        self.uncopied.unwrap_or(self.bytes)
    }
}

/// Removes a varint from the front of `bytes`, and returns its value.
#[inline]
fn take_varint(bytes: &mut &[u8]) -> Option<usize> {
    let value = prost::encoding::decode_varint(bytes).ok()?;
    usize::try_from(value).ok()
}

/// Removes a length-prefixed field from the front of `bytes`, and returns its content.
#[inline]
fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(bytes)?;
    bytes.split_off(..len)
}

/// Sets the count of records in the header of a batch. Does nothing if there is no header.
fn set_count(batch: &mut [u8], count: u32) {
    if let Some([.., c0, c1, c2, c3]) = batch.first_chunk_mut::<HEADER_LEN>() {
        [*c0, *c1, *c2, *c3] = count.to_le_bytes();
    }
}

/// Returns the count of records in the header of a batch.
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

    /// Adds a put whose tag is the single byte 1, and returns the position of its value.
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
        // The header ends with the count of records.
        assert_eq!(batch.bytes()[8..12], [2, 0, 0, 0]);

        // Each put begins with tag, key length, key and value length. The varint of 300 is
        // `0xac, 0x02`.
        assert_eq!(batch.bytes()[12..16], [1, 1, b'a', 0]);
        assert_eq!(batch.bytes()[16..23], [1, 3, b'k', b'e', b'y', 0xac, 0x02]);
    }

    #[test]
    fn joiner_keeps_all_records_in_order() {
        let batch = |key: &[u8]| {
            let mut changes = BatchEncoder::default();
            put(&mut changes, key, b"v");
            changes.finish()
        };
        let all = [batch(b"a"), BatchEncoder::default().finish(), batch(b"bc")];

        let mut expected = BatchEncoder::default();
        put(&mut expected, b"a", b"v");
        put(&mut expected, b"bc", b"v");

        // The old content of the buffer does not matter.
        let mut buffer = vec![7; 99];
        let mut for_writer = BatchJoiner::new(&mut buffer);
        for batch in &all {
            let cursor = for_writer.begin(batch);
            for_writer.finish(cursor);
        }
        assert_eq!(expected.finish().bytes(), for_writer.bytes());
    }

    /// A batch is encoded for segment 4. Writing it to segment 4 leaves the buffer unused, and
    /// writing it to segment 5 gives the same bytes as encoding it for segment 5.
    #[test]
    fn entries_are_copied_only_to_correct_their_segment() {
        let group = 7;
        let encoded = |segment| {
            let mut changes = BatchEncoder::default();
            for index in 1..3 {
                let key = keys::entry_in_segment(segment, group, index);
                let start = changes.position();
                put(&mut changes, &key, b"entry");
                let key_end = PutTag(vec![1]).with_key(&key).key_end();
                changes.list_entries(group, index..index + 1, EntryOp::Append { key_end }, start);
            }
            put(&mut changes, b"state", b"v");
            changes.finish()
        };

        for (segment, is_copied) in [(4, false), (5, true)] {
            let batch = encoded(4);
            let mut buffer = Vec::new();

            let mut joined = BatchJoiner::new(&mut buffer);
            let mut cursor = joined.begin(&batch);
            joined.add_through(&mut cursor, &batch.entries()[0], segment, |_| {});
            joined.finish(cursor);

            assert_eq!(encoded(segment).bytes(), joined.bytes());
            assert_eq!(!buffer.is_empty(), is_copied);
        }
    }

    /// Groups 1 and 3 put a state record, and group 2 deletes one.
    #[test]
    fn batch_lists_the_changed_states_of_all_groups() {
        let meta = Meta::LastIndex;
        let all: [(u64, Option<&[u8]>); 3] = [(1, Some(b"a")), (2, None), (3, Some(b"bc"))];

        let mut changes = BatchEncoder::default();
        for (group, value) in all {
            let place = value.map(|value| put(&mut changes, b"key", value));
            changes.list_state(group, StateChange::Set(meta, place));
        }

        let expected = all.map(|(group, value)| (group, StateChange::Set(meta, value)));
        assert!(changes.finish().states().eq(expected));
    }

    #[test]
    fn put_tag_is_not_taken_from_an_unknown_layout() {
        let mut changes = BatchEncoder::default();
        put(&mut changes, b"key", b"");
        let batch = changes.finish();

        let tag = PutTag::learn(batch.bytes(), b"key");
        assert_eq!(tag, Some(PutTag(vec![1])));

        // Another key, and a truncated header.
        assert_eq!(PutTag::learn(batch.bytes(), b"kez"), None);
        assert_eq!(PutTag::learn(&batch.bytes()[..11], b"key"), None);

        // A sample with more than one record is refused too.
        let mut two_puts = BatchEncoder::default();
        two_puts.append(batch.bytes());
        two_puts.append(batch.bytes());
        assert_eq!(PutTag::learn(two_puts.finish().bytes(), b"key"), None);
    }
}
