//! Finds the end of a request before anything is allocated or decoded; pure.
//!
//! A request is an array of bulk strings, or a line. Declared lengths are checked against the
//! limits at once, and memory is allocated only for received bytes. A request that exceeds the
//! limits is skipped, so that the client can continue, unless it exceeds those of Redis.

/// Limits of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Number of arguments, including the command's name.
    pub arguments: usize,
    /// Length of one argument in bytes.
    pub bulk_bytes: usize,
    /// Length of the request in bytes.
    pub request_bytes: usize,
    /// Length of a request in the form of a line.
    pub inline_bytes: usize,
    /// Whether to skip larger requests instead of ending the connection.
    pub skips: bool,
}

/// Number of arguments and length of an argument that Redis accepts.
const REDIS_ARGUMENTS: usize = 1 << 20;
const REDIS_BULK_BYTES: usize = 512 << 20;

impl Limits {
    /// Limits of clients that have not authenticated yet.
    pub const UNAUTHENTICATED: Limits = Limits {
        arguments: 10,
        bulk_bytes: 16 << 10,
        request_bytes: 16 << 10,
        inline_bytes: 16 << 10,
        skips: false,
    };

    /// Limits of all other clients.
    pub const AUTHENTICATED: Limits = Limits {
        // Each argument takes memory, even an empty one.
        arguments: 32_768,
        bulk_bytes: 1 << 20,
        request_bytes: 2 << 20,
        inline_bytes: 64 << 10,
        skips: true,
    };
}

/// Invalid framing: the next request cannot be found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FramingError {
    /// A line exceeds its limit.
    #[error("Protocol error: too big inline request: at most {0} bytes")]
    Inline(usize),
    /// The number of arguments is malformed or exceeds its limit.
    #[error("Protocol error: invalid multibulk length: at most {0} arguments")]
    Arguments(usize),
    /// The length of an argument is malformed or exceeds its limit.
    #[error("Protocol error: invalid bulk length: at most {0} bytes")]
    Bulk(usize),
    /// The request exceeds its limit.
    #[error("Protocol error: too big request: at most {0} bytes")]
    Request(usize),
    /// An argument is not a bulk string.
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    Expected(u8),
    /// A length or an argument does not end with CR and LF.
    #[error("Protocol error: missing CRLF")]
    End,
}

/// Why a request was skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    /// It has too many arguments.
    #[error("the command was not executed: it has more than {0} arguments")]
    Arguments(usize),
    /// An argument is too long.
    #[error("the command was not executed: an argument exceeds {0} bytes")]
    Argument(usize),
    /// The arguments together are too long.
    #[error("the command was not executed: it exceeds {0} bytes")]
    Request(usize),
}

/// The request at the start of the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framed {
    /// The request is incomplete.
    Part {
        /// Lower bound of its total length.
        needed: usize,
    },
    /// An array of this length in bytes.
    Array(usize),
    /// A line of this length, including its end.
    Line(usize),
    /// This many bytes belong to a request that is too large: drop them, and continue with the same
    /// scanner.
    Skip(usize),
    /// The end of a request that was skipped.
    Skipped(TooLarge),
}

/// Length of the longest valid line with a number.
const LENGTH_LINE_MAX: usize = 32;

const CRLF: &[u8] = b"\r\n";

/// Scans one request incrementally, so that no byte is scanned twice.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scanner {
    /// The position in the input at which the scan continues.
    at: usize,
    /// The number of arguments that remain; `None` before the array's header is complete.
    left: Option<usize>,
    /// The declared number of arguments.
    pub arguments: usize,
    /// The first limit that the request has exceeded.
    too_large: Option<TooLarge>,
    /// The bytes of a refused request that the caller still has to drop.
    skip: usize,
}

impl Scanner {
    /// Scans the received part of a request. Use a new scanner after a complete one.
    ///
    /// # Errors
    /// [`FramingError`].
    pub fn scan(&mut self, input: &[u8], limits: &Limits) -> Result<Framed, FramingError> {
        if self.skip > 0 {
            return Ok(match input {
                [] => needs_more(input),
                _ => self.skip_from(input),
            });
        }

        match input.first() {
            // The last argument of a refused request has just been dropped.
            None if self.left == Some(0) => self.scan_arguments(input, 0, limits),
            None => Ok(needs_more(input)),
            Some(_) if self.left.is_some() => self.scan_array(input, limits),
            Some(b'*') => self.scan_array(input, limits),
            Some(_) => self.scan_line(input, limits),
        }
    }

