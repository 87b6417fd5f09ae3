//! Tests of the records.

use byteorder::{BigEndian, ByteOrder};
use prost::Message;
use raft::eraftpb;

use super::*;
use crate::format::compression::compress;
use crate::format::messages::RaftMessage;

fn entry(index: u64, term: u64, context: &[u8], data: &[u8]) -> eraftpb::Entry {
    let mut entry = eraftpb::Entry::default();
    entry.index = index;
    entry.term = term;
    entry.context = context.to_vec().into();
    entry.data = data.to_vec().into();
    entry
}

fn encoded(group: u64, entry: &eraftpb::Entry) -> Vec<u8> {
    let mut out = Vec::new();
    encode_entry(group, entry, &mut out).unwrap();
    out
}

#[test]
fn encoded_entry_has_the_documented_layout() {
    let group = 0;
    let index = 7;
    let term = 5;
    let bytes = encoded(group, &entry(index, term, b"cx", b"data"));

    // Format 1, the kind of a normal entry, and no flags.
    assert_eq!(&bytes[..4], [1, 0x10, 0, 0]);

    // After the checksum: the term, the length of the context, the context and the data.
    assert_eq!(&bytes[8..16], 5u64.to_be_bytes());
    assert_eq!(&bytes[16..20], 2u32.to_be_bytes());
    assert_eq!(&bytes[20..], b"cxdata");

    // Computed by hand from the documented layout. Another checksum would make existing stores
    // unreadable.
    assert_eq!(BigEndian::read_u32(&bytes[4..8]), 0x67a4_b00f);
}

#[test]
fn decoded_entry_equals_the_encoded_one() {
    let group = 3;
    let index = 9;

    for entry_type in [0u8, 1, 2].map(|code| entry_type_of(code).unwrap()) {
        for sync_log in [false, true] {
            for (context, data) in [
                (&b""[..], &b""[..]),
                (b"c", b""),
                (b"", b"d"),
                (b"cc", b"dd"),
            ] {
                let mut original = entry(index, u64::MAX, context, data);
                original.set_entry_type(entry_type);
                set_sync_log(&mut original, sync_log);

                let bytes = encoded(group, &original);
                assert_eq!(decode_entry(group, index, &bytes), Ok(original));
            }
        }
    }
}

#[test]
fn compressed_entry_is_decoded_from_disk_and_memory() {
    let group = 3;
    let index = 9;
    let term = 2;

    let original = entry(index, term, b"context", &[b'x'; 3000]);
    let compressed = compress(&original.data).unwrap();

    let mut bytes = Vec::new();
    append_entry(group, &original, Some(&compressed), &mut bytes).unwrap();
    assert_eq!(bytes.len(), entry_len(&original, Some(&compressed)));
    assert!(bytes.len() < 100, "{} bytes", bytes.len());

    assert_eq!(decode_entry(group, index, &bytes).as_ref(), Ok(&original));

    let len = bytes.len();
    let recalled = decode_cached_entry(index, &bytes.into(), &(0..len));
    assert_eq!(recalled.as_ref(), Some(&original));

    // Data that would not shrink is not compressed.
    assert_eq!(compress(b"short"), None);
}

/// A faulty program can write invalid compressed data under a valid checksum, so the decoder has to
/// check the data itself.
#[test]
fn invalid_compressed_data_is_refused() {
    let group = 3;
    let index = 9;
    let term = 2;

    let whole = compress(&[b'x'; 3000]).unwrap();

    // The first four bytes state the original length. Make it impossibly large, or wrong by one.
    let mut too_long = whole.clone();
    too_long[..4].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut other_length = whole.clone();
    other_length[0] += 1;

    // The first three cases are truncated: to nothing, within the length, and within the LZ4 block.
    for data in [&[][..], &whole[..3], &whole[..9], &too_long, &other_length] {
        let mut bytes = Vec::new();
        append_entry(group, &entry(index, term, b"", b""), Some(data), &mut bytes).unwrap();
        assert!(decode_entry(group, index, &bytes).is_err(), "{data:?}");
    }
}

#[test]
fn decode_refuses_every_flipped_bit_of_an_entry() {
    let group = 1;
    let index = 7;
    let term = 5;
    let bytes = encoded(group, &entry(index, term, b"context", b"some data"));

    for bit in 0..bytes.len() * 8 {
        let mut corrupt = bytes.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(decode_entry(group, index, &corrupt).is_err(), "bit {bit}");
    }
}

#[test]
fn decode_refuses_every_flipped_bit_of_a_state_record() {
    let group = 4;
    let bytes = encode_meta(
        group,
        &HardState {
            term: 7,
            vote: 2,
            commit: 99,
        },
    );

    for bit in 0..bytes.len() * 8 {
        let mut corrupt = bytes.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(
            decode_meta::<HardState>(group, &corrupt).is_err(),
            "bit {bit}"
        );
    }
}

