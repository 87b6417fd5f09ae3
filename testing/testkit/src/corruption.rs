//! Kinds of corruption of a file of a store.
#![expect(clippy::indexing_slicing, reason = "for tests, which may panic")]

use std::io;
use std::path::{Path, PathBuf};

use fastrand::Rng;

const PAGE_BYTES: usize = 4096;

/// A kind of corruption of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Corruption {
    /// A bit is flipped.
    BitFlip,
    /// A byte is random.
    Byte,
    /// Up to 600 bytes are 0.
    ZeroedRange,
    /// A page is 0.
    ZeroedPage,
    /// All bytes from a place on are 0.
    ZeroedToTheEnd,
    /// The end is missing.
    Cut,
    /// The file has no bytes.
    Emptied,
    /// The file is missing.
    Deleted,
    /// The bytes of a page are random.
    RandomPage,
    /// Two pages have changed places.
    SwappedPages,
    /// Up to 64 bytes are missing.
    BytesLost,
    /// There are up to 64 more bytes.
    BytesInserted,
    /// There are up to 64 more bytes at the end.
    BytesAppended,
    /// The contents are those of another file.
    AnotherFile,
    /// Whole records of a WAL are 0, up to the end of a block.
    ZeroedRecords,
}

impl Corruption {
    /// All kinds.
    pub const ALL: [Corruption; 15] = [
        Corruption::BitFlip,
        Corruption::Byte,
        Corruption::ZeroedRange,
        Corruption::ZeroedPage,
        Corruption::ZeroedToTheEnd,
        Corruption::Cut,
        Corruption::Emptied,
        Corruption::Deleted,
        Corruption::RandomPage,
        Corruption::SwappedPages,
        Corruption::BytesLost,
        Corruption::BytesInserted,
        Corruption::BytesAppended,
        Corruption::AnotherFile,
        Corruption::ZeroedRecords,
    ];

    /// Returns whether the corruption needs a non-empty file.
    fn needs_bytes(self) -> bool {
        !matches!(
            self,
            Corruption::Deleted | Corruption::BytesAppended | Corruption::AnotherFile
        )
    }

    /// Corrupts a file. Returns a description of the position, or `None` if the file is unchanged.
    /// [`Corruption::AnotherFile`] takes the new contents from one of `others`.
    ///
    /// # Errors
    /// The file or one of `others` cannot be read, or the file cannot be written.
    pub fn strike(
        self,
        file: &Path,
        others: &[PathBuf],
        random: &mut Rng,
    ) -> io::Result<Option<String>> {
        if self == Corruption::ZeroedRecords && file.extension().is_none_or(|ext| ext != "log") {
            return Ok(None);
        }

        let old = std::fs::read(file)?;
        if old.is_empty() && self.needs_bytes() {
            return Ok(None);
        }
        if self == Corruption::Deleted {
            std::fs::remove_file(file)?;
            return Ok(Some("whole".to_owned()));
        }

        let mut bytes = old.clone();
        let at = self.change(&mut bytes, others, random)?;
        if bytes == old {
            return Ok(None);
        }

        std::fs::write(file, bytes)?;
        Ok(Some(format!("byte {at} of {}", old.len())))
    }

