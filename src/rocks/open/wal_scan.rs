//! Scans a WAL before RocksDB reads it. Pure.
//!
//! RocksDB's checksum of a WAL record does not cover its length. Recovery treats a record that
//! reaches past the end of the file, or a header of zeros, as a torn write and silently drops the
//! rest of the WAL. A record type of recycled WALs within another WAL makes RocksDB 11.8 read the
//! same position forever (`db/log_reader.cc`). One flipped bit can cause either.
//!
//! No valid record follows a torn write. If the valid records end before the file does, this module
//! therefore searches the rest for one, which proves corruption.
//!
//! ```text
//! record      CRC-32C, masked: 4 | length: 2 | type: 1 | payload    little-endian
//! recyclable  CRC-32C, masked: 4 | length: 2 | type: 1 | log number, its low bits: 4 | payload
//! batch       sequence number: 8 | count: 4 | ...    one payload, or several concatenated ones
//! ```
//! The checksum covers the type, the WAL number and the payload. Records do not cross blocks of
//! 32 KiB: a longer batch is split into a first, middle and last fragment (`db/log_format.h`).
//! Zeros fill the end of a block that has no space for a header.
//!
//! RocksDB renames an old WAL to recycle it and overwrites it from the start. All records of such a
//! WAL are recyclable ones. After them follow the remains of older WALs, which begin within a
//! record and include valid records of lower WAL numbers.
//!
//! The scan cannot decide two cases; the sync marker does. A power cut may lose a page in the
//! middle of an unsynced write, which looks like corruption. In a recycled WAL, a torn last write
//! looks like one with a corrupt payload; both are dropped. A corrupt header differs from a torn
//! one: the record is valid after one flipped bit or with another length.

use std::ops::Range;

use memchr::memmem::Finder;

pub(crate) const BLOCK_LEN: usize = 32 << 10;
const HEADER_LEN: usize = 7;
const RECYCLABLE_HEADER_LEN: usize = HEADER_LEN + 4;

/// The part of a batch that a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Whole,
    First,
    Middle,
    Last,
    /// No batch: sizes of timestamps, or properties of the previous WAL.
    Other,
}

/// The format of a WAL's records; recyclable ones contain the WAL's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Plain,
    Recyclable,
}

impl Format {
    fn header_len(self) -> usize {
        match self {
            Format::Plain => HEADER_LEN,
            Format::Recyclable => RECYCLABLE_HEADER_LEN,
        }
    }
}

/// Decodes a type of `db/log_format.h`, except that of compressed WALs, which no store writes.
fn type_of(kind: u8) -> Option<(Format, Part)> {
    use Format::{Plain, Recyclable};
    Some(match kind {
        1 => (Plain, Part::Whole),
        2 => (Plain, Part::First),
        3 => (Plain, Part::Middle),
        4 => (Plain, Part::Last),
        5 => (Recyclable, Part::Whole),
        6 => (Recyclable, Part::First),
        7 => (Recyclable, Part::Middle),
        8 => (Recyclable, Part::Last),
        10 | 130 => (Plain, Part::Other),
        11 | 131 => (Recyclable, Part::Other),
        _ => return None,
    })
}

struct Record<'a> {
    format: Format,
    part: Part,
    payload: &'a [u8],
}

impl Record<'_> {
    fn len(&self) -> usize {
        self.format.header_len() + self.payload.len()
    }
}

/// The content of a position without a valid record of this WAL.
enum Invalid {
    /// The end of a block, too short for a header.
    BlockEnd,
    /// Zeros, a record that reaches past the end of the file, or remains of an older WAL: possibly
    /// a torn write.
    End,
    /// Content that no interrupted write leaves.
    Corruption(&'static str),
}

/// Probable corruption of a WAL. An unsynced write that lost a page in a power cut looks the same;
/// the sync marker decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Corruption {
    pub offset: usize,
    pub reason: &'static str,
    pub prefix: ValidPrefix,
}

/// The valid batches at the start of a WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ValidPrefix {
    /// The sequence numbers of the batches; `None` without a batch.
    pub sequences: Option<Range<u64>>,
    /// The offset at which the last batch ends. A WAL that is cut off here is valid.
    pub end: usize,
}

