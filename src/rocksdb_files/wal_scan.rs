//! Scans a WAL before RocksDB reads it. A MANIFEST consists of the same kind of records, so this
//! module also extracts its edits. The module does no I/O.
//!
//! # Purpose
//!
//! RocksDB's checksum of a WAL record does not cover its length. Recovery treats a record that
//! reaches past the end of the file, or a header of zeros, as a torn write and silently drops the
//! rest of the WAL. A record type of recycled WALs within another WAL makes RocksDB 11.8 read the
//! same position forever (`db/log_reader.cc`). One flipped bit can cause either.
//!
//! No valid record follows a torn write. If the valid records end before the file does, this module
//! therefore searches the rest of the file for another valid record, which indicates corruption.
//!
//! # Format
//!
//! ```text
//! plain       CRC-32C, masked: 4 | length: 2 | type: 1 | payload    little-endian
//! recyclable  CRC-32C, masked: 4 | length: 2 | type: 1 | WAL number, its low bits: 4 | payload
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
//! # Limits
//!
//! In two cases the scan cannot tell a torn write from corruption, and the plan decides with the
//! help of the sync marker and the sync notes:
//!
//! - A power cut may lose a page in the middle of an unsynced write. The scan reports corruption.
//! - In a recycled WAL, old bytes fill the missing part of a torn last write, so that it looks like
//!   a record with a corrupt payload. The scan takes both for a torn write. It does recognise a
//!   corrupt header, because the record becomes valid with one flipped bit or with another length.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian};
use memchr::memmem::Finder;

pub(crate) const BLOCK_LEN: usize = 32 << 10;
/// The length of a plain header. A recyclable header begins with the same fields.
pub(crate) const HEADER_LEN: usize = 7;
/// The length of the WAL number in a recyclable header.
pub(crate) const WAL_NUMBER_LEN: usize = 4;
pub(crate) const RECYCLABLE_HEADER_LEN: usize = HEADER_LEN + WAL_NUMBER_LEN;

/// The WAL number with which a file of plain records is read. Such records contain no number.
pub(crate) const NO_WAL_NUMBER: u64 = 0;

/// The part of a batch that a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fragment {
    Whole,
    First,
    Middle,
    Last,
    /// A record that is no part of a batch: sizes of timestamps, or properties of the previous WAL.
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

/// Decodes a record type of `db/log_format.h`. Returns `None` for an unknown type, and for the type
/// that announces a compressed WAL, which no store writes.
fn type_of(kind: u8) -> Option<(Format, Fragment)> {
    use Format::{Plain, Recyclable};
    Some(match kind {
        1 => (Plain, Fragment::Whole),
        2 => (Plain, Fragment::First),
        3 => (Plain, Fragment::Middle),
        4 => (Plain, Fragment::Last),
        5 => (Recyclable, Fragment::Whole),
        6 => (Recyclable, Fragment::First),
        7 => (Recyclable, Fragment::Middle),
        8 => (Recyclable, Fragment::Last),
        10 | 130 => (Plain, Fragment::Other),
        11 | 131 => (Recyclable, Fragment::Other),
        _ => return None,
    })
}

/// The unverified fields with which the records of both formats begin.
#[derive(Clone, Copy)]
struct RecordHeader {
    checksum: u32,
    payload_len: usize,
    /// The type of the record, which [`type_of`] decodes.
    kind: u8,
}

impl RecordHeader {
    /// Returns the header at the start of `bytes`, and all bytes after it.
    #[inline]
    fn split(bytes: &[u8]) -> Option<(RecordHeader, &[u8])> {
        let (&[checksum @ .., len_low, len_high, kind], rest) =
            bytes.split_first_chunk::<HEADER_LEN>()?;
        let header = RecordHeader {
            checksum: u32::from_le_bytes(checksum),
            payload_len: usize::from(u16::from_le_bytes([len_low, len_high])),
            kind,
        };
        Some((header, rest))
    }

    /// Returns the length of the record's *body*: its WAL number, if it has one, and its payload.
    fn body_len(self, format: Format) -> usize {
        format.header_len() - HEADER_LEN + self.payload_len
    }

    fn is_recyclable(self) -> bool {
        matches!(type_of(self.kind), Some((Format::Recyclable, _)))
    }
}