    fn scan_line(&mut self, input: &[u8], limits: &Limits) -> Result<Framed, FramingError> {
        let unseen = input.get(self.at..).unwrap_or_default();
        let end = unseen.iter().position(|byte| *byte == b'\n');
        let length = end.map_or(input.len(), |end| self.at + end + 1);
        if length > limits.inline_bytes {
            return Err(FramingError::Inline(limits.inline_bytes));
        }

        self.at = input.len();
        Ok(match end {
            Some(_) => Framed::Line(length),
            None => needs_more(input),
        })
    }

    fn scan_array(&mut self, input: &[u8], limits: &Limits) -> Result<Framed, FramingError> {
        if let Some(left) = self.left {
            return self.scan_arguments(input, left, limits);
        }

        let error = FramingError::Arguments(limits.arguments);
        let Some((count, end)) = length_line(input, 0, &error)? else {
            return Ok(needs_more(input));
        };
        // Redis treats a negative length as 0.
        let count = usize::try_from(count).unwrap_or(0);
        if count > limits.arguments {
            self.refuse(TooLarge::Arguments(limits.arguments));
            if !limits.skips || count > REDIS_ARGUMENTS {
                return Err(error);
            }
        }

        self.at = end;
        if self.too_large.is_none() {
            self.arguments = count;
        }
        self.scan_arguments(input, count, limits)
    }

    /// Scans the `left` remaining arguments. Each is a line with `$` and a length, the data, and
    /// CRLF.
    fn scan_arguments(
        &mut self,
        input: &[u8],
        mut left: usize,
        limits: &Limits,
    ) -> Result<Framed, FramingError> {
        while left > 0 {
            self.left = Some(left);
            match input.get(self.at) {
                None => return Ok(needs_more(input)),
                Some(b'$') => {}
                Some(other) => return Err(FramingError::Expected(*other)),
            }

            let error = FramingError::Bulk(limits.bulk_bytes);
            let Some((length, begin)) = length_line(input, self.at, &error)? else {
                return Ok(needs_more(input));
            };
            let length = usize::try_from(length).map_err(|_| error.clone())?;
            if length > limits.bulk_bytes {
                self.refuse(TooLarge::Argument(limits.bulk_bytes));
                if !limits.skips || length > REDIS_BULK_BYTES {
                    return Err(error);
                }
            }

            let data_end = begin + length;
            let end = data_end + CRLF.len();
            if end > limits.request_bytes {
                self.refuse(TooLarge::Request(limits.request_bytes));
                if !limits.skips {
                    return Err(FramingError::Request(limits.request_bytes));
                }
            }

            if self.too_large.is_some() {
                self.left = Some(left - 1);
                self.skip = end;
                return Ok(self.skip_from(input));
            }

            match input.get(data_end..end) {
                None => return Ok(Framed::Part { needed: end }),
                Some(CRLF) => {}
                Some(_) => return Err(FramingError::End),
            }
            self.at = end;
            left -= 1;
        }

        Ok(match self.too_large {
            Some(problem) => Framed::Skipped(problem),
            None => Framed::Array(self.at),
        })
    }

    /// Marks the request as too large. The client learns only of the first problem.
    fn refuse(&mut self, problem: TooLarge) {
        self.too_large.get_or_insert(problem);
    }

    /// Tells the caller to drop the received part of the bytes that must be skipped.
    fn skip_from(&mut self, input: &[u8]) -> Framed {
        let skipped = self.skip.min(input.len());
        self.skip -= skipped;
        self.at = 0;
        Framed::Skip(skipped)
    }
}

fn needs_more(input: &[u8]) -> Framed {
    Framed::Part {
        needed: input.len() + 1,
    }
}

