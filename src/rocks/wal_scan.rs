//! Scans a write-ahead log before RocksDB reads it. Pure.
//!
//! RocksDB's checksum of a log record does not cover its length. Recovery treats a record that
//! reaches past the end of the file, or a header of zeros, as a torn write and silently drops the
//! rest of the log. A record type of recycled logs within another log makes RocksDB 11.8 read the
//! same position forever (`db/log_reader.cc`). One flipped bit can cause either.
//!
//! No valid record follows a torn write. If the valid records end before the file does, this module
//! therefore searches the rest for one, which proves damage.
//!
//! ```text
//! record      CRC-32C, masked: 4 | length: 2 | type: 1 | payload    little-endian
//! recyclable  CRC-32C, masked: 4 | length: 2 | type: 1 | log number, its low bits: 4 | payload
//! batch       sequence number: 8 | count: 4 | ...    one payload, or several concatenated ones
//! ```
//! The checksum covers the type, the log number and the payload. Records do not cross blocks of
//! 32 KiB: a longer batch is split into a first, middle and last fragment (`db/log_format.h`). Zeros
//! fill the end of a block that has no room for a header.
//!
//! RocksDB renames an old log to recycle it and overwrites it from the start. All records of such a
//! log are recyclable ones. After them follow the remains of older logs, which begin within a record
//! and include valid records of lower log numbers.
//!
//! The scan cannot decide two cases; the sync marker does. A power cut may lose a page in the middle
//! of an unsynced write, which looks like damage. In a recycled log, a torn last write looks like one
//! with a damaged payload; both are dropped. A damaged header differs from a torn one: the record is
//! valid after one flipped bit or with another length.

use std::ops::Range;

use crate::format::{keys, write_batch};

const BLOCK_LEN: usize = 32 << 10;
const HEADER_LEN: usize = 7;
const RECYCLABLE_HEADER_LEN: usize = HEADER_LEN + 4;

/// The part of a batch that a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Whole,
    First,
    Middle,
    Last,
    /// No batch: sizes of timestamps, or properties of the previous log.
    Other,
}

/// The format of a log's records; recyclable ones contain the log's number.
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

/// Decodes a type of `db/log_format.h`, except that of compressed logs, which no store writes.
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

/// The content of a position without a valid record of this log.
enum Invalid {
    /// The end of a block, too short for a header.
    BlockEnd,
    /// Zeros, a record that reaches past the end of the file, or remains of an older log: possibly a
    /// torn write.
    End,
    /// Content that no interrupted write leaves.
    Damage(&'static str),
}

/// Probable damage to a log. An unsynced write that lost a page in a power cut looks the same; the
/// sync marker decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub offset: usize,
    pub reason: &'static str,
    pub prefix: ValidPrefix,
}

/// The valid batches at the start of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ValidPrefix {
    /// The sequence numbers of the batches; `None` without a batch.
    pub sequences: Option<Range<u64>>,
    /// The offset at which the last batch ends. A log that is cut off here is valid.
    pub end: usize,
    /// Whether a batch changes the format record, or has records that no store writes.
    pub may_change_format: bool,
}

const SEQUENCE_GAP: &str = "a gap in the sequence numbers";
const RECYCLED_RECORD: &str = "a record of a recycled log in a new log";
const CHECKSUM: &str = "a record with a wrong checksum";
const INVALID_BEFORE_VALID: &str = "an invalid record before valid ones";

/// The expected and the found record where RocksDB would loop forever.
pub(crate) const HANGS: (&str, &str) = (
    "a record of the same type as the earlier ones",
    "a record of a recycled log",
);

/// Returns the offset that RocksDB (11.8, `ReadPhysicalRecord`) would read forever: a header of a
/// recycled log in a log that begins without one. RocksDB reads valid records and skips the rest of
/// a block after anything else. A MANIFEST has the same format. The records before `start` are known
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
            // The first record determines the type of the log.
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