/// A record with a valid checksum.
struct WalRecord<'a> {
    format: Format,
    fragment: Fragment,
    payload: &'a [u8],
}

impl WalRecord<'_> {
    /// Returns the length of the record in the file, including its header.
    fn len(&self) -> usize {
        self.format.header_len() + self.payload.len()
    }
}

/// The content of a position without a valid record of this WAL.
enum NoRecord {
    /// The end of a block, too short for a header.
    BlockEnd,
    /// Zeros, a record that reaches past the end of the file, or remains of an older WAL: possibly
    /// a torn write.
    End,
    /// Content that a write does not leave by merely stopping early, with its description.
    Corruption(&'static str),
}

/// Probable corruption of a WAL. An unsynced write that lost a page in a power cut looks the same;
/// the sync marker and the sync notes decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WalCorruption {
    pub offset: usize,
    /// Describes the content at `offset`, for the text of an error.
    pub reason: &'static str,
    /// The valid batches before the corruption.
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
const WRONG_CHECKSUM: &str = "a record with a wrong checksum";
const INVALID_BEFORE_VALID: &str = "an invalid record before valid ones";

/// Returns the offset at which RocksDB would loop forever, if there is one. RocksDB 11.8
/// (`ReadPhysicalRecord`) does so at a recyclable header in a WAL whose first record is plain.
///
/// The search moves through the WAL as RocksDB does: it steps over valid records, and skips the
/// rest of a block after anything else. The caller has verified the records before `start`.
pub(crate) fn hangs_rocksdb_at(bytes: &[u8], start: usize) -> Option<usize> {
    let has_recyclable_header =
        |bytes: &[u8]| RecordHeader::split(bytes).is_some_and(|(header, _)| header.is_recyclable());
    if has_recyclable_header(bytes) {
        return None;
    }

    let reader = RecordReader {
        bytes,
        number: NO_WAL_NUMBER,
    };
    let mut offset = start;
    let mut has_plain_record = start > 0;
    while offset < bytes.len() {
        let rest = reader.rest_of_block(offset);
        if has_recyclable_header(rest) {
            // Without an earlier valid record, RocksDB takes the whole WAL for a recycled one.
            return if has_plain_record { Some(offset) } else { None };
        }

        match reader.parse(rest) {
            Some(record) => {
                has_plain_record = true;
                offset += record.len();
            }
            None => offset = next_block(offset),
        }
    }
    None
}

/// Returns whether the bytes begin with a valid record of WAL `number`, of any type.
pub(crate) fn starts_with_record(bytes: &[u8], number: u64) -> bool {
    let reader = RecordReader { bytes, number };
    reader.parse(reader.rest_of_block(0)).is_some() || is_unknown_record(reader.rest_of_block(0))
}

/// The rest of a file of plain records, from an invalid record that a power cut can have left.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TornTail<'a> {
    /// The offset of the invalid record.
    pub offset: usize,
    /// Whether valid records follow. A write of several records can lose only its first sector.
    pub has_later_records: bool,
    /// The payloads of those later records that are not fragments.
    pub later_payloads: Vec<&'a [u8]>,
}

