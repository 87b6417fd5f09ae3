//! Decodes requests; pure.
//!
//! A request is a line of words, or an array of bulk strings:
//!
//! ```text
//! GET colour\r\n
//! *2\r\n $3\r\n GET\r\n $6\r\n colour\r\n        (without the spaces)
//! ```

use bytes::{Buf as _, Bytes, BytesMut};

/// The most bytes in the words of one request.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Each word takes memory, even an empty one.
const WORDS_MAX: usize = 32 << 10;
const LINE_BYTES_MAX: usize = 16 << 10;

const CRLF: &[u8] = b"\r\n";

/// Input after which the connection cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// A line is too long.
    #[error("Protocol error: a line has at most {LINE_BYTES_MAX} bytes")]
    Line,
    /// The header of an array is malformed, or announces too many words.
    #[error("Protocol error: expected '*' and a number of up to {WORDS_MAX} arguments")]
    Count,
    /// A bulk string is malformed.
    #[error("Protocol error: expected '$', a length, CRLF, as many bytes, and CRLF")]
    Bulk,
    /// The words are too long together.
    #[error("Protocol error: the arguments of a command have at most {REQUEST_BYTES_MAX} bytes")]
    TooLarge,
    /// A line has quotes, which Redis would remove.
    #[error("Protocol error: inline commands take no quotes; use redis-cli")]
    Quotes,
    /// A line begins an HTTP request. A page in a browser could hide commands in its body.
    #[error("this is the Redis port; use the HTTP port for HTTP, and the peer port for nodes")]
    Http,
}

/// The state between the pieces in which requests arrive.
///
/// Invariant: a declared length is checked before the decoder waits for its bytes, so the words and
/// the input that it leaves stay within the limits.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The words of an incomplete array.
    words: Vec<Bytes>,
    /// Their total length.
    bytes: usize,
    /// The number of words that this array lacks, or 0 between two requests.
    missing: usize,
}

impl Decoder {
    /// Removes the next request from `input`, and returns its words, of which there may be none.
    /// Returns `None` if the request is incomplete.
    ///
    /// # Errors
    /// The input is malformed or too large. The decoder must not be used again.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        if self.missing == 0 {
            let Some(length) = line_length(input)? else {
                return Ok(None);
            };
            let line = input.split_to(length).freeze();
            if !line.starts_with(b"*") {
                return split_inline(&line).map(Some);
            }

            self.missing = match number_after(b"*", &line) {
                Some(count @ ..=WORDS_MAX) => count,
                _ => return Err(ProtocolError::Count),
            };
        }

        while self.missing > 0 {
            let Some(word) = self.next_bulk(input)? else {
                return Ok(None);
            };
            self.bytes += word.len();
            self.missing -= 1;
            self.words.push(word);
        }
        Ok(Some(std::mem::take(self).words))
    }

    /// Removes a bulk string from `input` if it is complete.
    fn next_bulk(&self, input: &mut BytesMut) -> Result<Option<Bytes>, ProtocolError> {
        let Some(start) = line_length(input)? else {
            return Ok(None);
        };
        let header = input.get(..start).unwrap_or_default();
        let length = number_after(b"$", header).ok_or(ProtocolError::Bulk)?;
        if length > REQUEST_BYTES_MAX - self.bytes {
            return Err(ProtocolError::TooLarge);
        }

        let end = start + length;
        match input.get(end..end + CRLF.len()) {
            Some(CRLF) => {}
            Some(_) => return Err(ProtocolError::Bulk),
            None => return Ok(None),
        }

        // A copy, because a slice would keep its whole buffer, including any padding of headers.
        let word = Bytes::copy_from_slice(input.get(start..end).unwrap_or_default());
        input.advance(end + CRLF.len());
        Ok(Some(word))
    }
}

/// Returns the length of the first line, including its end, if it is complete.
fn line_length(input: &[u8]) -> Result<Option<usize>, ProtocolError> {
    let mut allowed = input.iter().take(LINE_BYTES_MAX);

    match allowed.position(|byte| *byte == b'\n') {
        Some(position) => Ok(Some(position + 1)),
        None if input.len() < LINE_BYTES_MAX => Ok(None),
        None => Err(ProtocolError::Line),
    }
}

fn number_after(prefix: &[u8], line: &[u8]) -> Option<usize> {
    let digits = line.strip_prefix(prefix)?.strip_suffix(CRLF)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn split_inline(line: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let words = line.split(u8::is_ascii_whitespace);
    let words = words.filter(|word| !word.is_empty());
    let words = Vec::from_iter(words.map(Bytes::copy_from_slice));

    if words.last().is_some_and(|last| last.starts_with(b"HTTP/")) {
        return Err(ProtocolError::Http);
    }
    if line.contains(&b'"') || line.contains(&b'\'') {
        return Err(ProtocolError::Quotes);
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(sent: &[u8], piece_bytes: usize) -> Result<Vec<Vec<Bytes>>, ProtocolError> {
        let mut decoder = Decoder::default();
        let mut input = BytesMut::new();
        let mut requests = Vec::new();

        for piece in sent.chunks(piece_bytes) {
            input.extend_from_slice(piece);
            while let Some(words) = decoder.next(&mut input)? {
                requests.push(words);
            }
        }
        Ok(requests)
    }

    #[test]
    fn requests_do_not_depend_on_the_pieces_in_which_they_arrive() {
        let sent = b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$2\r\n\r\n\r\n GET  k\n\r\n*0\r\n*1\r\n$1\r\n";
        let expected = [vec!["SET", "", "\r\n"], vec!["GET", "k"], vec![], vec![]];

        for piece_bytes in 1..=sent.len() {
            assert_eq!(decode(sent, piece_bytes).unwrap(), expected);
        }
    }

    #[test]
    fn malformed_and_oversized_requests_fail_before_their_data_arrives() {
        let half = "x".repeat(REQUEST_BYTES_MAX / 2);
        let two_halves = format!("*3\r\n${0}\r\n{half}\r\n${0}\r\n{half}\r\n", half.len());

        for (sent, error) in [
            ("x".repeat(LINE_BYTES_MAX), ProtocolError::Line),
            (format!("*{}\r\n", WORDS_MAX + 1), ProtocolError::Count),
            ("*-1\r\n".into(), ProtocolError::Count),
            ("*1\n".into(), ProtocolError::Count),
            ("*1\r\n*1\r\n".into(), ProtocolError::Bulk),
            ("*1\r\n$1\r\nabc".into(), ProtocolError::Bulk),
            (format!("*1\r\n${}\r\n", u64::MAX), ProtocolError::TooLarge),
            (two_halves + "$1\r\n", ProtocolError::TooLarge),
            ("SET k \"a b\"\r\n".into(), ProtocolError::Quotes),
            ("POST / HTTP/1.1\r\n".into(), ProtocolError::Http),
        ] {
            assert_eq!(decode(sent.as_bytes(), 1000), Err(error), "{sent:.40}");
        }
    }
}
