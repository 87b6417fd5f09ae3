//! The changes of rows that a write can have, and their sizes.

use super::ranges::KeyRange;

/// The initial [open end](super::encoder) of a range. Only a key that begins with all these bytes
/// makes a longer one necessary. Hardly any key does, so the search for such keys is quick.
pub(crate) const SHORTEST_OPEN_END: [u8; 32] = [u8::MAX; 32];

/// The bytes that a memtable adds to a row.
pub(crate) const MEMTABLE_ROW_OVERHEAD_BYTES: usize = 64;

pub(crate) enum RowChange {
    Put { key: Vec<u8>, value: Vec<u8> },
    Delete { key: Vec<u8> },
    DeleteRange(KeyRange),
    PutAll(RowBuffer),
}

/// Rows that share one allocation.
pub(crate) struct RowBuffer {
    /// The key and the value of each row.
    bytes: Vec<u8>,
    /// Their lengths, which sum up to that of `bytes`.
    lens: Vec<(usize, usize)>,
}

impl RowBuffer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        RowBuffer {
            bytes: Vec::with_capacity(bytes),
            lens: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.lens.push((key.len(), value.len()));
    }

    /// Estimates the size of the rows in a memtable.
    pub(crate) fn memtable_bytes(&self) -> usize {
        self.bytes.len() + MEMTABLE_ROW_OVERHEAD_BYTES * self.lens.len()
    }

    /// Returns the key and the value of each row.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.bytes.as_slice();
        self.lens.iter().map(move |&(key_len, value_len)| {
            let (row, later) = rest.split_at(key_len + value_len);
            rest = later;
            row.split_at(key_len)
        })
    }
}

/// A change of the application's data.
pub(crate) struct ApplicationChange {
    pub family: String,
    pub change: RowChange,
}

impl ApplicationChange {
    /// Returns the most bytes that the change takes in a batch, where it also has a tag of 1 byte
    /// and three varints of up to 5: the id of the family and the lengths of key and value.
    pub(crate) fn len_max(&self) -> usize {
        self.len_with_overhead(16)
    }

    /// Estimates the size of the change in a memtable.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.len_with_overhead(MEMTABLE_ROW_OVERHEAD_BYTES) as u64
    }

    fn len_with_overhead(&self, bytes_per_record: usize) -> usize {
        let records = match &self.change {
            RowChange::PutAll(buffer) => buffer.lens.len(),
            _ => 1,
        };
        bytes_per_record * records + self.field_lens().iter().sum::<usize>()
    }

    /// Returns the lengths of the change's two fields: key and value, or start and end of a range.
    /// A missing field has length 0, and all rows of a buffer count as one field.
    fn field_lens(&self) -> [usize; 2] {
        match &self.change {
            RowChange::Put { key, value } => [key.len(), value.len()],
            RowChange::Delete { key } => [key.len(), 0],
            RowChange::PutAll(buffer) => [buffer.bytes.len(), 0],
            RowChange::DeleteRange(range) => [
                range.start.len(),
                range.end.as_ref().map_or(SHORTEST_OPEN_END.len(), Vec::len),
            ],
        }
    }
}
