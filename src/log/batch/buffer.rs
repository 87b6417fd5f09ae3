//! The one buffer into which all parts of a write are encoded.

use std::sync::Arc;

use crate::format::write_batch::{BatchEncoder, EncodedBatch, HEADER_LEN};

/// The changes of the parts that are encoded so far.
///
/// The first part allocates the buffer, because only its encoder may know its exact size. That
/// saves a write of one part an allocation: a buffer with unused capacity needs another one to be
/// shared.
pub(super) struct WriteBuffer {
    changes: Option<BatchEncoder>,
    /// The estimated size of all parts. It lacks the first part until that is begun.
    estimated_len: usize,
    /// Whether an entry was compressed, so that the changes may be much shorter than estimated.
    pub has_compressed: bool,
}

impl WriteBuffer {
    /// Returns an empty buffer. `later_len` is the estimated size of the parts after the first.
    #[inline]
    pub(super) fn new(later_len: usize) -> Self {
        WriteBuffer {
            changes: None,
            estimated_len: later_len,
            has_compressed: false,
        }
    }

    /// Returns the encoder for the next part, whose size is about `part_len`.
    #[inline(always)]
    pub(super) fn begin_part(&mut self, part_len: usize) -> &mut BatchEncoder {
        match &mut self.changes {
            Some(changes) => changes,
            unallocated => {
                self.estimated_len += part_len;
                unallocated.insert(BatchEncoder::with_capacity(self.estimated_len))
            }
        }
    }

    /// Removes the changes and returns them, or `None` if no part was begun.
    #[inline(always)]
    pub(super) fn take(&mut self) -> Option<Arc<EncodedBatch>> {
        let changes = self.changes.as_mut()?;

        // Compression leaves a part of the buffer unused, and so does growth beyond the estimate.
        // The queue and the cache keep this buffer, so its unused capacity would waste memory.
        if self.has_compressed || changes.position() > HEADER_LEN + self.estimated_len {
            changes.shrink_to_fit();
        }
        Some(Arc::new(self.changes.take()?.finish()))
    }
}