/// Returns the offset of a torn write at the end of a file of plain records. Returns `None` if all
/// records are valid, none is, or a valid one follows an invalid one.
pub(crate) fn torn_tail(bytes: &[u8]) -> Option<usize> {
    let log = Log { bytes, number: 0 };
    let mut offset = 0;
    while offset < bytes.len() {
        match log.at(offset, Some(Format::Plain)) {
            Ok(record) => offset += record.len(),
            Err(Invalid::BlockEnd) => offset = next_block(offset),
            Err(Invalid::Damage(reason)) if reason != CHECKSUM => return None,
            Err(_) => {
                let is_valid = |at| log.record(log.rest_of_block(at)).is_some();
                let torn = offset > 0 && !(offset + 1..bytes.len()).any(is_valid);
                return torn.then_some(offset);
            }
        }
    }
    None
}

/// Returns the payloads of a file of plain records, with fragments joined, up to the first invalid
/// record, and the offset of that record.
pub(crate) fn payloads(bytes: &[u8]) -> (Vec<Vec<u8>>, Option<usize>) {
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
                match record.part {
                    Part::Whole | Part::Last => payloads.push(payload),
                    _ => begun = Some(payload),
                }
                offset += record.len();
            }
            Err(Invalid::BlockEnd) => offset = next_block(offset),
            Err(_) => return (payloads, Some(offset)),
        }
    }
    (payloads, begun.map(|_| offset))
}

/// Returns whether the first invalid record after `start` has a valid checksum but an unknown type:
/// another version of RocksDB wrote it. The records of log `number` before `start` are valid.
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

/// Checks log `number` up to its end or a torn write.
pub(crate) fn check(log: &[u8], number: u64) -> Result<ValidPrefix, Damage> {
    let mut batches = Batches::default();
    let scanned = scan(&Log { bytes: log, number }, &mut batches);
    let prefix = batches.prefix;
    match scanned {
        Ok(()) => Ok(prefix),
        Err((offset, reason)) => Err(Damage {
            offset,
            reason,
            prefix,
        }),
    }
}

/// Adds the records of a log to `batches`; the error is the offset of damage and its kind.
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
            Err(Invalid::Damage(reason)) => return Err((offset, reason)),
            Err(Invalid::End) => return log.check_end(offset, format).map_err(|e| (offset, e)),
        }
    }
    Ok(())
}

fn next_block(offset: usize) -> usize {
    (offset / BLOCK_LEN + 1) * BLOCK_LEN
}

/// Joins the records of a log to batches.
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
        self.prefix.may_change_format |= write_batch::may_change(batch, keys::FORMAT);
        Ok(())
    }
}

struct Log<'a> {
    bytes: &'a [u8],
    number: u64,
}