/// Returns the part of a file of plain records that may be a torn write.
///
/// Returns `None` if all records are valid, or if the first invalid record cannot be a torn write,
/// for example because it begins the file.
pub(crate) fn torn_tail(bytes: &[u8]) -> Option<TornTail<'_>> {
    let reader = RecordReader {
        bytes,
        number: NO_WAL_NUMBER,
    };
    let mut offset = 0;
    while offset < bytes.len() {
        match reader.record_at(offset, Some(Format::Plain)) {
            Ok(record) => offset += record.len(),
            Err(NoRecord::BlockEnd) => offset = next_block(offset),
            // A write that has lost a page has a wrong checksum, but none of the other defects.
            Err(NoRecord::Corruption(reason)) if reason != WRONG_CHECKSUM => return None,
            Err(_) if offset == 0 => return None,
            Err(_) => return Some(reader.tail_from(offset)),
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

/// The content of a file of plain records, up to its first invalid record.
pub(crate) struct ValidPayloads {
    pub payloads: Vec<Payload>,
    /// The offset of the first invalid record, or `None` if all records are valid.
    pub invalid_offset: Option<usize>,
}

/// Reads a file of plain records, such as a MANIFEST, and joins the fragments of each payload.
/// Omits a payload whose last fragment is missing.
pub(crate) fn payloads(bytes: &[u8]) -> ValidPayloads {
    let reader = RecordReader {
        bytes,
        number: NO_WAL_NUMBER,
    };
    let mut payloads = Vec::new();
    let mut partial_payload: Option<Vec<u8>> = None;
    let mut offset = 0;

    let invalid_offset = loop {
        if offset >= bytes.len() {
            break None;
        }
        let record = match reader.record_at(offset, Some(Format::Plain)) {
            Ok(record) => record,
            Err(NoRecord::BlockEnd) => {
                offset = next_block(offset);
                continue;
            }
            Err(_) => break Some(offset),
        };

        let mut payload = match (record.fragment, partial_payload.take()) {
            (Fragment::Whole | Fragment::First, None) => Vec::new(),
            (Fragment::Middle | Fragment::Last, Some(payload)) => payload,
            _ => break Some(offset),
        };
        payload.extend_from_slice(record.payload);
        offset += record.len();

        match record.fragment {
            Fragment::Whole | Fragment::Last => payloads.push(Payload {
                bytes: payload,
                end: offset,
            }),
            _ => partial_payload = Some(payload),
        }
    };

    ValidPayloads {
        payloads,
        invalid_offset,
    }
}

/// Returns whether the known records of WAL `number` end at an *unknown* record. Such a record has
/// a valid checksum but an unknown type, so another version of RocksDB wrote it.
///
/// The caller has verified the records before `start`.
pub(crate) fn has_unknown_record(bytes: &[u8], number: u64, start: usize) -> bool {
    let reader = RecordReader { bytes, number };
    let format = reader
        .parse(reader.rest_of_block(0))
        .map(|first| first.format);

    let mut offset = start;
    while offset < bytes.len() {
        match reader.record_at(offset, format) {
            Ok(record) => offset += record.len(),
            Err(NoRecord::BlockEnd) => offset = next_block(offset),
            Err(_) => return is_unknown_record(reader.rest_of_block(offset)),
        }
    }
    false
}

/// Returns whether `rest`, the rest of a block, starts with a valid record of an unknown type.
fn is_unknown_record(rest: &[u8]) -> bool {
    let Some((header, after_header)) = RecordHeader::split(rest) else {
        return false;
    };

    // An unknown type does not tell the format of its record, so try both.
    let is_valid_as = |format: Format| {
        let body = after_header.get(..header.body_len(format));
        body.is_some_and(|body| checksum(header.kind, body) == header.checksum)
    };
    type_of(header.kind).is_none()
        && (is_valid_as(Format::Plain) || is_valid_as(Format::Recyclable))
}

/// Checks WAL `number`, and returns its valid batches. A torn write may follow them.
pub(crate) fn check(bytes: &[u8], number: u64) -> Result<ValidPrefix, WalCorruption> {
    let reader = RecordReader { bytes, number };
    let mut batches = BatchAssembler::default();
    let mut format = None;
    let mut offset = 0;

    while offset < bytes.len() {
        match reader.record_at(offset, format) {
            Ok(record) => {
                format = Some(record.format);
                if let Err(reason) = batches.add(&record) {
                    return Err(batches.into_corruption(offset, reason));
                }

                offset += record.len();
                if batches.partial_batch.is_none() {
                    batches.prefix.end = offset;
                }
            }
            Err(NoRecord::BlockEnd) => offset = next_block(offset),
            Err(NoRecord::Corruption(reason)) => {
                return Err(batches.into_corruption(offset, reason));
            }
            Err(NoRecord::End) => match reader.check_end(offset, format) {
                Ok(()) => break,
                Err(reason) => return Err(batches.into_corruption(offset, reason)),
            },
        }
    }
    Ok(batches.prefix)
}

/// Returns the start of the block after the one that contains `offset`.
fn next_block(offset: usize) -> usize {
    (offset / BLOCK_LEN + 1) * BLOCK_LEN
}

/// Joins the records of a WAL into batches, and checks that their sequence numbers have no gaps.
#[derive(Default)]
struct BatchAssembler {
    /// The complete batches so far.
    prefix: ValidPrefix,
    /// A batch whose last fragment is still missing.
    partial_batch: Option<Vec<u8>>,
}

impl BatchAssembler {
    /// The length of a batch's sequence number and count.
    const BATCH_HEADER_LEN: usize = 12;

    /// Adds the next record. The error describes why the record cannot follow the earlier ones.
    fn add(&mut self, record: &WalRecord<'_>) -> Result<(), &'static str> {
        match (record.fragment, self.partial_batch.take()) {
            (Fragment::Other, partial_batch) => {
                self.partial_batch = partial_batch;
                Ok(())
            }
            (Fragment::Whole, None) => self.complete_batch(record.payload),
            (Fragment::First, None) => {
                self.partial_batch = Some(record.payload.to_vec());
                Ok(())
            }
            (Fragment::Middle | Fragment::Last, Some(mut batch)) => {
                batch.extend_from_slice(record.payload);
                if record.fragment == Fragment::Last {
                    return self.complete_batch(&batch);
                }
                self.partial_batch = Some(batch);
                Ok(())
            }
            (Fragment::Whole | Fragment::First, Some(_)) => Err("a batch without its end"),
            (Fragment::Middle | Fragment::Last, None) => Err("a batch without its beginning"),
        }
    }

    /// Adds the sequence numbers of a complete batch to the valid prefix.
    fn complete_batch(&mut self, batch: &[u8]) -> Result<(), &'static str> {
        let Some(header) = batch.first_chunk::<{ Self::BATCH_HEADER_LEN }>() else {
            return Err("a batch without a header");
        };
        let sequence = LittleEndian::read_u64(&header[..8]);
        let count = LittleEndian::read_u32(&header[8..]);
        let end = sequence.saturating_add(u64::from(count));

        match &mut self.prefix.sequences {
            Some(sequences) if sequences.end == sequence => sequences.end = end,
            Some(_) => return Err(SEQUENCE_GAP),
            None => self.prefix.sequences = Some(sequence..end),
        }
        Ok(())
    }

    /// Ends the scan with the corruption at `offset`, which follows the batches so far.
    fn into_corruption(self, offset: usize, reason: &'static str) -> WalCorruption {
        WalCorruption {
            offset,
            reason,
            prefix: self.prefix,
        }
    }
}

/// Reads the records in the bytes of a WAL or a MANIFEST.
struct RecordReader<'a> {
    bytes: &'a [u8],
    /// The WAL number that a recyclable record must contain. Plain records do not depend on it.
    number: u64,
}

impl<'a> RecordReader<'a> {
    /// Returns the bytes from `offset` to the end of its block or of the WAL.
    fn rest_of_block(&self, offset: usize) -> &'a [u8] {
        self.bytes
            .get(offset..next_block(offset).min(self.bytes.len()))
            .unwrap_or_default()
    }

    /// Reads the record at `offset`, or returns the reason why it is invalid. `format` is the
    /// format of the file's records, or `None` as long as no record has been read.
    fn record_at(&self, offset: usize, format: Option<Format>) -> Result<WalRecord<'a>, NoRecord> {
        let rest = self.rest_of_block(offset);
        let header_len = format.unwrap_or(Format::Plain).header_len();
        if next_block(offset) - offset < header_len {
            return Err(NoRecord::BlockEnd);
        }

        match self.parse_as(format, rest) {
            Some(record) => Ok(record),
            None => Err(self.classify_invalid(offset, format)),
        }
    }

    /// Collects the valid records after the invalid one at `offset`. The length of the invalid
    /// record cannot be trusted, so each later byte is tried as the start of a record.
    fn tail_from(&self, offset: usize) -> TornTail<'a> {
        let mut tail = TornTail {
            offset,
            has_later_records: false,
            later_payloads: Vec::new(),
        };

        for start in offset + 1..self.bytes.len() {
            let Some(record) = self.parse(self.rest_of_block(start)) else {
                continue;
            };
            tail.has_later_records = true;
            if record.fragment == Fragment::Whole {
                tail.later_payloads.push(record.payload);
            }
        }
        tail
    }

    /// Decides whether the invalid record at `offset` can be the end of the WAL, or is corrupt.
    fn classify_invalid(&self, offset: usize, format: Option<Format>) -> NoRecord {
        let Some((header, after_header)) = RecordHeader::split(self.rest_of_block(offset)) else {
            return NoRecord::End;
        };

        // Any old bytes can follow the last record of a recycled WAL, and zeros that of a new WAL.
        let is_recycled = match format {
            Some(format) => format == Format::Recyclable,
            None => header.is_recyclable(),
        };
        let is_zeroed = header.kind == 0 && header.payload_len == 0;
        if is_recycled || is_zeroed {
            return NoRecord::End;
        }

        let is_payload_complete = after_header.len() >= header.payload_len;
        let is_block_complete = next_block(offset) <= self.bytes.len();
        match type_of(header.kind) {
            Some((Format::Recyclable, _)) => NoRecord::Corruption(RECYCLED_RECORD),
            // A lost page that begins within the header leaves the type 0. Report it in the same
            // way as a lost page in the payload.
            None if header.kind == 0 => NoRecord::Corruption(WRONG_CHECKSUM),
            None => NoRecord::Corruption("a record of an unknown type"),
            Some(_) if is_payload_complete => NoRecord::Corruption(WRONG_CHECKSUM),
            Some(_) if is_block_complete => NoRecord::Corruption("a record longer than its block"),
            // The file ends within the record.
            Some(_) => NoRecord::End,
        }
    }

    /// Returns the valid record at the start of `rest` if it has `format`; `None` means any format.
    #[inline]
    fn parse_as<'b>(&self, format: Option<Format>, rest: &'b [u8]) -> Option<WalRecord<'b>> {
        // Compare the format before the checksum, for speed. The old payloads in a recycled WAL can
        // look like a plain header at every other byte, and each would cost a checksum to reject.
        // A false recyclable header is cheap to reject, because its WAL number does not match.
        let kind = *rest.get(HEADER_LEN - 1)?;
        let (record_format, _) = type_of(kind)?;
        if format.is_some_and(|format| format != record_format) {
            return None;
        }

        self.parse(rest)
    }

    /// Returns the valid record of this WAL at the start of `rest`, the rest of a block.
    fn parse<'b>(&self, rest: &'b [u8]) -> Option<WalRecord<'b>> {
        let (header, after_header) = RecordHeader::split(rest)?;
        let (format, fragment) = type_of(header.kind)?;
        let body = after_header.get(..header.body_len(format))?;
        let payload = self.payload_of(format, body)?;

        if checksum(header.kind, body) != header.checksum {
            return None;
        }
        Some(WalRecord {
            format,
            fragment,
            payload,
        })
    }

    /// Returns the payload of a record's body; `None` if it contains another WAL's number.
    fn payload_of<'b>(&self, format: Format, body: &'b [u8]) -> Option<&'b [u8]> {
        match format {
            Format::Plain => Some(body),
            Format::Recyclable => {
                // A record contains only the low 32 bits of the WAL number.
                let (number, payload) = body.split_first_chunk::<WAL_NUMBER_LEN>()?;
                if u32::from_le_bytes(*number) != self.number as u32 {
                    return None;
                }
                Some(payload)
            }
        }
    }

    /// Checks that the WAL really ends at `end`, where its valid records stop: no complete record
    /// with a corrupt header begins there, and no valid record follows at any later offset.
    fn check_end(&self, end: usize, format: Option<Format>) -> Result<(), &'static str> {
        if self.has_corrupt_header(end, format) {
            return Err("a record with a corrupt header");
        }

        // The header of a recyclable record has the low 32 bits of its WAL's number. A search for
        // these bytes finds the few offsets at which such a record can begin.
        let number_bytes = (self.number as u32).to_le_bytes();
        let number_finder = Finder::new(&number_bytes);

        // No record crosses the end of a block, so each block is searched by itself.
        let mut offset = end;
        while offset < self.bytes.len() {
            let rest = self.rest_of_block(offset);
            // A new WAL is extended with zeros, and these blocks need no search.
            if rest != [0; BLOCK_LEN] && self.contains_record(rest, format, &number_finder) {
                return Err(INVALID_BEFORE_VALID);
            }
            offset = next_block(offset);
        }
        Ok(())
    }

    /// Returns whether a valid record begins anywhere in `rest`, the rest of a block.
    /// `number_finder` searches for this WAL's number as a recyclable header stores it.
    fn contains_record(
        &self,
        mut rest: &[u8],
        format: Option<Format>,
        number_finder: &Finder<'_>,
    ) -> bool {
        while !rest.is_empty() {
            if self.parse_as(format, rest).is_some() {
                return true;
            }

            let next_candidate = match format {
                Some(Format::Plain) => 1,
                // A recyclable record has the WAL number `HEADER_LEN` bytes after its start, so
                // jump to the next offset for which that holds.
                Some(Format::Recyclable) => {
                    let later_bytes = rest.get(1 + HEADER_LEN..).unwrap_or_default();
                    match number_finder.find(later_bytes) {
                        Some(position) => 1 + position,
                        None => return false,
                    }
                }
                // Both formats are possible. Skip each valid record of an older WAL as a whole,
                // because a search within its payload could cost a checksum for each byte.
                None => match record_of_any_wal(rest) {
                    Some(old_record) => old_record.len(),
                    None => 1,
                },
            };
            rest = rest.get(next_candidate..).unwrap_or_default();
        }
        false
    }

    /// Returns whether another length or one flipped bit of the header makes the record at `offset`
    /// valid. Such a record was written completely, so it is corrupt and not torn.
    fn has_corrupt_header(&self, offset: usize, format: Option<Format>) -> bool {
        let rest = self.rest_of_block(offset);
        if self.has_corrupt_length(rest) {
            return true;
        }

        let mut candidate = rest.to_vec();
        let header_bits = RECYCLABLE_HEADER_LEN.min(rest.len()) * 8;
        (0..header_bits).any(|bit| {
            flip_bit(&mut candidate, bit);
            let is_valid = self.parse_as(format, &candidate).is_some();
            flip_bit(&mut candidate, bit);
            is_valid
        })
    }

    /// Returns whether the record at the start of `rest` matches its checksum at any length within
    /// the block. The caller has rejected the record as it is stored, so a match means that its
    /// length field is corrupt.
    fn has_corrupt_length(&self, rest: &[u8]) -> bool {
        let Some((header, body)) = RecordHeader::split(rest) else {
            return false;
        };
        let Some((format, _)) = type_of(header.kind) else {
            return false;
        };
        // An intact record of an older WAL would match its checksum too, but is no corruption.
        let lacks_this_wal_number = self.payload_of(format, body).is_none();
        if lacks_this_wal_number {
            return false;
        }

        // Extending the CRC byte by byte tries all lengths in one pass.
        let stored_crc = unmasked(header.checksum);
        let mut crc = crc32c::crc32c(&[header.kind]);
        body.iter().any(|byte| {
            crc = crc32c::crc32c_append(crc, &[*byte]);
            crc == stored_crc
        })
    }
}

