//! The sync marker's file format.
//!
//! ```text
//! file    slot: 4096 | slot: 4096
//! slot    "RRSYNC" 0x00 | format version: 1 | store id: 16 | database id: 36 | counter: 8
//!         | sequence number: 8 | CRC-32C of these 76: 4 | zeros
//! ```
//! A power cut can tear a write to one slot; the other one stays valid. Each slot has a page of its
//! own, so that no sector holds parts of both.

use byteorder::{BigEndian, ByteOrder};

use crate::format::record::{STORE_VERSION, STORE_VERSION_MIN};
use crate::format::sync_note::NoteKey;

const MAGIC: [u8; 7] = *b"RRSYNC\0";
pub(crate) const VERSION_OFFSET: usize = MAGIC.len();
pub(crate) const VERSION: u8 = STORE_VERSION as u8;
pub(crate) const VERSION_MIN: u8 = STORE_VERSION_MIN as u8;
/// The length of the part of a record that its checksum covers.
const CHECKED_LEN: usize = 76;
/// The length of a record; zeros fill the rest of its slot.
pub(crate) const RECORD_LEN: usize = CHECKED_LEN + 4;
const SLOT_LEN: usize = 4096;
/// The length of the file.
pub(crate) const FILE_LEN: usize = 2 * SLOT_LEN;

/// One of the two slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slot {
    First,
    Second,
}

impl Slot {
    pub(crate) fn other(self) -> Slot {
        match self {
            Slot::First => Slot::Second,
            Slot::Second => Slot::First,
        }
    }

    /// Returns the slot's offset in the file.
    pub(crate) fn offset(self) -> usize {
        match self {
            Slot::First => 0,
            Slot::Second => SLOT_LEN,
        }
    }
}

/// RocksDB's id of a database, a UUID as text. An id of another length is cut or filled with zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DatabaseId([u8; 36]);

impl DatabaseId {
    pub(crate) fn new(id: &[u8]) -> Self {
        DatabaseId(std::array::from_fn(|offset| {
            id.get(offset).copied().unwrap_or(0)
        }))
    }
}

/// The content of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MarkerRecord {
    /// The format version of the store.
    pub version: u8,
    /// The id of the store.
    pub store_id: [u8; 16],
    /// The id of the database. Like `store_id`, it is all zeros while the store
    /// [is being created](MarkerRecord::is_of_creation).
    pub database_id: DatabaseId,
    /// Grows with every write; the slot with the higher counter is newer.
    pub counter: u64,
    /// The last of RocksDB's sequence numbers that a completed sync covered. The marker of a
    /// borrowed database has the number of the store's last such write instead.
    pub sequence: u64,
}

impl MarkerRecord {
    /// Returns the record that a new store writes before it creates its database.
    pub(crate) fn of_creation() -> MarkerRecord {
        MarkerRecord {
            version: VERSION,
            store_id: [0; 16],
            database_id: DatabaseId::new(b""),
            counter: 1,
            sequence: 0,
        }
    }

    /// Returns a record whose database id matches no database, so that a store cannot open during
    /// its repair.
    #[cfg(feature = "tools")]
    pub(crate) fn of_repair() -> MarkerRecord {
        MarkerRecord {
            database_id: DatabaseId::new(b"unfinished repair"),
            // With 0, an open would take the record for that of a new store.
            sequence: 1,
            ..MarkerRecord::of_creation()
        }
    }

    /// Returns whether this is the record of `of_creation`, the only one with sequence number 0.
    /// The store's creation has then not finished, so the store holds no data of the application.
    pub(crate) fn is_of_creation(&self) -> bool {
        self.sequence == 0
    }

    /// Returns the key of the notes in this store's WAL.
    pub(crate) fn note_key(&self) -> NoteKey {
        NoteKey::new(&self.store_id, &self.database_id.0)
    }

    /// Returns the bytes with which a slot begins, as the module's introduction shows them.
    pub(crate) fn encode(&self) -> [u8; RECORD_LEN] {
        let mut out = [0; RECORD_LEN];
        out[..VERSION_OFFSET].copy_from_slice(&MAGIC);
        out[VERSION_OFFSET] = self.version;
        out[8..24].copy_from_slice(&self.store_id);
        out[24..60].copy_from_slice(&self.database_id.0);
        BigEndian::write_u64_into(&[self.counter, self.sequence], &mut out[60..CHECKED_LEN]);

        let (body, crc) = out.split_at_mut(CHECKED_LEN);
        BigEndian::write_u32(crc, crc32c::crc32c(body));
        out
    }