const SEQUENCE_GAP: &str = "a gap in the sequence numbers";
const RECYCLED_RECORD: &str = "a record of a recycled WAL in a new WAL";
const CHECKSUM: &str = "a record with a wrong checksum";
const INVALID_BEFORE_VALID: &str = "an invalid record before valid ones";

/// The expected and the found record where RocksDB would loop forever.
pub(crate) const HANGS: (&str, &str) = (
    "a record of the same type as the earlier ones",
    "a record of a recycled WAL",
);

/// Returns the offset that RocksDB (11.8, `ReadPhysicalRecord`) would read forever: a header of a
/// recycled WAL in a WAL that begins without one. RocksDB reads valid records and skips the rest of
/// a block after anything else. The records before `start` are known
/// to be valid.
pub(crate) fn hangs_rocksdb_at(bytes: &[u8], start: usize) -> Option<usize> {
    let log = Log { bytes, number: 0 };
    let is_recycled = |header: &[u8; HEADER_LEN]| {
        let [.., kind] = *header;
        matches!(type_of(kind), Some((Format::Recyclable, _)))
    };
    if bytes.first_chunk::<HEADER_LEN>().is_some_and(is_recycled) {
        return None;
    }
    let (mut offset, mut has_record) = (start, start > 0);
    while offset < bytes.len() {
        let rest = log.rest_of_block(offset);
        if rest.first_chunk::<HEADER_LEN>().is_some_and(is_recycled) {
            // The first record determines the type of the WAL.
            return has_record.then_some(offset);
        }
        match log.record(rest) {
            Some(record) => {
                has_record = true;
                offset += record.len();
            }
            None => offset = next_block(offset),
        }
    }
    None
}

/// Returns whether the bytes begin with a valid record of WAL `number`, of any type.
pub(crate) fn starts_with_record(bytes: &[u8], number: u64) -> bool {
    let log = Log { bytes, number };
    log.record(log.rest_of_block(0)).is_some() || is_foreign(log.rest_of_block(0))
}

/// Returns the offset of a torn write at the end of a file of plain records. Returns `None` if all
/// records are valid, none is, or a valid one follows an invalid one.
pub(crate) fn torn_tail(bytes: &[u8]) -> Option<usize> {
    let log = Log { bytes, number: 0 };
    let mut offset = 0;
    while offset < bytes.len() {
        match log.at(offset, Some(Format::Plain)) {
            Ok(record) => offset += record.len(),
            Err(Invalid::BlockEnd) => offset = next_block(offset),
            Err(Invalid::Corruption(reason)) if reason != CHECKSUM => return None,
            Err(_) => {
                let is_valid = |at| log.record(log.rest_of_block(at)).is_some();
                let torn = offset > 0 && !(offset + 1..bytes.len()).any(is_valid);
                return torn.then_some(offset);
            }
        }
    }
    None
}

/// The joined fragments of a record.
#[derive(Clone)]
pub(crate) struct Payload {
    pub bytes: Vec<u8>,
    /// The offset at which the last fragment ends.
    pub end: usize,
}

/// Returns the payloads of a file of plain records, with fragments joined, up to the first invalid
/// record, and the offset of that record. Omits a payload whose last fragment is missing.
pub(crate) fn payloads(bytes: &[u8]) -> (Vec<Payload>, Option<usize>) {
    let log = Log { bytes, number: 0 };
    let (mut payloads, mut begun, mut offset) = (Vec::new(), None::<Vec<u8>>, 0);
    while offset < bytes.len() {
        match log.at(offset, Some(Format::Plain)) {
            Ok(record) => {
                let mut payload = match (record.part, begun.take()) {
                    (Part::Whole | Part::First, None) => Vec::new(),
                    (Part::Middle | Part::Last, Some(begun)) => begun,
                    _ => return (payloads, Some(offset)),
                };
                payload.extend_from_slice(record.payload);
                offset += record.len();
                match record.part {
                    Part::Whole | Part::Last => payloads.push(Payload {
                        bytes: payload,
                        end: offset,
                    }),
                    _ => begun = Some(payload),
                }
            }
            Err(Invalid::BlockEnd) => offset = next_block(offset),
            Err(_) => return (payloads, Some(offset)),
        }
    }
    (payloads, None)
}

