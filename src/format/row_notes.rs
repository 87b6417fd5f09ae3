//! The places of the application's rows in an encoded batch.

use std::ops::Range;

/// Consecutive records of a batch that change one family of the application.
#[derive(Debug)]
pub(crate) struct RowRun {
    pub family: String,
    /// The position of the first record.
    pub position: usize,
    /// The puts and the deleted ranges, in order.
    pub notes: Vec<RowNote>,
}

/// A change in a [`RowRun`]. Each range is a place in the batch.
#[derive(Debug)]
pub(crate) enum RowNote {
    Put {
        key: Range<usize>,
    },
    /// Many puts, whose keys are not listed.
    PutAll,
    DeleteRange(Box<RangeRecord>),
}

/// The place of a record that deletes a range, and of its two keys.
#[derive(Debug)]
pub(crate) struct RangeRecord {
    pub record: Range<usize>,
    pub start: Range<usize>,
    pub end: Range<usize>,
}

impl RowRun {
    /// Returns the approximate memory of this run, in bytes.
    pub(crate) fn capacity(&self) -> usize {
        size_of::<RowRun>() + self.family.capacity() + self.notes.capacity() * size_of::<RowNote>()
    }
}

/// Returns the places of the two fields with which a record ends at `end`: the key and the value of
/// a put, or the start and the end of a range. Each field is preceded by its length.
pub(crate) fn field_places(end: usize, first: &[u8], second: &[u8]) -> [Range<usize>; 2] {
    let second_start = end - second.len();
    let first_end = second_start - prost::length_delimiter_len(second.len());
    [first_end - first.len()..first_end, second_start..end]
}
