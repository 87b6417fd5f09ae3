//! Tests of the scan, on WALs that are written as RocksDB writes them.

use super::*;

/// The number of the WAL under test.
const NUMBER: u64 = 12;
/// The number that the file had before it was recycled.
const OLD_NUMBER: u64 = 9;

/// The sequence number with which a [`WalWriter`] begins the WAL under test.
const FIRST_SEQUENCE: u64 = NUMBER * 1000;

/// An arbitrary shift for [`recycled_wal`], which puts other old bytes after the new records.
const OLD_RECORDS_SHIFT: usize = 113;

// The types of plain records.
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const UNKNOWN_TYPE: u8 = 60;

thread_local! {
    /// Counts the checksums that this thread has computed, as a measure of the cost of a scan.
    pub(super) static CHECKSUMS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Writes a WAL as RocksDB's `log::Writer` does.
struct WalWriter {
    bytes: Vec<u8>,
    format: Format,
    number: u64,
    /// The sequence number of the next batch. It starts at 1000 times the number of the WAL.
    sequence: u64,
    /// The offsets of the headers.
    headers: Vec<usize>,
}

impl WalWriter {
    fn new(format: Format, number: u64) -> Self {
        WalWriter {
            bytes: Vec::new(),
            format,
            number,
            sequence: number * 1000,
            headers: Vec::new(),
        }
    }

    /// Appends a batch that takes three sequence numbers and has `len` bytes after its header.
    fn batch_of_len(&mut self, len: usize) {
        let mut batch = self.sequence.to_le_bytes().to_vec();
        batch.extend(3u32.to_le_bytes());
        batch.extend((0..len).map(|n| (n * 31 + len) as u8));
        self.sequence += 3;

        let mut rest = &batch[..];
        let mut is_first = true;
        while is_first || !rest.is_empty() {
            let header_len = self.format.header_len();
            let block_space = BLOCK_LEN - self.bytes.len() % BLOCK_LEN;
            if block_space < header_len {
                self.bytes.extend(vec![0; block_space]);
                continue;
            }

            let (payload, remainder) = rest.split_at(rest.len().min(block_space - header_len));
            let kind = match (is_first, remainder.is_empty()) {
                (true, true) => WHOLE,
                (true, false) => FIRST,
                (false, false) => MIDDLE,
                (false, true) => LAST,
            };
            self.record(kind, payload);
            rest = remainder;
            is_first = false;
        }
    }

    /// Appends one record. A recyclable WAL gets the recyclable variant of the type `plain_kind`.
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
fn sample_wal(format: Format, number: u64) -> WalWriter {
    let mut wal = WalWriter::new(format, number);
    while wal.bytes.len() < BLOCK_LEN - 3000 {
        wal.batch_of_len(997);
    }
    wal.batch_of_len(3300);
    wal.batch_of_len(6);
    wal.batch_of_len(13);
    wal
}

/// Returns a recycled WAL: an older, longer WAL whose start is overwritten with `live`. `shift`
/// moves the records of the older WAL by this many bytes.
fn recycled_wal(live: &[u8], shift: usize) -> Vec<u8> {
    let mut stale = WalWriter::new(Format::Recyclable, OLD_NUMBER);
    stale.batch_of_len(shift);
    while stale.bytes.len() < live.len() + 9000 {
        stale.batch_of_len(100);
        stale.batch_of_len(3000);
    }

    stale.bytes[..live.len()].copy_from_slice(live);
    stale.bytes
}

fn sequences(wal: &[u8]) -> Option<Range<u64>> {
    check(wal, NUMBER).unwrap().sequences
}

#[test]
fn check_returns_sequence_numbers_and_end() {
    for format in [Format::Plain, Format::Recyclable] {
        let wal = sample_wal(format, NUMBER);
        let whole = ValidPrefix {
            sequences: Some(FIRST_SEQUENCE..wal.sequence),
            end: wal.bytes.len(),
        };
        assert_eq!(check(&wal.bytes, NUMBER), Ok(whole));

        // Old bytes may follow recyclable records, but are corruption after plain ones.
        assert_eq!(
            check(&recycled_wal(&wal.bytes, 0), NUMBER).is_ok(),
            format == Format::Recyclable
        );
    }

    // The remains of an older WAL are not part of the result.
    let wal = sample_wal(Format::Recyclable, NUMBER);
    let whole = check(&recycled_wal(&wal.bytes, 0), NUMBER).unwrap();
    assert_eq!(whole.sequences, Some(FIRST_SEQUENCE..wal.sequence));
    assert_eq!(whole.end, wal.bytes.len(), "without the stale bytes");

    // A file with only old records, an empty file and a zeroed file have no batch.
    assert_eq!(sequences(&recycled_wal(&[], 0)), None);
    assert_eq!(sequences(&[]), None);
    assert_eq!(sequences(&[0; 70_000]), None);
}

/// Cuts a plain WAL at each offset near its start, and from shortly before its second block to its
/// end. The missing part is either absent or zeroed, as after a crash.
#[test]
fn check_accepts_wal_torn_anywhere() {
    let wal = sample_wal(Format::Plain, NUMBER).bytes;
    for cut in (0..200).chain(BLOCK_LEN - 2000..wal.len()) {
        assert!(check(&wal[..cut], NUMBER).is_ok(), "cut at {cut}");

        let mut zeroed = wal[..cut].to_vec();
        zeroed.resize(wal.len() + 5000, 0);
        // A record that ends in zeros may be refused for its checksum, as RocksDB does. But the
        // scan must not claim that valid records follow it.
        let result = check(&zeroed, NUMBER).err();
        let is_torn = result.is_none_or(|result| result.reason != INVALID_BEFORE_VALID);
        assert!(is_torn, "cut at {cut}");
    }
}

/// Stops the overwriting of an old WAL at each of the first 60 and last 40 bytes, and at a sample
/// of those between. The scan must accept the WAL, without the last batch, which is incomplete.
#[test]
fn check_accepts_recycled_wal_torn_anywhere() {
    let wal = sample_wal(Format::Recyclable, NUMBER);
    let tail_start = wal.bytes.len() - 40;
    let sampled_cuts = (60..tail_start).step_by(211);

    for cut in (0..60)
        .chain(sampled_cuts)
        .chain(tail_start..wal.bytes.len())
    {
        for stale in [0, OLD_RECORDS_SHIFT] {
            let torn = recycled_wal(&wal.bytes[..cut], stale);
            let result = check(&torn, NUMBER);
            let whole = result.unwrap_or_else(|e| panic!("cut {cut}, stale {stale}: {e:?}"));
            let has_last_batch = whole
                .sequences
                .is_some_and(|sequences| sequences.end == wal.sequence);
            assert!(!has_last_batch, "cut {cut}, stale {stale}");
        }
    }
}

#[test]
fn check_refuses_every_flipped_bit_of_header() {
    for format in [Format::Plain, Format::Recyclable] {
        let wal = sample_wal(format, NUMBER);
        let mut images = vec![wal.bytes.clone()];
        if format == Format::Recyclable {
            images.extend([0, OLD_RECORDS_SHIFT].map(|stale| recycled_wal(&wal.bytes, stale)));
        }

        // Test the first header, and the last five, which surround the end of the first block.
        for image in &mut images {
            let last_five = wal.headers.len() - 5;
            for header in wal.headers[..1].iter().chain(&wal.headers[last_five..]) {
                for bit in header * 8..(header + format.header_len()) * 8 {
                    flip_bit(image, bit);
                    let result = check(image, NUMBER);
                    assert!(result.is_err(), "{format:?}, header {header}, bit {bit}");
                    flip_bit(image, bit);
                }
            }
        }
    }
}

/// Flips a bit in the payload of each record in turn. The scan reports corruption except in the
/// last record: in a recycled WAL, that record could be a torn write that ends in old bytes.
#[test]
fn check_refuses_corrupt_payload_except_last_of_recycled_wal() {
    let wal = sample_wal(Format::Recyclable, NUMBER);
    let image = recycled_wal(&wal.bytes, OLD_RECORDS_SHIFT);
    let payload_bit = |header: usize| (header + RECYCLABLE_HEADER_LEN + 2) * 8;

    for header in &wal.headers {
        let mut corrupt = image.clone();
        flip_bit(&mut corrupt, payload_bit(*header));

        let is_last = Some(header) == wal.headers.last();
        assert_eq!(check(&corrupt, NUMBER).is_ok(), is_last, "header {header}");
    }
}

/// Zeroes the header of the second to last record. Zeros normally end a WAL, but the valid record
/// after them shows that data is missing.
#[test]
fn check_refuses_zeros_before_valid_record() {
    for format in [Format::Plain, Format::Recyclable] {
        let wal = sample_wal(format, NUMBER);
        let offset = wal.headers[wal.headers.len() - 2];
        let mut corrupt = wal.bytes.clone();
        corrupt[offset..offset + format.header_len()].fill(0);

        // The valid prefix lacks the last two batches, with three sequence numbers each.
        let corruption = WalCorruption {
            offset,
            reason: INVALID_BEFORE_VALID,
            prefix: ValidPrefix {
                sequences: Some(FIRST_SEQUENCE..wal.sequence - 6),
                end: offset,
            },
        };
        assert_eq!(check(&corrupt, NUMBER), Err(corruption));
    }
}

/// Corrupts each of the last records in turn, and cuts the WAL as an open would. If the second
/// fragment of a batch is corrupt, the cut also removes the valid first fragment.
#[test]
fn check_accepts_wal_cut_after_valid_prefix() {
    for format in [Format::Plain, Format::Recyclable] {
        let wal = sample_wal(format, NUMBER);
        for header in &wal.headers[wal.headers.len() - 6..] {
            for image in [
                wal.bytes.clone(),
                recycled_wal(&wal.bytes, OLD_RECORDS_SHIFT),
            ] {
                let mut corrupt = image;
                corrupt[header + format.header_len() + 2] ^= 1;

                let prefix = check(&corrupt, NUMBER).unwrap_or_else(|corruption| corruption.prefix);
                assert!(prefix.end <= *header);

                corrupt.truncate(prefix.end);
                assert_eq!(check(&corrupt, NUMBER), Ok(prefix));
            }
        }
    }
}

#[test]
fn check_refuses_missing_batch_and_fragment() {
    let mut wal = WalWriter::new(Format::Recyclable, NUMBER);
    wal.batch_of_len(10);

    // Skip a sequence number, as if a batch were lost.
    wal.sequence += 1;
    wal.batch_of_len(10);
    assert_eq!(check(&wal.bytes, NUMBER).unwrap_err().reason, SEQUENCE_GAP);

    // In these sequences of record types, a batch lacks its first or its last fragment.
    let fragments = [
        (&[LAST][..], "a batch without its beginning"),
        (&[FIRST, WHOLE], "a batch without its end"),
    ];
    for (kinds, reason) in fragments {
        let mut wal = WalWriter::new(Format::Plain, NUMBER);
        for kind in kinds {
            wal.record(*kind, &[7; 30]);
        }
        assert_eq!(check(&wal.bytes, NUMBER).unwrap_err().reason, reason);
    }
}

#[test]
fn has_unknown_record_finds_valid_record_of_unknown_type() {
    for format in [Format::Plain, Format::Recyclable] {
        let mut wal = sample_wal(format, NUMBER);
        let has_unknown = |bytes: &[u8]| has_unknown_record(bytes, NUMBER, 0);
        assert!(!has_unknown(&wal.bytes));

        let end = wal.bytes.len();
        wal.record(UNKNOWN_TYPE, &[7; 30]);
        assert!(has_unknown(&wal.bytes), "{format:?}");
        assert!(has_unknown_record(&wal.bytes, NUMBER, end));

        wal.batch_of_len(10);
        assert!(has_unknown(&wal.bytes), "{format:?}");

        // With a wrong checksum, the record no longer proves another version of RocksDB.
        wal.bytes[end + RECYCLABLE_HEADER_LEN] ^= 1;
        assert!(!has_unknown(&wal.bytes), "{format:?}: corruption");
    }

    // The types 0 and 9 are unknown too, but these bytes have no valid checksum.
    assert!(!has_unknown_record(&[0; 70_000], NUMBER, 0));
    assert!(!has_unknown_record(&[9; 12], NUMBER, 0));
}

#[test]
fn torn_tail_reports_valid_records_after_an_invalid_one() {
    let mut wal = WalWriter::new(Format::Plain, 0);
    wal.batch_of_len(100);
    let first_end = wal.bytes.len();
    wal.batch_of_len(200);
    let whole = wal.bytes.clone();
    assert_eq!(torn_tail(&whole), None);

    // The last record is torn if its end is zeroed or missing.
    let mut torn = whole.clone();
    torn[first_end + 20..].fill(0);
    for bytes in [&torn, &whole[..whole.len() - 1]] {
        let tail = torn_tail(bytes).unwrap();
        assert_eq!(tail.offset, first_end);
        assert!(!tail.has_later_records);
    }

    // An invalid record is not torn if it is the first. Byte 20 of a record is in its payload.
    let mut corrupt = whole.clone();
    corrupt[20] ^= 1;
    assert_eq!(torn_tail(&corrupt), None, "no valid record before it");

    wal.batch_of_len(50);
    let mut corrupt = wal.bytes.clone();
    corrupt[first_end + 20] ^= 1;
    let tail = torn_tail(&corrupt).unwrap();
    assert_eq!(tail.offset, first_end);
    assert!(tail.has_later_records);
    assert_eq!(tail.later_payloads, [&corrupt[whole.len() + HEADER_LEN..]]);
}

/// RocksDB loops forever on a recyclable header that follows plain records. The search must find
/// that header, whether it starts at offset 0 or at the end of the valid records.
#[test]
fn hangs_rocksdb_at_finds_recycled_record_after_valid_records_and_corruption() {
    let mut wal = WalWriter::new(Format::Plain, NUMBER);
    wal.batch_of_len(100);
    let end = wal.bytes.len();

    // The header has an arbitrary checksum, the length 0, and the recyclable type 5.
    let recyclable_header = [7, 7, 7, 7, 0, 0, 5];

    let mut bytes = wal.bytes.clone();
    assert_eq!(hangs_rocksdb_at(&bytes, 0), None);
    bytes.extend(recyclable_header);
    assert_eq!(hangs_rocksdb_at(&bytes, 0), Some(end));
    assert_eq!(hangs_rocksdb_at(&bytes, end), Some(end));

    // RocksDB skips the rest of a corrupt block.
    let mut bytes = wal.bytes.clone();
    bytes.resize(BLOCK_LEN, 9);
    bytes.extend(recyclable_header);
    assert_eq!(hangs_rocksdb_at(&bytes, 0), Some(BLOCK_LEN));

    // A WAL that begins with such a record is a recycled one.
    assert_eq!(hangs_rocksdb_at(&recyclable_header, 0), None);
    let mut wal = WalWriter::new(Format::Recyclable, NUMBER);
    wal.batch_of_len(100);
    wal.bytes.extend(recyclable_header);
    assert_eq!(hangs_rocksdb_at(&wal.bytes, end), None);
}

/// The payloads of the older WAL consist of bytes that are valid record types, so each offset looks
/// like a header. The scan must not compute a checksum for each offset, which can delay an open by
/// over a minute.
#[test]
fn check_computes_no_checksums_within_old_payloads() {
    let mut old_wal = WalWriter::new(Format::Recyclable, OLD_NUMBER);
    for byte in 1..=8 {
        old_wal.record(WHOLE, &[byte; BLOCK_LEN - RECYCLABLE_HEADER_LEN]);
    }
    let live = sample_wal(Format::Recyclable, NUMBER);

    for len in [0, live.bytes.len()] {
        old_wal.bytes[..len].copy_from_slice(&live.bytes[..len]);
        CHECKSUMS.set(0);
        assert_eq!(check(&old_wal.bytes, NUMBER).unwrap().end, len);

        // The scan needs one checksum per live record, and one per bit of the first invalid header.
        let checksums_max = live.headers.len() + RECYCLABLE_HEADER_LEN * 8;
        assert!(CHECKSUMS.get() <= checksums_max, "{}", CHECKSUMS.get());
    }
}

/// Without a valid first record, the format of the WAL is unknown. The scan must then try each
/// offset of the partly overwritten old record, but can skip the seven intact old records.
#[test]
fn check_searches_only_the_old_payload_that_a_torn_first_record_has_corrupted() {
    let mut old_wal = WalWriter::new(Format::Recyclable, OLD_NUMBER);
    for _ in 0..8 {
        old_wal.record(WHOLE, &[1; BLOCK_LEN - RECYCLABLE_HEADER_LEN]);
    }

    // Only the first 512 bytes of the first new record, about half of it, have reached the disk.
    old_wal.bytes[..512].copy_from_slice(&sample_wal(Format::Recyclable, NUMBER).bytes[..512]);

    CHECKSUMS.set(0);
    assert_eq!(check(&old_wal.bytes, NUMBER).unwrap().end, 0);
    assert!(CHECKSUMS.get() <= BLOCK_LEN, "{}", CHECKSUMS.get());
}

/// The start of a plain WAL is overwritten with records of another WAL, so that the file looks like
/// a recycled WAL without new records. The plain records further on reveal the corruption.
#[test]
fn check_finds_plain_records_after_a_misdirected_write_of_a_recycled_log() {
    let other_wal = sample_wal(Format::Recyclable, OLD_NUMBER).bytes;
    for (overwritten_len, len) in [(4096, 8192), (BLOCK_LEN, 2 * BLOCK_LEN)] {
        let mut wal = sample_wal(Format::Plain, NUMBER).bytes;
        wal.resize(len, 0);
        wal[..overwritten_len].copy_from_slice(&other_wal[..overwritten_len]);

        let corruption = check(&wal, NUMBER).unwrap_err();
        assert_eq!(corruption.reason, INVALID_BEFORE_VALID);
    }
}

/// Puts 1 to 39 invalid bytes between two valid records. The search jumps from one occurrence of
/// the WAL number to the next, and must find the second record after every such gap.
#[test]
fn check_finds_a_recyclable_record_at_every_distance_from_the_end() {
    // The bytes of the second number equal those of the gap and the record type, so the search for
    // the number also has false matches.
    for number in [NUMBER, 0x0505_0505] {
        for gap in 1..40 {
            let mut wal = WalWriter::new(Format::Recyclable, number);

            // The shortest valid batch is its header of 12 bytes.
            wal.record(WHOLE, &[0; 12]);
            wal.bytes.extend(vec![5; gap]);
            wal.record(WHOLE, &[]);

            assert_eq!(
                check(&wal.bytes, number).unwrap_err().reason,
                INVALID_BEFORE_VALID
            );
        }
    }
}

/// The first block is replaced by zeros, by bytes that look like a recyclable header (type 5), or
/// by the block of an older WAL. The WAL then seems empty, but its later records reveal the loss.
#[test]
fn check_finds_valid_record_after_lost_first_block() {
    // Each case has the format of the WAL, and the bytes that replace its first block.
    let cases = [
        (Format::Plain, vec![0; BLOCK_LEN]),
        (Format::Plain, vec![5; BLOCK_LEN]),
        (Format::Recyclable, vec![0; 2 * BLOCK_LEN]),
        (
            Format::Recyclable,
            sample_wal(Format::Recyclable, OLD_NUMBER).bytes[..BLOCK_LEN].to_vec(),
        ),
    ];

    for (format, mut wal) in cases {
        wal.extend(&sample_wal(format, NUMBER).bytes[BLOCK_LEN..]);
        assert_eq!(
            check(&wal, NUMBER).unwrap_err().reason,
            INVALID_BEFORE_VALID
        );
    }
}
