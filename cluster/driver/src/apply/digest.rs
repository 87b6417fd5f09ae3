//! Digests of what a node has applied, by intervals of the log.
//!
//! Invariants:
//! 1. An interval begins and ends at fixed indexes. Its digest does not depend on how the entries
//!    were batched, and covers neither [`Writes`](crate::Writes) nor stored bytes: equal states may
//!    be stored differently on each node, for instance after a snapshot.
//! 2. An interval has a digest only if this node has passed all its entries to the machine. After a
//!    start or a restored snapshot, the current one has none.

use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};

/// The digest of an interval of applied entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The first index of the interval.
    pub first: u64,
    /// The last index of the interval.
    pub last: u64,
    /// Covers the entries, their outputs, and what their commands have read.
    pub checksum: u64,
}

/// Computes the digests of consecutive intervals.
#[derive(Debug, Default)]
pub(crate) struct Digester {
    /// The number of entries per interval. 0 disables digests.
    pub len: u64,
    /// The first index of the current interval, unless an entry of it is missing.
    first: Option<u64>,
    /// The checksum of the interval's entries so far.
    entries: u32,
    /// The checksum of their outputs.
    outputs: u32,
}

impl Digester {
    /// Returns whether an interval ends with this index.
    pub(crate) fn is_end(&self, index: u64) -> bool {
        self.len > 0 && index.is_multiple_of(self.len)
    }

    pub(crate) fn add_entry(&mut self, entry: &Entry) {
        if self.is_end(entry.index - 1) {
            self.first = Some(entry.index);
            self.entries = 0;
            self.outputs = 0;
        }
        if self.first.is_none() {
            return;
        }

        let numbers = [
            entry.index,
            entry.term,
            entry.get_entry_type() as u64,
            entry.context.len() as u64,
        ];
        for part in [
            numbers.map(u64::to_be_bytes).as_flattened(),
            &entry.context[..],
            &entry.data[..],
        ] {
            self.entries = crc32c::crc32c_append(self.entries, part);
        }
    }

    /// Adds the output of the next command.
    pub(crate) fn add_output(&mut self, output: &[u8]) {
        if self.first.is_some() {
            let len = (output.len() as u64).to_be_bytes();
            self.outputs = crc32c::crc32c_append(self.outputs, &len);
            self.outputs = crc32c::crc32c_append(self.outputs, output);
        }
    }

    /// Gives the current interval no digest, because a part of it is missing.
    pub(crate) fn skip_interval(&mut self) {
        self.first = None;
    }

    /// Returns the digest of the interval that ends with `last`; `reads` is the machine's checksum.
    pub(crate) fn finish(&mut self, last: u64, reads: u32) -> Option<Digest> {
        let outputs = crc32c::crc32c_append(self.outputs, &reads.to_be_bytes());
        Some(Digest {
            first: self.first.take()?,
            last,
            checksum: u64::from(self.entries) << 32 | u64::from(outputs),
        })
    }
}
