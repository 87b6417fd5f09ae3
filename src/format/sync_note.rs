//! The *sync note*, with which a write records in the WAL how far the WAL had been synced.
//!
//! ```text
//! note    "RRSN" | sequence number: 8 | seal: 8                            big-endian
//! seal    XXH3-64 of    store id: 16 | database id: 36 | sequence number: 8
//! ```
//!
//! An open searches for notes behind a corrupt record, where it cannot tell them from the bytes of
//! an entry by their position. The seal tells them apart: it depends on two random ids, which a
//! note does not reveal. A copy of one of the store's notes in an entry is harmless, because a note
//! stays true.

use xxhash_rust::xxh3::xxh3_64;

/// The bytes with which each note begins.
pub(crate) const MAGIC: [u8; 4] = *b"RRSN";
/// The length of a note.
pub(crate) const NOTE_LEN: usize = 20;
/// The length of the store id and the database id together.
const IDS_LEN: usize = 52;

/// The ids that bind notes to one store.
#[derive(Clone, Copy)]
pub(crate) struct NoteKey([u8; IDS_LEN]);

impl NoteKey {
    pub(crate) fn new(store_id: &[u8; 16], database_id: &[u8; 36]) -> Self {
        let mut ids = [0; IDS_LEN];
        ids[..16].copy_from_slice(store_id);
        ids[16..].copy_from_slice(database_id);
        NoteKey(ids)
    }

    /// Returns the note that the WAL is durable up to the sequence number `synced`.
    pub(crate) fn encode(&self, synced: u64) -> [u8; NOTE_LEN] {
        let mut sealed = [0; IDS_LEN + 8];
        sealed[..IDS_LEN].copy_from_slice(&self.0);
        sealed[IDS_LEN..].copy_from_slice(&synced.to_be_bytes());

        let mut note = [0; NOTE_LEN];
        note[..4].copy_from_slice(&MAGIC);
        note[4..12].copy_from_slice(&synced.to_be_bytes());
        note[12..].copy_from_slice(&xxh3_64(&sealed).to_be_bytes());
        note
    }

    /// Returns the sequence number if `bytes` begin with a note of this store.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Option<u64> {
        let synced = u64::from_be_bytes(*bytes.strip_prefix(&MAGIC)?.first_chunk()?);
        bytes.starts_with(&self.encode(synced)).then_some(synced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_is_valid_only_whole_and_with_both_ids() {
        let key = NoteKey::new(&[1; 16], &[2; 36]);
        let note = key.encode(300);
        assert_eq!(key.decode(&note), Some(300));

        assert_eq!(NoteKey::new(&[3; 16], &[2; 36]).decode(&note), None);
        assert_eq!(NoteKey::new(&[1; 16], &[3; 36]).decode(&note), None);
        assert_eq!(key.decode(&note[..NOTE_LEN - 1]), None);

        for bit in 0..NOTE_LEN * 8 {
            let mut corrupt = note;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key.decode(&corrupt), None, "bit {bit}");
        }
    }
}