/// Returns whether the first invalid record after `start` has a valid checksum but an unknown type:
/// another version of RocksDB wrote it. The records of WAL `number` before `start` are valid.
pub(crate) fn has_foreign_record(bytes: &[u8], number: u64, start: usize) -> bool {
    let log = Log { bytes, number };
    let format = log.record(log.rest_of_block(0)).map(|first| first.format);
    let mut offset = start;
    while offset < bytes.len() {
        match log.at(offset, format) {
            Ok(record) => offset += record.len(),
            Err(Invalid::BlockEnd) => offset = next_block(offset),
            Err(_) => return is_foreign(log.rest_of_block(offset)),
        }
    }
    false
}

/// Returns whether `rest`, the rest of a block, starts with a valid record of an unknown type.
fn is_foreign(rest: &[u8]) -> bool {
    let Some((&[c0, c1, c2, c3, l0, l1, kind], body)) = rest.split_first_chunk::<HEADER_LEN>()
    else {
        return false;
    };
    let stored = u32::from_le_bytes([c0, c1, c2, c3]);
    let payload_len = usize::from(u16::from_le_bytes([l0, l1]));
    let is_valid = |format: Format| {
        let body = body.get(..format.header_len() - HEADER_LEN + payload_len);
        body.is_some_and(|body| checksum(kind, body) == stored)
    };
    type_of(kind).is_none() && (is_valid(Format::Plain) || is_valid(Format::Recyclable))
}

/// Checks WAL `number` up to its end or a torn write.
pub(crate) fn check(log: &[u8], number: u64) -> Result<ValidPrefix, Corruption> {
    let mut batches = Batches::default();
    let scanned = scan(&Log { bytes: log, number }, &mut batches);
    let prefix = batches.prefix;
    match scanned {
        Ok(()) => Ok(prefix),
        Err((offset, reason)) => Err(Corruption {
            offset,
            reason,
            prefix,
        }),
    }
}

/// Adds the records of a WAL to `batches`; the error is the offset of corruption and its kind.
fn scan(log: &Log<'_>, batches: &mut Batches) -> Result<(), (usize, &'static str)> {
    let mut format = None;
    let mut offset = 0;
    while offset < log.bytes.len() {
        match log.at(offset, format) {
            Ok(record) => {
                format = Some(record.format);
                batches.add(&record).map_err(|reason| (offset, reason))?;
                offset += record.len();
                if batches.begun.is_none() {
                    batches.prefix.end = offset;
                }
            }
            Err(Invalid::BlockEnd) => offset = next_block(offset),
            Err(Invalid::Corruption(reason)) => return Err((offset, reason)),
            Err(Invalid::End) => return log.check_end(offset, format).map_err(|e| (offset, e)),
        }
    }
    Ok(())
}

fn next_block(offset: usize) -> usize {
    (offset / BLOCK_LEN + 1) * BLOCK_LEN
}

/// Joins the records of a WAL to batches.
#[derive(Default)]
struct Batches {
    prefix: ValidPrefix,
    /// A batch whose last fragment is still missing.
    begun: Option<Vec<u8>>,
}

impl Batches {
    /// The length of a batch's sequence number and count.
    const HEAD_LEN: usize = 12;

    fn add(&mut self, record: &Record<'_>) -> Result<(), &'static str> {
        match (record.part, self.begun.take()) {
            (Part::Other, begun) => {
                self.begun = begun;
                Ok(())
            }
            (Part::Whole, None) => self.end(record.payload),
            (Part::First, None) => {
                self.begun = Some(record.payload.to_vec());
                Ok(())
            }
            (Part::Middle | Part::Last, Some(mut batch)) => {
                batch.extend_from_slice(record.payload);
                if record.part == Part::Last {
                    return self.end(&batch);
                }
                self.begun = Some(batch);
                Ok(())
            }
            (Part::Whole | Part::First, Some(_)) => Err("a batch without its end"),
            (Part::Middle | Part::Last, None) => Err("a batch without its beginning"),
        }
    }

    fn end(&mut self, batch: &[u8]) -> Result<(), &'static str> {
        let Some((&[s0, s1, s2, s3, s4, s5, s6, s7, c0, c1, c2, c3], _)) =
            batch.split_first_chunk::<{ Self::HEAD_LEN }>()
        else {
            return Err("a batch without a header");
        };
        let sequence = u64::from_le_bytes([s0, s1, s2, s3, s4, s5, s6, s7]);
        let end = sequence.saturating_add(u64::from(u32::from_le_bytes([c0, c1, c2, c3])));
        match &mut self.prefix.sequences {
            Some(earlier) if earlier.end == sequence => earlier.end = end,
            Some(_) => return Err(SEQUENCE_GAP),
            None => self.prefix.sequences = Some(sequence..end),
        }
        Ok(())
    }
}