#[test]
fn decode_refuses_a_record_of_another_key() {
    let group = 1;
    let index = 7;
    let term = 5;
    let bytes = encoded(group, &entry(index, term, b"", b"x"));
    assert!(decode_entry(group, index + 1, &bytes).is_err());
    assert!(decode_entry(group + 1, index, &bytes).is_err());

    // A state record is refused in another group, and as a record of another kind.
    let uncommit_record = encode_meta(group, &UncommitIndex { uncommit_index: 4 });
    assert!(decode_meta::<UncommitIndex>(group - 1, &uncommit_record).is_err());
    assert!(decode_meta::<FirstIndex>(group, &uncommit_record).is_err());
}

#[test]
fn decode_refuses_truncated_entries() {
    let group = 0;
    let index = 7;
    let term = 5;

    let bytes = encoded(group, &entry(index, term, b"context", b""));
    for len in 0..bytes.len() {
        assert!(
            decode_entry(group, index, &bytes[..len]).is_err(),
            "{len} bytes"
        );
    }
}

#[test]
fn decode_refuses_a_context_longer_than_its_entry() {
    let group = 0;
    let index = 7;
    let term = 5;

    // The bytes 16..20 hold the length of the context, and 4..8 the checksum. Give the wrong length
    // a matching checksum, as a faulty writer would. Otherwise the decoder would refuse the
    // checksum and never look at the length.
    let mut bytes = encoded(group, &entry(index, term, b"context", b""));
    bytes[16..20].copy_from_slice(&u32::MAX.to_be_bytes());
    let crc = checksum([1, 0x10, 0, 0], group, index, &bytes[8..]).to_be_bytes();
    bytes[4..8].copy_from_slice(&crc);

    let corruption = decode_entry(group, index, &bytes).unwrap_err();
    assert!(corruption.expected.contains("context"), "{corruption:?}");
}

/// Asserts that record and message decode each other's bytes. The bytes may differ, because not
/// every codec packs repeated fields.
fn assert_same_wire_format<R, M>(record: &R, message: &M)
where
    R: Message + Default + PartialEq,
    M: RaftMessage + PartialEq + std::fmt::Debug,
{
    let bytes = message.to_bytes().unwrap();
    assert_eq!(R::decode(&bytes[..]).as_ref(), Ok(record));
    assert_eq!(&M::from_bytes(&record.encode_to_vec()).unwrap(), message);
}

#[test]
fn state_records_share_the_wire_format_of_raft_rs() {
    let mut message = eraftpb::HardState::default();
    message.term = 3;
    message.vote = 2;
    message.commit = 300;
    let record = HardState::from(&message);
    assert_same_wire_format(&record, &message);
    assert_eq!(eraftpb::HardState::from(&record), message);

    let mut message = eraftpb::ConfState::from((vec![1, 2, 300], vec![4]));
    message.voters_outgoing = vec![1, 5];
    message.learners_next = vec![5];
    message.auto_leave = true;
    let record = ConfState::from(&message);
    assert_same_wire_format(&record, &message);
    assert_eq!(eraftpb::ConfState::from(&record), message);
}

/// The encoder written by hand must produce the same bytes as prost. The values cover an omitted
/// field (0), and varints of one, two, six and ten bytes.
#[test]
fn last_index_on_the_stack_equals_that_of_prost() {
    let values = [0, 1, 127, 128, 1 << 35, u64::MAX];

    for commit in values {
        for last_term in values {
            for last_index in values {
                let record = LastIndex {
                    last_index,
                    last_term,
                    commit,
                };
                let on_stack = EncodedIndex::last(7, &record);
                assert_eq!(on_stack.bytes(), encode_meta(7, &record));
            }
        }
    }
}

/// The record 5 follows two others. In it, group 7 has the last index 300 and the commit index 298.
#[test]
fn progress_record_has_the_documented_bytes() {
    let progress = crate::format::progress::Progress {
        last_index: 300,
        commit: 298,
    };
    let mut encoder = ProgressEncoder::default();
    encoder.begin(2);
    assert_eq!(encoder.finish(5), None);
    encoder.push(7, progress);

    let prefix = [1, 0x0a, 0, 0];
    let payload = [2, 7, 0xac, 0x02, 2];
    let covered = [&prefix[..], &[0; 8], &5_u64.to_be_bytes(), &payload].concat();
    let expected = [
        &prefix[..],
        &crc32c::crc32c(&covered).to_be_bytes(),
        &payload,
    ]
    .concat();
    assert_eq!(encoder.finish(5), Some(&expected[..]));

    let decoded = decode_progress(5, &expected).unwrap();
    assert_eq!((decoded.position, decoded.items), (2, vec![(7, progress)]));
    assert!(decode_progress(4, &expected).is_err());
}
