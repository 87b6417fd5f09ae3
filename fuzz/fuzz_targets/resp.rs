//! The Redis protocol: requests do not depend on how their bytes arrive.
//!
//! The first byte selects the size of the pieces; the others are sent.
#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use raft_rocks_server::resp::{Decoder, ProtocolError, REQUEST_BYTES_MAX, is_command};

fuzz_target!(|bytes: &[u8]| {
    let Some((first, sent)) = bytes.split_first() else {
        return;
    };

    let piece = usize::from(first >> 1).max(1);
    let whole = requests([sent].into_iter());
    assert_eq!(whole, requests(sent.chunks(piece)));

    let (decoded, _error) = whole;
    for words in decoded {
        assert!(words.iter().map(Bytes::len).sum::<usize>() <= REQUEST_BYTES_MAX);
        // No words make the parser of commands panic.
        is_command(&words);
    }
});

/// Returns the decoded requests, and the error that ended them.
fn requests<'a>(
    pieces: impl Iterator<Item = &'a [u8]>,
) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut found = Vec::new();

    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            match decoder.next(&mut input) {
                Ok(Some(words)) => found.push(words),
                Ok(None) => break,
                Err(error) => return (found, Some(error)),
            }
        }
    }
    (found, None)
}
