//! Kinds of corruption of a file of a store.
#![expect(clippy::indexing_slicing, reason = "for tests, which may panic")]

use std::io;
use std::path::{Path, PathBuf};

use fastrand::Rng;

const PAGE: usize = 4096;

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
    /// Whole records of a log, up to the end of a block.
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

    /// Corrupts a file. Returns the place, or `None` if the file is unchanged.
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

    fn change(
        self,
        bytes: &mut Vec<u8>,
        others: &[PathBuf],
        random: &mut Rng,
    ) -> io::Result<usize> {
        let len = bytes.len();
        let at = random.usize(..len.max(1));
        let page = at / PAGE * PAGE;
        let page_end = (page + PAGE).min(len);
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
            Corruption::BytesLost => drop(bytes.drain(at..(at + random.usize(1..64)).min(len))),
            Corruption::BytesInserted => {
                let more: Vec<u8> = (0..random.usize(1..64)).map(|_| random.u8(..)).collect();
                drop(bytes.splice(at..at, more));
            }
            Corruption::BytesAppended => {
                bytes.extend((0..random.usize(1..64)).map(|_| random.u8(..)))
            }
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

const BLOCK: usize = 32 << 10;
/// Types of records that start a write, plain and recyclable.
const BEGINNINGS: [u8; 4] = [1, 2, 5, 6];
const RECYCLABLE_FROM: u8 = 5;

/// Returns the offsets of the records in a block. A record has a checksum (4 bytes), a length (2),
/// a type (1), in recyclable logs the log's number (4), and the payload.
fn records(bytes: &[u8], block: usize) -> Vec<usize> {
    let end = (block + BLOCK).min(bytes.len());
    let (mut found, mut at) = (Vec::new(), block);
    while at + 7 <= end && bytes[at + 6] != 0 {
        found.push(at);
        let number = if bytes[at + 6] >= RECYCLABLE_FROM {
            4
        } else {
            0
        };
        at += 7 + number + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]));
    }
    found
}

/// Prefers a block that ends with a whole write, where the log's format shows no loss.
fn zero_records(bytes: &mut [u8], random: &mut Rng) -> usize {
    let blocks: Vec<usize> = (0..bytes.len() / BLOCK).map(|n| n * BLOCK).collect();
    let ends_whole = |block: &&usize| {
        let next = bytes.get(**block + BLOCK + 6);
        next.is_some_and(|kind| BEGINNINGS.contains(kind))
    };
    let whole: Vec<usize> = blocks.iter().filter(ends_whole).copied().collect();
    let candidates = if whole.is_empty() { &blocks } else { &whole };
    let Some(block) = random.choice(candidates).copied() else {
        return 0;
    };
    let Some(from) = random.choice(records(bytes, block)) else {
        return 0;
    };
    bytes[from..block + BLOCK].fill(0);
    from
}

fn swap_pages(bytes: &mut [u8], page: usize, random: &mut Rng) {
    let whole = bytes.len() / PAGE;
    if whole < 2 || page + PAGE > bytes.len() {
        return;
    }
    let other = random.usize(..whole) * PAGE;
    for offset in 0..PAGE {
        bytes.swap(page + offset, other + offset);
    }
}