    /// Decodes the record at the start of `slot`. Returns `None` if it is truncated, corrupt or of
    /// an unknown format version.
    fn decode(slot: &[u8]) -> Option<MarkerRecord> {
        let (body, rest) = slot.split_at_checked(CHECKED_LEN)?;
        let crc = BigEndian::read_u32(rest.get(..4)?);
        if crc32c::crc32c(body) != crc {
            return None;
        }

        let (&version, rest) = body.strip_prefix(&MAGIC)?.split_first()?;
        if !(VERSION_MIN..=VERSION).contains(&version) {
            return None;
        }

        let (store_id, rest) = rest.split_first_chunk()?;
        let (database_id, numbers) = rest.split_first_chunk()?;
        let (counter, sequence) = numbers.split_at_checked(8)?;

        Some(MarkerRecord {
            version,
            store_id: *store_id,
            database_id: DatabaseId(*database_id),
            counter: BigEndian::read_u64(counter),
            sequence: BigEndian::read_u64(sequence),
        })
    }

    /// Returns the newest valid record of a file and its slot.
    pub(crate) fn newest(file: &[u8]) -> Option<(MarkerRecord, Slot)> {
        let decode_slot = |slot: Slot| {
            let record = MarkerRecord::decode(file.get(slot.offset()..)?)?;
            Some((record, slot))
        };

        [Slot::First, Slot::Second]
            .into_iter()
            .filter_map(decode_slot)
            .max_by_key(|(record, _)| record.counter)
    }

    /// Returns the format version of the file if it is newer than the one that this crate supports.
    pub(crate) fn newer_version(file: &[u8]) -> Option<u8> {
        let version = file.strip_prefix(&MAGIC)?.first()?;
        (*version > VERSION).then_some(*version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a record with this counter. Of two records, the one with the higher counter is
    /// newer.
    fn record(counter: u64) -> MarkerRecord {
        MarkerRecord {
            counter,
            sequence: 1000 + counter,
            ..MarkerRecord::of_creation()
        }
    }

    /// Returns the bytes of a marker file with these records in its two slots.
    fn file(first: MarkerRecord, second: MarkerRecord) -> Vec<u8> {
        let mut file = vec![0; FILE_LEN];
        for (slot, record) in [(Slot::First, first), (Slot::Second, second)] {
            file[slot.offset()..slot.offset() + RECORD_LEN].copy_from_slice(&record.encode());
        }
        file
    }

    #[test]
    fn newest_returns_record_with_higher_counter() {
        let newest = |first, second| MarkerRecord::newest(&file(record(first), record(second)));
        assert_eq!(newest(7, 8), Some((record(8), Slot::Second)));
        assert_eq!(newest(9, 8), Some((record(9), Slot::First)));
    }

    #[test]
    fn newest_returns_other_slot_after_any_flipped_bit() {
        let whole = file(record(7), record(8));

        for slot in [Slot::First, Slot::Second] {
            for bit in 0..RECORD_LEN * 8 {
                let mut corrupt = whole.clone();
                corrupt[slot.offset() + bit / 8] ^= 1 << (bit % 8);

                let (_, found) = MarkerRecord::newest(&corrupt).unwrap();
                assert_eq!(found, slot.other(), "{slot:?}, bit {bit}");
            }
        }
    }

    /// The file is cut at each length. The result must be the newest record that is still complete.
    #[test]
    fn newest_ignores_truncated_and_empty_slots() {
        let whole = file(record(7), record(8));

        for len in 0..whole.len() {
            let found = MarkerRecord::newest(&whole[..len]).map(|(record, _)| record.counter);
            let expected = if len < RECORD_LEN {
                None
            } else if len < Slot::Second.offset() + RECORD_LEN {
                Some(7)
            } else {
                Some(8)
            };
            assert_eq!(found, expected, "{len} bytes");
        }

        assert_eq!(MarkerRecord::newest(&[0; FILE_LEN]), None);
    }

    /// `docs/store/format.md` shows the same bytes.
    #[test]
    fn encode_returns_documented_bytes() {
        let record = MarkerRecord {
            version: VERSION,
            counter: 2,
            sequence: 300,
            store_id: [0x11; 16],
            database_id: DatabaseId([0x22; 36]),
        };

        let mut expected = b"RRSYNC\0\x08".to_vec();
        expected.extend([0x11; 16]);
        expected.extend([0x22; 36]);

        // The counter 2 and the sequence number 300 (0x012c), in eight big-endian bytes each.
        expected.extend([0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 1, 0x2c]);
        let crc = crc32c::crc32c(&expected);
        expected.extend(crc.to_be_bytes());

        assert_eq!(record.encode()[..], expected);
    }
}
