//! The Redis protocol: requests do not depend on how their bytes arrive.
//!
//! The first byte selects the client and the size of the pieces; the others are sent.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use raft_rocks_server::resp::{FramingError, Input, Limits, Received, is_command};

fuzz_target!(|bytes: &[u8]| {
    let Some((first, sent)) = bytes.split_first() else {
        return;
    };
    let limits = match first & 1 {
        0 => &Limits::UNAUTHENTICATED,
        _ => &Limits::AUTHENTICATED,
    };

    let piece = usize::from(first >> 1).max(1);
    let whole = requests([sent].into_iter(), limits);
    assert_eq!(whole, requests(sent.chunks(piece), limits));

    let (decoded, _error) = whole;
    for words in decoded {
        check_words(words, limits);
    }
});

/// Returns the decoded requests, and the error that ended them.
fn requests<'a>(
    pieces: impl Iterator<Item = &'a [u8]>,
    limits: &Limits,
) -> (Vec<Option<Vec<Bytes>>>, Option<FramingError>) {
    let mut input = Input::default();
    let mut found = Vec::new();
    for piece in pieces {
        input.bytes.extend_from_slice(piece);
        loop {
            match input.next(limits) {
                Ok(Received::Request(words)) => found.push(Some(words)),
                Ok(Received::Unbalanced | Received::Skipped(_)) => found.push(None),
                Ok(Received::Part { needed }) => {
                    check_needed(needed, input.bytes.len(), limits);
                    break;
                }
                Err(broken) => return (found, Some(broken)),
            }
        }
    }
    (found, None)
}

/// The reader must ask for more bytes than it has, but not for more than a request can have.
fn check_needed(needed: usize, buffered: usize, limits: &Limits) {
    assert!(needed > buffered);
    let most = limits.request_bytes.max(limits.inline_bytes);
    assert!(needed <= most + 64, "{needed} of {most}");
}

fn check_words(words: Option<Vec<Bytes>>, limits: &Limits) {
    let Some(words) = words else { return };
    let bytes: usize = words.iter().map(Bytes::len).sum();
    assert!(bytes <= limits.request_bytes.max(limits.inline_bytes));
    // Every request gets a reply.
    if !words.is_empty() {
        is_command(words);
    }
}
