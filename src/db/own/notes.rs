//! Decides which writes carry a [sync note](crate::format::sync_note).
//!
//! After a power cut, the sync marker can be a second old. The notes prove the later syncs without
//! a sync of their own, because they reach the disk with the writes.
//!
//! The first write after a sync carries its note. Corruption may hit that write too, so the note is
//! repeated each time that the bytes since then have doubled: of equal writes, numbers 0, 1, 2, 4,
//! 8 and so on have it. A long run of unsynced writes thus pays for only a few notes.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::format::sync_note::NoteKey;
use crate::format::write_batch::BatchJoiner;

/// The source of the notes in a store's own WAL.
///
/// Invariant: a note is never ahead of the disk. Its sequence number was read before a sync that
/// has succeeded.
pub(crate) struct SyncNotes {
    key: NoteKey,
    /// The last sequence number that a sync has covered, or 0 before the first sync since the open.
    synced: AtomicU64,
    /// The sequence number in the last note. Only the holder of the WAL's writer uses this field
    /// and the following ones.
    noted: AtomicU64,
    /// The bytes that the WAL had received before the first note with `noted`.
    first_position: AtomicU64,
    /// The position from which a write repeats that note.
    next_position: AtomicU64,
}

impl SyncNotes {
    pub(crate) fn new(key: NoteKey) -> Self {
        SyncNotes {
            key,
            synced: AtomicU64::new(0),
            noted: AtomicU64::new(0),
            first_position: AtomicU64::new(0),
            // The recovered writes are in SST files, and need no note.
            next_position: AtomicU64::new(u64::MAX),
        }
    }

    /// Records that a sync has made the WAL durable up to `sequence`.
    pub(crate) fn record_sync(&self, sequence: u64) {
        self.synced.store(sequence, Ordering::Release);
    }

    /// Adds a note to `batch` if one is due. `position` is the number of bytes that were written
    /// since the open.
    #[inline]
    pub(crate) fn add_if_due(&self, batch: &mut BatchJoiner<'_>, position: u64) {
        let synced = self.synced.load(Ordering::Acquire);
        if synced != self.noted.load(Ordering::Relaxed) {
            self.noted.store(synced, Ordering::Relaxed);
            self.first_position.store(position, Ordering::Relaxed);
        } else if position < self.next_position.load(Ordering::Relaxed) {
            return;
        }

        let distance = position - self.first_position.load(Ordering::Relaxed);
        self.next_position
            .store(position + distance, Ordering::Relaxed);
        batch.append_log_data(&self.key.encode(synced));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_follows_each_sync_and_repeats_at_doubling_distances() {
        let key = NoteKey::new(&[1; 16], &[2; 36]);
        let notes = SyncNotes::new(key);
        let mut position = 0;

        // Makes 20 writes of 100 bytes, and returns those that carry the note of `synced`.
        let mut noted_writes = |synced| {
            let has_note = |_: &u32| {
                let mut buffer = Vec::new();
                let mut batch = BatchJoiner::new(&mut buffer);
                notes.add_if_due(&mut batch, position);
                position += 100;
                batch.bytes().ends_with(&key.encode(synced))
            };
            Vec::from_iter((0..20).filter(has_note))
        };

        assert!(noted_writes(0).is_empty());
        for synced in [7, 50] {
            notes.record_sync(synced);
            assert_eq!(noted_writes(synced), [0, 1, 2, 4, 8, 16]);
        }
    }
}