/// Parses the number in the line at `at`, after its type byte. Returns it with the start of the
/// next line, or `None` if the line is incomplete. An invalid number causes `error`.
fn length_line(
    input: &[u8],
    at: usize,
    error: &FramingError,
) -> Result<Option<(i64, usize)>, FramingError> {
    let line = input.get(at + 1..).unwrap_or_default();
    let line = line.get(..LENGTH_LINE_MAX).unwrap_or(line);
    let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
        if line.len() < LENGTH_LINE_MAX {
            return Ok(None);
        }
        return Err(error.clone());
    };

    let digits = line.get(..end).and_then(|line| line.strip_suffix(b"\r"));
    let digits = std::str::from_utf8(digits.ok_or(FramingError::End)?).ok();
    let number = digits.and_then(|digits| digits.parse().ok());
    let number = number.ok_or_else(|| error.clone())?;
    Ok(Some((number, at + 1 + end + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        arguments: 4,
        bulk_bytes: 8,
        request_bytes: 40,
        inline_bytes: 10,
        skips: false,
    };

    fn scan(input: &[u8]) -> Result<Framed, FramingError> {
        Scanner::default().scan(input, &LIMITS)
    }

    #[test]
    fn scan_finds_end_of_request() {
        let request = b"*2\r\n$4\r\nECHO\r\n$2\r\n\r\n\r\n";
        let mut scanner = Scanner::default();
        for end in 0..request.len() {
            let framed = scanner.scan(&request[..end], &LIMITS).unwrap();
            let Framed::Part { needed } = framed else {
                panic!("{framed:?} after {end} bytes");
            };
            assert!((end + 1..=request.len()).contains(&needed), "{needed}");
        }
        let whole = Ok(Framed::Array(request.len()));
        assert_eq!(scanner.scan(request, &LIMITS), whole);

        let two = [&request[..], b"PING\r\n"].concat();
        assert_eq!(scan(&two), whole);
        assert_eq!(scan(b"PING\r\nPING\r\n"), Ok(Framed::Line(6)));
        for nothing in [&b"*0\r\n"[..], b"*-1\r\n"] {
            assert_eq!(scan(nothing), Ok(Framed::Array(nothing.len())));
        }
    }

    #[test]
    fn larger_requests_are_skipped() {
        let limits = Limits {
            skips: true,
            ..LIMITS
        };
        for (request, expected) in [
            (
                "*2\r\n$1\r\na\r\n$9\r\n123456789\r\n",
                TooLarge::Argument(8),
            ),
            (
                "*5\r\n$1\r\na\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\n$9\r\n123456789\r\n",
                TooLarge::Arguments(4),
            ),
            (
                "*4\r\n$8\r\n12345678\r\n$8\r\n12345678\r\n$8\r\n12345678\r\n$0\r\n\r\n",
                TooLarge::Request(40),
            ),
        ] {
            // The request arrives in pieces of each size, followed by another request.
            let sent = [request, "PING\r\n"].concat().into_bytes();
            for size in 1..=sent.len() {
                let mut input = Vec::new();
                let mut scanner = Scanner::default();
                let mut pieces = sent.chunks(size);
                let skipped = loop {
                    match scanner.scan(&input, &limits).unwrap() {
                        Framed::Part { .. } => input.extend(pieces.next().unwrap()),
                        Framed::Skip(bytes) => drop(input.drain(..bytes)),
                        Framed::Skipped(problem) => break problem,
                        other => panic!("{other:?}"),
                    }
                };
                assert_eq!(skipped, expected);
                input.extend(pieces.flatten());
                assert_eq!(input, b"PING\r\n");
            }
        }

        // These lengths exceed even the limits of Redis, each by one.
        for input in ["*1048577\r\n", "*1\r\n$536870913\r\n"] {
            assert!(Scanner::default().scan(input.as_bytes(), &limits).is_err());
        }
    }

    #[test]
    fn scan_rejects_declared_lengths_beyond_limits() {
        for (input, error) in [
            (&b"*5\r\n"[..], FramingError::Arguments(4)),
            (b"*9223372036854775807\r\n", FramingError::Arguments(4)),
            (b"*99999999999999999999\r\n", FramingError::Arguments(4)),
            (b"*x\r\n", FramingError::Arguments(4)),
            (&[b'*'; 40], FramingError::Arguments(4)),
            (b"*1\r\n$9\r\n", FramingError::Bulk(8)),
            (b"*1\r\n$-1\r\n", FramingError::Bulk(8)),
            (b"*1\r\n$1\r\nabc", FramingError::End),
            (b"*1\n", FramingError::End),
            (b"*1\r\n*1\r\n", FramingError::Expected(b'*')),
            (b"*1\r\n:1\r\n", FramingError::Expected(b':')),
            (b"0123456789\n", FramingError::Inline(10)),
            (b"01234567890", FramingError::Inline(10)),
        ] {
            let found = scan(input);
            assert_eq!(found, Err(error), "{}", input.escape_ascii());
        }

        assert_eq!(scan(b"0123456789"), Ok(Framed::Part { needed: 11 }));
        let long = b"*4\r\n$8\r\n12345678\r\n$8\r\n12345678\r\n$8\r\n";
        assert_eq!(scan(long), Err(FramingError::Request(40)));
    }
}
