//! Tests of the scan, on WALs that are written as RocksDB writes them.

use super::*;

const NUMBER: u64 = 12;
const OLDER: u64 = 9;

thread_local!(pub(super) static CHECKSUMS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });

/// Writes a WAL as RocksDB's `log::Writer` does.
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

/// Overwrites the start of an older WAL with `live`; `shift` moves the older WAL's records.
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

/// In a recycled WAL, a torn last write looks like a corrupt one.
#[test]
fn check_refuses_corrupt_payload_except_last_of_recycled_log() {
    let log = written(Format::Recyclable, NUMBER);
    let image = over_stale(&log.bytes, 113);
    let payload = |header: usize| (header + RECYCLABLE_HEADER_LEN + 2) * 8;
    for header in &log.headers {
        let mut corrupt = image.clone();
        flip(&mut corrupt, payload(*header));
        let is_last = Some(header) == log.headers.last();
        assert_eq!(check(&corrupt, NUMBER).is_ok(), is_last, "header {header}");
    }
}

#[test]
fn check_refuses_zeros_before_valid_record() {
    for format in [Format::Plain, Format::Recyclable] {
        let log = written(format, NUMBER);
        let at = log.headers[log.headers.len() - 2];
        let mut corrupt = log.bytes.clone();
        corrupt[at..at + format.header_len()].fill(0);
        let corruption = Corruption {
            offset: at,
            reason: INVALID_BEFORE_VALID,
            prefix: ValidPrefix {
                sequences: Some(12_000..log.sequence - 6),
                end: at,
            },
        };
        assert_eq!(check(&corrupt, NUMBER), Err(corruption));
    }
}

/// Also after corruption of the second fragment of a batch, whose first one is still valid.
#[test]
fn check_accepts_log_cut_after_valid_prefix() {
    for format in [Format::Plain, Format::Recyclable] {
        let log = written(format, NUMBER);
        for header in &log.headers[log.headers.len() - 6..] {
            for image in [log.bytes.clone(), over_stale(&log.bytes, 113)] {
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
        assert!(!is_foreign(&log.bytes), "{format:?}: corruption");
    }
    assert!(!has_foreign_record(&[0; 70_000], NUMBER, 0));
    assert!(!has_foreign_record(&[9; 12], NUMBER, 0));
}

#[test]
fn torn_tail_ignores_corruption_before_valid_record() {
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
    let mut corrupt = whole.clone();
    corrupt[20] ^= 1;
    assert_eq!(torn_tail(&corrupt), None, "no valid record before it");
    log.batch(50);
    let mut corrupt = log.bytes.clone();
    corrupt[first + 20] ^= 1;
    assert_eq!(torn_tail(&corrupt), None, "a valid record after it");
}

#[test]
fn hangs_rocksdb_at_finds_recycled_record_after_valid_records_and_corruption() {
    let mut log = Writer::new(Format::Plain, NUMBER);
    log.batch(100);
    let end = log.bytes.len();
    let recycled = [7, 7, 7, 7, 0, 0, 5];
    let mut bytes = log.bytes.clone();
    assert_eq!(hangs_rocksdb_at(&bytes, 0), None);
    bytes.extend(recycled);
    assert_eq!(hangs_rocksdb_at(&bytes, 0), Some(end));
    assert_eq!(hangs_rocksdb_at(&bytes, end), Some(end));
    // RocksDB skips the rest of a corrupt block.
    let mut bytes = log.bytes.clone();
    bytes.resize(BLOCK_LEN, 9);
    bytes.extend(recycled);
    assert_eq!(hangs_rocksdb_at(&bytes, 0), Some(BLOCK_LEN));
    // A WAL that begins with such a record is a recycled one.
    assert_eq!(hangs_rocksdb_at(&recycled, 0), None);
    let mut log = Writer::new(Format::Recyclable, NUMBER);
    log.batch(100);
    log.bytes.extend(recycled);
    assert_eq!(hangs_rocksdb_at(&log.bytes, end), None);
}

/// With entries of small integers, the open after a kill took over a minute.
#[test]
fn check_computes_no_checksums_within_old_payloads() {
    let mut old = Writer::new(Format::Recyclable, OLDER);
    for byte in 1..=8 {
        old.record(1, &[byte; BLOCK_LEN - RECYCLABLE_HEADER_LEN]);
    }
    let live = written(Format::Recyclable, NUMBER);
    for len in [0, live.bytes.len()] {
        old.bytes[..len].copy_from_slice(&live.bytes[..len]);
        CHECKSUMS.set(0);
        assert_eq!(check(&old.bytes, NUMBER).unwrap().end, len);
        let needed = live.headers.len() + RECYCLABLE_HEADER_LEN * 8;
        assert!(CHECKSUMS.get() <= needed, "{}", CHECKSUMS.get());
    }
}

#[test]
fn check_searches_only_the_old_payload_that_a_torn_first_record_has_corrupted() {
    let mut old = Writer::new(Format::Recyclable, OLDER);
    for _ in 0..8 {
        old.record(1, &[1; BLOCK_LEN - RECYCLABLE_HEADER_LEN]);
    }
    old.bytes[..512].copy_from_slice(&written(Format::Recyclable, NUMBER).bytes[..512]);
    CHECKSUMS.set(0);
    assert_eq!(check(&old.bytes, NUMBER).unwrap().end, 0);
    assert!(CHECKSUMS.get() <= BLOCK_LEN, "{}", CHECKSUMS.get());
}

#[test]
fn check_finds_plain_records_after_a_misdirected_write_of_a_recycled_log() {
    let other = written(Format::Recyclable, OLDER).bytes;
    for (overwritten, len) in [(4096, 8192), (BLOCK_LEN, 2 * BLOCK_LEN)] {
        let mut log = written(Format::Plain, NUMBER).bytes;
        log.resize(len, 0);
        log[..overwritten].copy_from_slice(&other[..overwritten]);
        let corruption = check(&log, NUMBER).unwrap_err();
        assert_eq!(corruption.reason, INVALID_BEFORE_VALID);
    }
}

#[test]
fn check_finds_a_recyclable_record_at_every_distance_from_the_end() {
    // The second number also matches its own bytes at other offsets.
    for (number, gap) in [NUMBER, 0x0505_0505]
        .into_iter()
        .flat_map(|n| (1..40).map(move |gap| (n, gap)))
    {
        let mut log = Writer::new(Format::Recyclable, number);
        log.record(1, &[0; 12]);
        log.bytes.extend(vec![5; gap]);
        log.record(1, &[]);
        assert_eq!(
            check(&log.bytes, number).unwrap_err().reason,
            INVALID_BEFORE_VALID
        );
    }
}

#[test]
fn check_finds_valid_record_after_lost_first_block() {
    let cases = [
        (Format::Plain, vec![0; BLOCK_LEN]),
        (Format::Plain, vec![5; BLOCK_LEN]),
        (Format::Recyclable, vec![0; 2 * BLOCK_LEN]),
        (
            Format::Recyclable,
            written(Format::Recyclable, OLDER).bytes[..BLOCK_LEN].to_vec(),
        ),
    ];
    for (format, mut log) in cases {
        log.extend(&written(format, NUMBER).bytes[BLOCK_LEN..]);
        assert_eq!(
            check(&log, NUMBER).unwrap_err().reason,
            INVALID_BEFORE_VALID
        );
    }
}
