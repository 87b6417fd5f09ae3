//! The sync marker's file format. Pure.
//!
//! ```text
//! file    slot: 4096 | slot: 4096
//! slot    "RRWITN" 0x00 | version: 1 | store id: 16 | counter: 8 | sequence number: 8
//!         | CRC-32C of these 40: 4 | zeros
//! ```
//! A power cut can tear a write to one slot; the other one stays valid. Each slot has a page of its
//! own, so that no sector holds parts of both.
//!
//! Version 2 has the same fields. It keeps releases that do not know `StoreOptions::wal_dir` from opening a
//! store whose logs they would not find.

use byteorder::{BigEndian, ByteOrder};

const MAGIC: [u8; 7] = *b"RRWITN\0";
pub(crate) const VERSION_OFFSET: usize = MAGIC.len();
const VERSION: u8 = 1;
/// The newest version of the format that this module reads.
pub(crate) const VERSION_WITH_WAL_DIR: u8 = 2;
const CHECKED_LEN: usize = 40;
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

/// The content of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The id of the store.
    pub store_id: [u8; 16],
    /// Grows with every write; the slot with the higher counter is newer.
    pub counter: u64,
    /// The last of RocksDB's sequence numbers that a completed sync covered.
    pub sequence: u64,
    /// Whether the WALs may be outside of the store's directory.
    pub has_wal_dir: bool,
}

impl Record {
    /// Returns the first record of a file.
    pub(crate) fn new(store_id: [u8; 16], sequence: u64) -> Record {
        Record {
            store_id,
            counter: 1,
            sequence,
            has_wal_dir: false,
        }
    }

    pub(crate) fn encode(&self) -> [u8; RECORD_LEN] {
        let mut out = [0; RECORD_LEN];
        let (checked, crc) = out.split_at_mut(CHECKED_LEN);
        let (head, numbers) = checked.split_at_mut(VERSION_OFFSET + 1 + self.store_id.len());
        let (magic, rest) = head.split_at_mut(VERSION_OFFSET);
        let (version, id) = rest.split_at_mut(1);
        magic.copy_from_slice(&MAGIC);
        version.fill(if self.has_wal_dir {
            VERSION_WITH_WAL_DIR
        } else {
            VERSION
        });
        id.copy_from_slice(&self.store_id);
        BigEndian::write_u64_into(&[self.counter, self.sequence], numbers);
        BigEndian::write_u32(crc, crc32c::crc32c(checked));
        out
    }

    fn decode(slot: &[u8]) -> Option<Record> {
        let (checked, rest) = slot.split_at_checked(CHECKED_LEN)?;
        let crc = BigEndian::read_u32(rest.get(..4)?);
        let (version, rest) = checked.strip_prefix(&MAGIC)?.split_first()?;
        let (store_id, numbers) = rest.split_first_chunk::<16>()?;
        let (counter, sequence) = numbers.split_at_checked(8)?;
        let is_known = (VERSION..=VERSION_WITH_WAL_DIR).contains(version);
        (is_known && crc32c::crc32c(checked) == crc).then(|| Record {
            store_id: *store_id,
            counter: BigEndian::read_u64(counter),
            sequence: BigEndian::read_u64(sequence),
            has_wal_dir: *version == VERSION_WITH_WAL_DIR,
        })
    }

    /// Returns the newest valid record of a file and its slot.
    pub(crate) fn newest(file: &[u8]) -> Option<(Record, Slot)> {
        [Slot::First, Slot::Second]
            .into_iter()
            .filter_map(|slot| Some((Record::decode(file.get(slot.offset()..)?)?, slot)))
            .max_by_key(|(record, _)| record.counter)
    }

    /// Returns the format version of a file that a newer version of this crate wrote.
    pub(crate) fn newer_version(file: &[u8]) -> Option<u8> {
        let found = file.strip_prefix(&MAGIC)?.first()?;
        (*found > VERSION_WITH_WAL_DIR).then_some(*found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(counter: u64) -> Record {
        Record {
            counter,
            ..Record::new(*b"0123456789abcdef", 1000 + counter)
        }
    }

    fn file(first: Record, second: Record) -> Vec<u8> {
        let mut file = vec![0; FILE_LEN];
        for (slot, record) in [(Slot::First, first), (Slot::Second, second)] {
            file[slot.offset()..slot.offset() + RECORD_LEN].copy_from_slice(&record.encode());
        }
        file
    }

    #[test]
    fn newest_returns_record_with_higher_counter() {
        let newest = |first, second| Record::newest(&file(record(first), record(second)));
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
                let (_, found) = Record::newest(&corrupt).unwrap();
                assert_eq!(found, slot.other(), "{slot:?}, bit {bit}");
            }
        }
    }

    #[test]
    fn newest_ignores_truncated_and_empty_slots() {
        let whole = file(record(7), record(8));
        for len in 0..whole.len() {
            let found = Record::newest(&whole[..len]).map(|(record, _)| record.counter);
            let expected = if len < RECORD_LEN {
                None
            } else if len < Slot::Second.offset() + RECORD_LEN {
                Some(7)
            } else {
                Some(8)
            };
            assert_eq!(found, expected, "{len} bytes");
        }
        assert_eq!(Record::newest(&[0; FILE_LEN]), None);
    }

    /// `docs/internals/format.md` shows the same bytes.
    #[test]
    fn encode_returns_documented_bytes() {
        let record = Record {
            counter: 2,
            ..Record::new([0x11; 16], 300)
        };
        let mut expected = b"RRWITN\0\x01".to_vec();
        expected.extend([0x11; 16]);
        expected.extend([0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 1, 0x2c]);
        let crc = crc32c::crc32c(&expected);
        expected.extend(crc.to_be_bytes());
        assert_eq!(record.encode()[..], expected);
    }
}