/// Returns the valid recyclable record at the start of `bytes`, whatever its WAL number is.
fn record_of_any_wal(bytes: &[u8]) -> Option<WalRecord<'_>> {
    let header = bytes.first_chunk::<RECYCLABLE_HEADER_LEN>()?;
    let number = u32::from_le_bytes(*header.last_chunk::<WAL_NUMBER_LEN>()?).into();
    RecordReader { bytes, number }.parse_as(Some(Format::Recyclable), bytes)
}

fn flip_bit(bytes: &mut [u8], bit: usize) {
    if let Some(byte) = bytes.get_mut(bit / 8) {
        *byte ^= 1 << (bit % 8);
    }
}

/// Returns the checksum that a record stores.
pub(crate) fn checksum(kind: u8, body: &[u8]) -> u32 {
    #[cfg(test)]
    tests::CHECKSUMS.set(tests::CHECKSUMS.get() + 1);
    masked(crc32c::crc32c_append(crc32c::crc32c(&[kind]), body))
}

/// The constant with which RocksDB masks the CRCs in its files (`util/crc32c.h`).
const MASK_DELTA: u32 = 0xa282_ead8;

/// Converts a CRC to the form in which RocksDB stores it.
fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(MASK_DELTA)
}

fn unmasked(stored_crc: u32) -> u32 {
    stored_crc.wrapping_sub(MASK_DELTA).rotate_left(15)
}

#[cfg(test)]
mod tests;
