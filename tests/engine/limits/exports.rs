//! The lengths of the blocks in an export of rows.

use std::io::{self, Cursor, Read};

use raft_rocks::ErrorKind::InvalidInput;
use raft_rocks_testkit::scratch;

use super::{GIB, ROWS, open};
use crate::common::{assert_refused, noise};

const MAGIC_AND_VERSION: &[u8] = b"RRROWS\0\x01";

/// The input that follows a false length. An import reads 4 MiB of it ahead.
const REST_BYTES: u64 = 64 << 20;

fn block_header(is_compressed: bool, len: u64) -> Vec<u8> {
    [&[u8::from(is_compressed)][..], &len.to_be_bytes()].concat()
}

/// Returns the start of an export up to the data of its first block of rows.
fn up_to_rows(is_compressed: bool, len: u64) -> Vec<u8> {
    let names = [&block_header(false, 5)[..], b"\x04rows"].concat();
    [MAGIC_AND_VERSION, &names, &block_header(is_compressed, len)].concat()
}

/// Returns the length of a field.
fn varint(len: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encode_length_delimiter(len as usize, &mut bytes).unwrap();
    bytes
}

#[test]
fn false_length_of_a_block_is_refused_before_the_block_is_read() {
    let up_to_names = |len| [MAGIC_AND_VERSION, &block_header(false, len)].concat();
    let empty_key_and_value_of = |len| [varint(0), varint(len)].concat();
    let starts = [
        ("names", [up_to_names(2 * GIB), vec![]]),
        ("small rows", [up_to_rows(false, 2 * GIB), vec![]]),
        ("no rows", [up_to_rows(false, 2 * GIB), vec![0xff; 20]]),
        ("longer key", [up_to_rows(false, 2 * GIB), varint(3 * GIB)]),
        (
            "shorter row",
            [up_to_rows(false, 2 * GIB), empty_key_and_value_of(GIB)],
        ),
        (
            "row that no store takes",
            [
                up_to_rows(false, 5 * GIB + 6),
                empty_key_and_value_of(5 * GIB),
            ],
        ),
        (
            "compressed",
            [up_to_rows(true, 2 * GIB), 4096_u32.to_le_bytes().to_vec()],
        ),
    ];
    let dir = scratch().unwrap();
    let group = open(&dir).group(1).unwrap();
    let families = group.claim_families(&[ROWS]).unwrap();

    for (name, start) in starts {
        let mut rest = io::repeat(0).take(REST_BYTES);

        let result = families.import(Cursor::new(start.concat()).chain(&mut rest));

        assert_refused(result, InvalidInput, "malformed");
        let read_bytes = REST_BYTES - rest.limit();
        assert!(read_bytes <= 4 << 20, "{name}: {read_bytes}");
    }
}

/// The first row leaves its block empty, nearly full or full. The long row follows it.
#[test]
fn long_key_or_value_is_imported_at_each_place_of_its_block() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = store.group(1).unwrap();
    let families = group.claim_families(&[ROWS]).unwrap();
    let export = || {
        let mut export = Vec::new();
        store.pinned_reader().export(&[ROWS], &mut export).unwrap();
        export
    };

    for first_len in [0, 4091, 4092, 4093] {
        for (key_len, value_len) in [(1, 70_000), (30_000, 40_000), (65_530, 9), (70_000, 0)] {
            let key = [&b"k"[..], &noise(key_len)].concat();
            let batch = group.batch().delete_range(ROWS, ..);
            let batch = batch.put(ROWS, "", noise(first_len));
            let batch = batch.put(ROWS, key, noise(value_len));
            families.write(batch).unwrap();
            let before = export();

            families.import(before.as_slice()).unwrap();

            assert!(export() == before, "{first_len} {key_len} {value_len}");
        }
    }
}