impl<'a> Log<'a> {
    /// Returns the bytes from `offset` to the end of its block or of the log.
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
            Some((Format::Recyclable, _)) => Invalid::Damage(RECYCLED_RECORD),
            // A lost page leaves zeros after the first bytes of a header.
            None if kind == 0 => Invalid::Damage(CHECKSUM),
            None => Invalid::Damage("a record of an unknown type"),
            Some(_) if rest.len() >= HEADER_LEN + len => Invalid::Damage(CHECKSUM),
            Some(_) if next_block(offset) <= self.bytes.len() => {
                Invalid::Damage("a record longer than its block")
            }
            Some(_) => Invalid::End,
        })
    }

    /// Returns the valid record at the start of `rest`, if it has the given format.
    fn record_of<'b>(&self, format: Option<Format>, rest: &'b [u8]) -> Option<Record<'b>> {
        self.record(rest)
            .filter(|record| format.is_none_or(|format| format == record.format))
    }

    /// Returns the valid record of this log at the start of `rest`, the rest of a block.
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

    /// Returns the payload of a record's body; `None` if it contains another log's number.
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
        if self.has_damaged_header(end, format) {
            return Err("a record with a damaged header");
        }
        for offset in end + 1..self.bytes.len() {
            // Checking the type first avoids most checksums.
            let kind = self.bytes.get(offset + HEADER_LEN - 1);
            if kind.is_some_and(|kind| type_of(*kind).is_some())
                && self.record_of(format, self.rest_of_block(offset)).is_some()
            {
                return Err(INVALID_BEFORE_VALID);
            }
        }
        Ok(())
    }

    /// Returns whether another length or one flipped bit of the header makes the record at `offset`
    /// valid, so that it is not torn.
    fn has_damaged_header(&self, offset: usize, format: Option<Format>) -> bool {
        let rest = self.rest_of_block(offset);
        if self.has_damaged_length(rest) {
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
    fn has_damaged_length(&self, rest: &[u8]) -> bool {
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

fn flip(bytes: &mut [u8], bit: usize) {
    if let Some(byte) = bytes.get_mut(bit / 8) {
        *byte ^= 1 << (bit % 8);
    }
}

/// Returns the checksum that a record stores.
fn checksum(kind: u8, body: &[u8]) -> u32 {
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
mod tests {
    use super::*;

    const NUMBER: u64 = 12;
    const OLDER: u64 = 9;

    /// Writes a log as RocksDB's `log::Writer` does.
    struct Writer {
        bytes: Vec<u8>,
        format: Format,
        number: u64,
        sequence: u64,
        /// The offsets of the headers.
        headers: Vec<usize>,
    }

    impl Writer {
        fn new(format: Format, number: u64) -> Self {
            Writer {
                bytes: Vec::new(),
                format,
                number,
                sequence: number * 1000,
                headers: Vec::new(),
            }
        }

        fn batch(&mut self, len: usize) {
            let mut batch = self.sequence.to_le_bytes().to_vec();
            batch.extend(3u32.to_le_bytes());
            batch.extend((0..len).map(|n| (n * 31 + len) as u8));
            self.sequence += 3;
            let mut rest = &batch[..];
            let mut begin = true;
            while begin || !rest.is_empty() {
                let header_len = self.format.header_len();
                let left = BLOCK_LEN - self.bytes.len() % BLOCK_LEN;
                if left < header_len {
                    self.bytes.extend(vec![0; left]);
                    continue;
                }
                let (payload, behind) = rest.split_at(rest.len().min(left - header_len));
                let kind = match (begin, behind.is_empty()) {
                    (true, true) => 1,
                    (true, false) => 2,
                    (false, false) => 3,
                    (false, true) => 4,
                };
                self.record(kind, payload);
                (rest, begin) = (behind, false);
            }
        }

        fn record(&mut self, plain_kind: u8, payload: &[u8]) {
            let mut body = Vec::new();
            let mut kind = plain_kind;
            if self.format == Format::Recyclable {
                kind += 4;
                body.extend((self.number as u32).to_le_bytes());
            }
            body.extend(payload);
            self.headers.push(self.bytes.len());
            self.bytes.extend(checksum(kind, &body).to_le_bytes());
            self.bytes.extend((payload.len() as u16).to_le_bytes());
            self.bytes.push(kind);
            self.bytes.extend(body);
        }
    }

    /// Writes a block of records, one that is split at the end of the block, and two more.
    fn written(format: Format, number: u64) -> Writer {
        let mut log = Writer::new(format, number);
        while log.bytes.len() < BLOCK_LEN - 3000 {
            log.batch(997);
        }
        log.batch(3300);
        log.batch(6);
        log.batch(13);
        log
    }

    /// Overwrites the start of an older log with `live`; `shift` moves the older log's records.
    fn over_stale(live: &[u8], shift: usize) -> Vec<u8> {
        let mut stale = Writer::new(Format::Recyclable, OLDER);
        stale.batch(shift);
        while stale.bytes.len() < live.len() + 9000 {
            stale.batch(100);
            stale.batch(3000);
        }
        stale.bytes[..live.len()].copy_from_slice(live);
        stale.bytes
    }

    fn sequences(log: &[u8]) -> Option<Range<u64>> {
        check(log, NUMBER).unwrap().sequences
    }

    #[test]
    fn check_returns_sequence_numbers_and_end() {
        for format in [Format::Plain, Format::Recyclable] {
            let log = written(format, NUMBER);
            let whole = ValidPrefix {
                sequences: Some(12_000..log.sequence),
                end: log.bytes.len(),
                may_change_format: true,
            };
            assert_eq!(check(&log.bytes, NUMBER), Ok(whole));
            assert_eq!(
                check(&over_stale(&log.bytes, 0), NUMBER).is_ok(),
                format == Format::Recyclable
            );
        }
        let log = written(Format::Recyclable, NUMBER);
        let whole = check(&over_stale(&log.bytes, 0), NUMBER).unwrap();
        assert_eq!(whole.sequences, Some(12_000..log.sequence));
        assert_eq!(whole.end, log.bytes.len(), "without the stale bytes");
        assert_eq!(sequences(&over_stale(&[], 0)), None);
        assert_eq!(sequences(&[]), None);
        assert_eq!(sequences(&[0; 70_000]), None);
    }

    #[test]
    fn check_accepts_log_torn_anywhere() {
        let log = written(Format::Plain, NUMBER).bytes;
        for cut in (0..200).chain(BLOCK_LEN - 2000..log.len()) {
            assert!(check(&log[..cut], NUMBER).is_ok(), "cut at {cut}");
            let mut zeroed = log[..cut].to_vec();
            zeroed.resize(log.len() + 5000, 0);
            // A record that ends in zeros may be refused for its checksum, as RocksDB does.
            let found = check(&zeroed, NUMBER).err();
            let is_torn = found.is_none_or(|found| found.reason != INVALID_BEFORE_VALID);
            assert!(is_torn, "cut at {cut}");
        }
    }

    #[test]
    fn check_accepts_recycled_log_torn_anywhere() {
        let log = written(Format::Recyclable, NUMBER);
        let last = log.bytes.len() - 40;
        let sampled = (60..last).step_by(211);
        for cut in (0..60).chain(sampled).chain(last..log.bytes.len()) {
            for stale in [0, 113] {
                let torn = over_stale(&log.bytes[..cut], stale);
                let found = check(&torn, NUMBER);
                let whole = found.unwrap_or_else(|e| panic!("cut {cut}, stale {stale}: {e:?}"));
                let all = whole.sequences.is_some_and(|all| all.end == log.sequence);
                assert!(!all, "cut {cut}, stale {stale}");
            }
        }
    }

    #[test]
    fn check_refuses_every_flipped_bit_of_header() {
        for format in [Format::Plain, Format::Recyclable] {
            let log = written(format, NUMBER);
            let mut images = vec![log.bytes.clone()];
            if format == Format::Recyclable {
                images.extend([0, 113].map(|stale| over_stale(&log.bytes, stale)));
            }
            for image in &mut images {
                let second_block = log.headers.len() - 5;
                for header in log.headers[..1].iter().chain(&log.headers[second_block..]) {
                    for bit in header * 8..(header + format.header_len()) * 8 {
                        flip(image, bit);
                        let found = check(image, NUMBER);
                        assert!(found.is_err(), "{format:?}, header {header}, bit {bit}");
                        flip(image, bit);
                    }
                }
            }
        }
    }

    /// In a recycled log, a torn last write looks like a damaged one.
    #[test]
    fn check_refuses_damaged_payload_except_last_of_recycled_log() {
        let log = written(Format::Recyclable, NUMBER);
        let image = over_stale(&log.bytes, 113);
        let payload = |header: usize| (header + RECYCLABLE_HEADER_LEN + 2) * 8;
        for header in &log.headers {
            let mut damaged = image.clone();
            flip(&mut damaged, payload(*header));
            let is_last = Some(header) == log.headers.last();
            assert_eq!(check(&damaged, NUMBER).is_ok(), is_last, "header {header}");
        }
    }

    #[test]
    fn check_refuses_zeros_before_valid_record() {
        for format in [Format::Plain, Format::Recyclable] {
            let log = written(format, NUMBER);
            let at = log.headers[log.headers.len() - 2];
            let mut damaged = log.bytes.clone();
            damaged[at..at + format.header_len()].fill(0);
            let damage = Damage {
                offset: at,
                reason: INVALID_BEFORE_VALID,
                prefix: ValidPrefix {
                    sequences: Some(12_000..log.sequence - 6),
                    end: at,
                    may_change_format: true,
                },
            };
            assert_eq!(check(&damaged, NUMBER), Err(damage));
        }
    }

    /// Also after damage to the second fragment of a batch, whose first one is still valid.
    #[test]
    fn check_accepts_log_cut_after_valid_prefix() {
        for format in [Format::Plain, Format::Recyclable] {
            let log = written(format, NUMBER);
            for header in &log.headers[log.headers.len() - 6..] {
                for image in [log.bytes.clone(), over_stale(&log.bytes, 113)] {
                    let mut damaged = image;
                    damaged[header + format.header_len() + 2] ^= 1;
                    let prefix = check(&damaged, NUMBER).unwrap_or_else(|damage| damage.prefix);
                    assert!(prefix.end <= *header);
                    damaged.truncate(prefix.end);
                    assert_eq!(check(&damaged, NUMBER), Ok(prefix));
                }
            }
        }
    }

    #[test]
    fn check_refuses_missing_batch_and_fragment() {
        let mut log = Writer::new(Format::Recyclable, NUMBER);
        log.batch(10);
        log.sequence += 1;
        log.batch(10);
        assert_eq!(check(&log.bytes, NUMBER).unwrap_err().reason, SEQUENCE_GAP);
        let fragments = [
            (&[4][..], "a batch without its beginning"),
            (&[2, 1], "a batch without its end"),
        ];
        for (kinds, reason) in fragments {
            let mut log = Writer::new(Format::Plain, NUMBER);
            kinds.iter().for_each(|kind| log.record(*kind, &[7; 30]));
            assert_eq!(check(&log.bytes, NUMBER).unwrap_err().reason, reason);
        }
    }

    #[test]
    fn has_foreign_record_finds_valid_record_of_unknown_type() {
        for format in [Format::Plain, Format::Recyclable] {
            let mut log = written(format, NUMBER);
            let is_foreign = |bytes: &[u8]| has_foreign_record(bytes, NUMBER, 0);
            assert!(!is_foreign(&log.bytes));
            let end = log.bytes.len();
            log.record(60, &[7; 30]);
            assert!(is_foreign(&log.bytes), "{format:?}");
            assert!(has_foreign_record(&log.bytes, NUMBER, end));
            log.batch(10);
            assert!(is_foreign(&log.bytes), "{format:?}");
            log.bytes[end + RECYCLABLE_HEADER_LEN] ^= 1;
            assert!(!is_foreign(&log.bytes), "{format:?}: damage");
        }
        assert!(!has_foreign_record(&[0; 70_000], NUMBER, 0));
        assert!(!has_foreign_record(&[9; 12], NUMBER, 0));
    }

    #[test]
    fn torn_tail_ignores_damage_before_valid_record() {
        let mut log = Writer::new(Format::Plain, 0);
        log.batch(100);
        let first = log.bytes.len();
        log.batch(200);
        let whole = log.bytes.clone();
        assert_eq!(torn_tail(&whole), None);
        let mut torn = whole.clone();
        torn[first + 20..].fill(0);
        assert_eq!(torn_tail(&torn), Some(first));
        assert_eq!(torn_tail(&whole[..whole.len() - 1]), Some(first));
        let mut damaged = whole.clone();
        damaged[20] ^= 1;
        assert_eq!(torn_tail(&damaged), None, "no valid record before it");
        log.batch(50);
        let mut damaged = log.bytes.clone();
        damaged[first + 20] ^= 1;
        assert_eq!(torn_tail(&damaged), None, "a valid record after it");
    }

    #[test]
    fn hangs_rocksdb_at_finds_recycled_record_after_valid_records_and_damage() {
        let mut log = Writer::new(Format::Plain, NUMBER);
        log.batch(100);
        let end = log.bytes.len();
        let recycled = [7, 7, 7, 7, 0, 0, 5];
        let mut bytes = log.bytes.clone();
        assert_eq!(hangs_rocksdb_at(&bytes, 0), None);
        bytes.extend(recycled);
        assert_eq!(hangs_rocksdb_at(&bytes, 0), Some(end));
        assert_eq!(hangs_rocksdb_at(&bytes, end), Some(end));
        // RocksDB skips the rest of a damaged block.
        let mut bytes = log.bytes.clone();
        bytes.resize(BLOCK_LEN, 9);
        bytes.extend(recycled);
        assert_eq!(hangs_rocksdb_at(&bytes, 0), Some(BLOCK_LEN));
        // A log that begins with such a record is a recycled one.
        assert_eq!(hangs_rocksdb_at(&recycled, 0), None);
        let mut log = Writer::new(Format::Recyclable, NUMBER);
        log.batch(100);
        log.bytes.extend(recycled);
        assert_eq!(hangs_rocksdb_at(&log.bytes, end), None);
    }
}