struct Log<'a> {
    bytes: &'a [u8],
    number: u64,
}

impl<'a> Log<'a> {
    /// Returns the bytes from `offset` to the end of its block or of the WAL.
    fn rest_of_block(&self, offset: usize) -> &'a [u8] {
        self.bytes
            .get(offset..next_block(offset).min(self.bytes.len()))
            .unwrap_or_default()
    }

    /// Reads the record at `offset`; `format` is that of the first record, `None` for the first.
    fn at(&self, offset: usize, format: Option<Format>) -> Result<Record<'a>, Invalid> {
        let rest = self.rest_of_block(offset);
        let header_len = format.unwrap_or(Format::Plain).header_len();
        if next_block(offset) - offset < header_len {
            return Err(Invalid::BlockEnd);
        }
        if let Some(record) = self.record_of(format, rest) {
            return Ok(record);
        }
        let Some(&[_, _, _, _, l0, l1, kind]) = rest.first_chunk::<HEADER_LEN>() else {
            return Err(Invalid::End);
        };
        let len = usize::from(u16::from_le_bytes([l0, l1]));
        let recyclable = matches!(type_of(kind), Some((Format::Recyclable, _)));
        if format == Some(Format::Recyclable) || (format.is_none() && recyclable) {
            return Err(Invalid::End);
        }
        if kind == 0 && len == 0 {
            return Err(Invalid::End);
        }
        Err(match type_of(kind) {
            Some((Format::Recyclable, _)) => Invalid::Corruption(RECYCLED_RECORD),
            // A lost page leaves zeros after the first bytes of a header.
            None if kind == 0 => Invalid::Corruption(CHECKSUM),
            None => Invalid::Corruption("a record of an unknown type"),
            Some(_) if rest.len() >= HEADER_LEN + len => Invalid::Corruption(CHECKSUM),
            Some(_) if next_block(offset) <= self.bytes.len() => {
                Invalid::Corruption("a record longer than its block")
            }
            Some(_) => Invalid::End,
        })
    }

    /// Returns the valid record at the start of `rest`, if it has the given format.
    #[inline]
    fn record_of<'b>(&self, format: Option<Format>, rest: &'b [u8]) -> Option<Record<'b>> {
        // The format comes first, because old payloads can look like a plain header at every other
        // byte. Only a checksum would refute each of those, whereas the WAL number refutes a
        // recyclable one.
        let (found, _) = type_of(*rest.get(HEADER_LEN - 1)?)?;
        if format.is_some_and(|format| format != found) {
            return None;
        }
        self.record(rest)
    }

    /// Returns the valid record of this WAL at the start of `rest`, the rest of a block.
    fn record<'b>(&self, rest: &'b [u8]) -> Option<Record<'b>> {
        let ([c0, c1, c2, c3, l0, l1, kind], body) = rest.split_first_chunk::<HEADER_LEN>()?;
        let (format, part) = type_of(*kind)?;
        let body_len =
            format.header_len() - HEADER_LEN + usize::from(u16::from_le_bytes([*l0, *l1]));
        let body = body.get(..body_len)?;
        let payload = self.payload_of(format, body)?;
        let stored = u32::from_le_bytes([*c0, *c1, *c2, *c3]);
        (checksum(*kind, body) == stored).then_some(Record {
            format,
            part,
            payload,
        })
    }

    /// Returns the payload of a record's body; `None` if it contains another WAL's number.
    fn payload_of<'b>(&self, format: Format, body: &'b [u8]) -> Option<&'b [u8]> {
        match format {
            Format::Plain => Some(body),
            Format::Recyclable => {
                let (number, payload) = body.split_first_chunk::<4>()?;
                // Records contain only the low bits.
                (u64::from(u32::from_le_bytes(*number)) == self.number & u64::from(u32::MAX))
                    .then_some(payload)
            }
        }
    }

    /// Checks that no valid record follows the end of the records.
    fn check_end(&self, end: usize, format: Option<Format>) -> Result<(), &'static str> {
        if self.has_corrupt_header(end, format) {
            return Err("a record with a corrupt header");
        }
        let low_bits = (self.number as u32).to_le_bytes();
        let (number, mut offset) = (Finder::new(&low_bits), end);
        while offset < self.bytes.len() {
            let mut rest = self.rest_of_block(offset);
            // A new WAL is extended with zeros.
            if rest != [0; BLOCK_LEN] {
                while !rest.is_empty() {
                    if self.record_of(format, rest).is_some() {
                        return Err(INVALID_BEFORE_VALID);
                    }
                    let skipped = match format {
                        Some(Format::Plain) => 1,
                        // The header of the next record would end with the WAL's number.
                        Some(Format::Recyclable) => rest
                            .get(1 + HEADER_LEN..)
                            .and_then(|later| number.find(later))
                            .map_or(rest.len(), |at| 1 + at),
                        // The search of an old payload could take a checksum for each byte.
                        None => record_of_any_log(rest).map_or(1, |old| old.len()),
                    };
                    rest = rest.get(skipped..).unwrap_or_default();
                }
            }
            offset = next_block(offset);
        }
        Ok(())
    }

    /// Returns whether another length or one flipped bit of the header makes the record at `offset`
    /// valid, so that it is not torn.
    fn has_corrupt_header(&self, offset: usize, format: Option<Format>) -> bool {
        let rest = self.rest_of_block(offset);
        if self.has_corrupt_length(rest) {
            return true;
        }
        let mut repaired = rest.to_vec();
        (0..RECYCLABLE_HEADER_LEN.min(rest.len()) * 8).any(|bit| {
            flip(&mut repaired, bit);
            let is_valid = self.record_of(format, &repaired).is_some();
            flip(&mut repaired, bit);
            is_valid
        })
    }

    /// Returns whether the checksum is valid for another length of the payload.
    fn has_corrupt_length(&self, rest: &[u8]) -> bool {
        let Some((&[c0, c1, c2, c3, _, _, kind], body)) = rest.split_first_chunk::<HEADER_LEN>()
        else {
            return false;
        };
        let Some((format, _)) = type_of(kind) else {
            return false;
        };
        if self.payload_of(format, body).is_none() {
            return false;
        }
        let stored = unmasked(u32::from_le_bytes([c0, c1, c2, c3]));
        let mut crc = crc32c::crc32c(&[kind]);
        body.iter().any(|byte| {
            crc = crc32c::crc32c_append(crc, &[*byte]);
            crc == stored
        })
    }
}

/// Returns the valid recyclable record at the start of `bytes`, whatever its WAL number is.
fn record_of_any_log(bytes: &[u8]) -> Option<Record<'_>> {
    let &[.., n0, n1, n2, n3] = bytes.first_chunk::<RECYCLABLE_HEADER_LEN>()?;
    let number = u32::from_le_bytes([n0, n1, n2, n3]).into();
    Log { bytes, number }.record_of(Some(Format::Recyclable), bytes)
}

fn flip(bytes: &mut [u8], bit: usize) {
    if let Some(byte) = bytes.get_mut(bit / 8) {
        *byte ^= 1 << (bit % 8);
    }
}

/// Returns the checksum that a record stores.
pub(super) fn checksum(kind: u8, body: &[u8]) -> u32 {
    #[cfg(test)]
    tests::CHECKSUMS.set(tests::CHECKSUMS.get() + 1);
    masked(crc32c::crc32c_append(crc32c::crc32c(&[kind]), body))
}

/// RocksDB masks checksums in files (`util/crc32c.h`).
fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

fn unmasked(stored: u32) -> u32 {
    stored.wrapping_sub(0xa282_ead8).rotate_left(15)
}

#[cfg(test)]
mod tests;