    /// Corrupts the contents of a file, and returns the offset that was drawn for it.
    fn change(
        self,
        bytes: &mut Vec<u8>,
        others: &[PathBuf],
        random: &mut Rng,
    ) -> io::Result<usize> {
        let len = bytes.len();
        let at = random.usize(..len.max(1));
        let page = at / PAGE_BYTES * PAGE_BYTES;
        let page_end = (page + PAGE_BYTES).min(len);

        match self {
            Corruption::BitFlip => bytes[at] ^= 1 << random.u8(..8),
            Corruption::Byte => bytes[at] = random.u8(..),
            Corruption::ZeroedRange => {
                let end = (at + random.usize(1..600)).min(len);
                bytes[at..end].fill(0);
            }
            Corruption::ZeroedPage => bytes[page..page_end].fill(0),
            Corruption::ZeroedToTheEnd => bytes[at..].fill(0),
            Corruption::Cut => bytes.truncate(at),
            Corruption::Emptied => bytes.clear(),
            Corruption::RandomPage => random.fill(&mut bytes[page..page_end]),
            Corruption::SwappedPages => swap_pages(bytes, page, random),
            Corruption::BytesLost => {
                let end = (at + random.usize(1..64)).min(len);
                bytes.drain(at..end);
            }
            Corruption::BytesInserted => {
                bytes.splice(at..at, few_random_bytes(random));
            }
            Corruption::BytesAppended => bytes.extend(few_random_bytes(random)),
            Corruption::AnotherFile => {
                if let Some(other) = random.choice(others) {
                    *bytes = std::fs::read(other)?;
                }
            }
            Corruption::ZeroedRecords => return Ok(zero_records(bytes, random)),
            Corruption::Deleted => {}
        }
        Ok(at)
    }
}

fn few_random_bytes(random: &mut Rng) -> Vec<u8> {
    let len = random.usize(1..64);
    (0..len).map(|_| random.u8(..)).collect()
}

// A WAL consists of blocks of records. A record has a checksum (4 bytes), a length (2), a type (1),
// in a recyclable WAL the number of that WAL (4), and the payload.
const BLOCK_BYTES: usize = 32 << 10;
const LENGTH_OFFSET: usize = 4;
const TYPE_OFFSET: usize = 6;
const HEADER_BYTES: usize = 7;
const RECYCLABLE_HEADER_BYTES: usize = 11;

/// The types of records that start a write, plain and recyclable.
const WRITE_START_TYPES: [u8; 4] = [1, 2, 5, 6];
const RECYCLABLE_TYPE_MIN: u8 = 5;

/// Returns the offsets of the records in the block at the offset `block`.
fn record_offsets(wal: &[u8], block: usize) -> Vec<usize> {
    let end = (block + BLOCK_BYTES).min(wal.len());
    let mut offsets = Vec::new();
    let mut at = block;
    while at + HEADER_BYTES <= end && wal[at + TYPE_OFFSET] != 0 {
        offsets.push(at);

        let record = &wal[at..];
        let header_bytes = if record[TYPE_OFFSET] >= RECYCLABLE_TYPE_MIN {
            RECYCLABLE_HEADER_BYTES
        } else {
            HEADER_BYTES
        };
        let payload_bytes = u16::from_le_bytes([record[LENGTH_OFFSET], record[LENGTH_OFFSET + 1]]);
        at += header_bytes + usize::from(payload_bytes);
    }
    offsets
}

/// Zeroes a block from a random record on, and returns the offset of that record. Prefers a block
/// that ends with a whole write, because the format of a WAL shows no loss there.
fn zero_records(wal: &mut [u8], random: &mut Rng) -> usize {
    let blocks: Vec<usize> = (0..wal.len() / BLOCK_BYTES)
        .map(|number| number * BLOCK_BYTES)
        .collect();
    let mut preferred = blocks.clone();
    preferred.retain(|block| {
        let next_type = wal.get(block + BLOCK_BYTES + TYPE_OFFSET);
        next_type.is_some_and(|kind| WRITE_START_TYPES.contains(kind))
    });
    let candidates = if preferred.is_empty() {
        blocks
    } else {
        preferred
    };

    let Some(block) = random.choice(candidates) else {
        return 0;
    };
    let Some(from) = random.choice(record_offsets(wal, block)) else {
        return 0;
    };
    wal[from..block + BLOCK_BYTES].fill(0);
    from
}

/// Swaps the page at the offset `page` with a random one, unless it is incomplete.
fn swap_pages(bytes: &mut [u8], page: usize, random: &mut Rng) {
    let whole_pages = bytes.len() / PAGE_BYTES;
    if whole_pages < 2 || page + PAGE_BYTES > bytes.len() {
        return;
    }

    let other = random.usize(..whole_pages) * PAGE_BYTES;
    for offset in 0..PAGE_BYTES {
        bytes.swap(page + offset, other + offset);
    }
}
