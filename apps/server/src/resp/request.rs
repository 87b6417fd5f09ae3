//! Parses requests from received bytes.

use bytes::{Buf, Bytes, BytesMut};
use redis_protocol::resp2::decode::decode_bytes_mut;
use redis_protocol::resp2::types::BytesFrame;

use super::framing::{Framed, FramingError, Limits, Scanner, TooLarge};

/// The next request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// The request is incomplete.
    Part {
        /// Lower bound of its total length.
        needed: usize,
    },
    /// The command and its arguments; empty requests get no reply.
    Request(Vec<Bytes>),
    /// A line with unbalanced quotes, which gets an error reply.
    Unbalanced,
    /// The request exceeded its limits and was skipped.
    Skipped(TooLarge),
}

/// Length of an empty argument with its framing.
const ARGUMENT_BYTES_MIN: usize = 6;

/// Received bytes that are not parsed yet.
#[derive(Debug, Default)]
pub struct Input {
    /// The bytes.
    pub bytes: BytesMut,
    scanner: Scanner,
}

impl Input {
    /// Returns how many arguments the incomplete request will have after `more` bytes, at most.
    pub fn arguments_after(&self, more: usize) -> usize {
        self.scanner
            .arguments
            .min((self.bytes.len() + more) / ARGUMENT_BYTES_MIN)
    }

    /// Parses the next request.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn next(&mut self, limits: &Limits) -> Result<Received, FramingError> {
        let framed = loop {
            match self.scanner.scan(&self.bytes, limits)? {
                Framed::Skip(bytes) => self.bytes.advance(bytes),
                framed => break framed,
            }
        };
        if !matches!(framed, Framed::Part { .. }) {
            self.scanner = Scanner::default();
        }

        match framed {
            // This cannot happen, because the loop above handles every `Skip`.
            Framed::Skip(_) => Ok(Received::Part { needed: 1 }),
            Framed::Skipped(problem) => Ok(Received::Skipped(problem)),
            Framed::Part { needed } => Ok(Received::Part { needed }),
            Framed::Array(length) => {
                decode_array(self.bytes.split_to(length)).map(Received::Request)
            }
            Framed::Line(length) => {
                let line = self.bytes.split_to(length);
                Ok(split_words(&line).map_or(Received::Unbalanced, Received::Request))
            }
        }
    }
}

/// Returns the arguments of a complete request in the form of an array.
fn decode_array(mut request: BytesMut) -> Result<Vec<Bytes>, FramingError> {
    // Redis ignores an empty array, and an array with a negative length. The library would decode
    // the latter as a null.
    if request.first_chunk() == Some(b"*-") || request.starts_with(b"*0\r") {
        return Ok(Vec::new());
    }

    let decoded = decode_bytes_mut(&mut request).ok().flatten();
    let Some((BytesFrame::Array(frames), ..)) = decoded else {
        return Err(FramingError::End);
    };
    let argument = |frame| match frame {
        BytesFrame::BulkString(bytes) => Ok(bytes),
        _ => Err(FramingError::End),
    };
    frames.into_iter().map(argument).collect()
}

/// Splits a line into words like Redis does. Returns `None` if a quote is unbalanced, or not
/// followed by a space.
fn split_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(words);
        }
        let (word, rest) = first_word(line)?;
        words.push(Bytes::from(word));
        line = rest;
    }
}

/// Returns the first word without its quotes, and the rest of the line.
fn first_word(mut line: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut word = Vec::new();
    loop {
        match line {
            [] => return Some((word, line)),
            [space, ..] if space.is_ascii_whitespace() => return Some((word, line)),
            [quote @ (b'"' | b'\''), rest @ ..] => {
                let rest = quoted(*quote, rest, &mut word)?;
                let ends = rest.first().is_none_or(u8::is_ascii_whitespace);
                return ends.then_some((word, rest));
            }
            [byte, rest @ ..] => {
                word.push(*byte);
                line = rest;
            }
        }
    }
}

/// Appends the text up to the closing quote to `word` and returns the rest of the line.
fn quoted<'a>(quote: u8, mut line: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        line = match line {
            [] => return None,
            [byte, rest @ ..] if *byte == quote => return Some(rest),
            [b'\\', b'x', high, low, rest @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                word.push(hex_value(*high) << 4 | hex_value(*low));
                rest
            }
            [b'\\', byte, rest @ ..] if quote == b'"' => {
                word.push(unescaped(*byte));
                rest
            }
            [b'\\', b'\'', rest @ ..] => {
                word.push(b'\'');
                rest
            }
            [byte, rest @ ..] => {
                word.push(*byte);
                rest
            }
        }
    }
}

fn hex_value(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        _ => digit.to_ascii_lowercase() - b'a' + 10,
    }
}

/// Returns the byte that a backslash and `byte` stand for within double quotes.
fn unescaped(byte: u8) -> u8 {
    const BELL: u8 = 7;
    const BACKSPACE: u8 = 8;

    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => BACKSPACE,
        b'a' => BELL,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_all(input: &[u8]) -> Vec<Received> {
        let mut received = Input::default();
        received.bytes.extend_from_slice(input);
        let mut found = Vec::new();
        loop {
            match received.next(&Limits::AUTHENTICATED).unwrap() {
                Received::Part { .. } => return found,
                received => found.push(received),
            }
        }
    }

    fn request(words: &[&[u8]]) -> Received {
        let words = words.iter().map(|word| Bytes::copy_from_slice(word));
        Received::Request(words.collect())
    }

    /// The input has arrays, lines, three kinds of empty requests, and an incomplete last request.
    #[test]
    fn requests_are_parsed_in_both_forms() {
        let input =
            b"*2\r\n$3\r\nGET\r\n$1\r\n\0\r\nPING\r\n\r\n*0\r\n*-1\r\nECHO x\n*1\r\n$4\r\nPI";
        let found = parse_all(input);
        let expected = [
            request(&[b"GET", b"\0"]),
            request(&[b"PING"]),
            request(&[]),
            request(&[]),
            request(&[]),
            request(&[b"ECHO", b"x"]),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn line_is_split_like_redis_does() {
        let found = parse_all(b"SET \"a b\\x41\\n\" 'c\\'d\\n' e\"f\"\r\n");
        assert_eq!(found, [request(&[b"SET", b"a bA\n", b"c'd\\n", b"ef"])]);
        for unbalanced in [&b"SET \"a\n"[..], b"SET 'a\n", b"SET \"a\"b\n", b"\"\\\n"] {
            assert_eq!(parse_all(unbalanced), [Received::Unbalanced]);
        }
    }
}
