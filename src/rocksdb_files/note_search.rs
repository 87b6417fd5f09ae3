//! Searches the invalid end of a WAL for [sync notes](crate::format::sync_note). No I/O is done.
//!
//! The search ignores the records, whose lengths cannot be trusted after corruption. Each note that
//! it finds is true, even in a torn write or in the old part of a recycled WAL.

use memchr::memmem::Finder;

use super::wal_scan::{BLOCK_LEN, HEADER_LEN, RECYCLABLE_HEADER_LEN};
use crate::format::sync_note::{MAGIC, NOTE_LEN, NoteKey};

/// Returns the highest sequence number in the notes of a WAL from offset `start` on, or 0.
pub(super) fn last_synced(wal: &[u8], start: usize, key: &NoteKey) -> u64 {
    let finder = Finder::new(&MAGIC);
    let last_in = |bytes: &[u8]| {
        let candidates = finder.find_iter(bytes);
        let notes = candidates.filter_map(|offset| key.decode(bytes.get(offset..)?));
        notes.max().unwrap_or(0)
    };

    let mut synced = last_in(wal.get(start..).unwrap_or_default());

    // The end of a block can split a note. Its rest then follows the next block's first header.
    let first_boundary = (start + 1).next_multiple_of(BLOCK_LEN);
    for boundary in (first_boundary..wal.len()).step_by(BLOCK_LEN) {
        let before = wal.get(boundary - NOTE_LEN..boundary).unwrap_or_default();
        for header_len in [HEADER_LEN, RECYCLABLE_HEADER_LEN] {
            let payload = wal.get(boundary + header_len..).unwrap_or_default();
            let after = payload.get(..NOTE_LEN).unwrap_or(payload);
            synced = synced.max(last_in(&[before, after].concat()));
        }
    }
    synced
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> NoteKey {
        NoteKey::new(&[1; 16], &[2; 36])
    }

    #[test]
    fn search_returns_the_highest_note_of_this_store_after_the_start() {
        let foreign = NoteKey::new(&[3; 16], &[2; 36]).encode(99);
        let wal = [key().encode(50), key().encode(9), foreign, key().encode(7)].concat();

        assert_eq!(last_synced(&wal, 0, &key()), 50);
        assert_eq!(last_synced(&wal, 1, &key()), 9);
        assert_eq!(last_synced(&wal, wal.len(), &key()), 0);
    }

    #[test]
    fn search_finds_a_note_that_the_end_of_a_block_splits() {
        let note = key().encode(9);
        for header_len in [HEADER_LEN, RECYCLABLE_HEADER_LEN] {
            for split in 0..=NOTE_LEN {
                let filling = vec![7; 2 * BLOCK_LEN - split];
                let header = vec![8; header_len];
                let wal = [&filling, &note[..split], &header, &note[split..]].concat();

                assert_eq!(last_synced(&wal, 100, &key()), 9, "split at {split}");
            }
        }
    }
}
