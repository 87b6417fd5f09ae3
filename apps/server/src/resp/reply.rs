//! Replies, encoded in the client's protocol version.

use bytes::{Bytes, BytesMut};
use redis_protocol::resp2::types::BytesFrame as Frame2;
use redis_protocol::resp3::types::{BytesFrame as Frame3, FrameMap};
use redis_protocol::{resp2, resp3};

/// Assumed memory of a reply, besides its contents.
const REPLY_BYTES: usize = 32;
/// Assumed memory of an error reply, besides its text.
const ERROR_BYTES: usize = 8;

/// Version of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// Version 2, which every client supports.
    #[default]
    Resp2,
    /// Version 3, with maps and a single null.
    Resp3,
}

impl Protocol {
    /// Returns the number of the version.
    pub fn version(self) -> u8 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// A reply to one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A status such as `OK`.
    Status(&'static str),
    /// An error, which begins with its kind.
    Error(String),
    /// A number.
    Integer(i64),
    /// Bytes.
    Bulk(Bytes),
    /// No value.
    Null,
    /// No list, as the only reply to a command.
    NullArray,
    /// A list.
    Array(Vec<Reply>),
    /// Pairs; a flat list in version 2.
    Map(Vec<(Reply, Reply)>),
}

impl Reply {
    /// The reply of successful commands without a result.
    pub const OK: Reply = Reply::Status("OK");

    /// Creates a bulk string.
    pub fn text(text: impl Into<String>) -> Self {
        Reply::Bulk(Bytes::from(text.into()))
    }

    /// Creates a non-negative number.
    pub fn count(count: impl TryInto<i64>) -> Self {
        Reply::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Creates an error of the kind `ERR`.
    pub fn error(problem: impl std::fmt::Display) -> Self {
        Reply::Error(format!("ERR {problem}"))
    }

    /// Returns the approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Reply::Status(_) | Reply::Integer(_) | Reply::Null | Reply::NullArray => REPLY_BYTES,
            Reply::Error(problem) => problem.len() + ERROR_BYTES,
            Reply::Bulk(bytes) => bytes.len() + REPLY_BYTES,
            Reply::Array(items) => items.iter().map(Reply::bytes).sum::<usize>() + REPLY_BYTES,
            Reply::Map(pairs) => {
                let pair = |(key, value): &(Reply, Reply)| key.bytes() + value.bytes();
                pairs.iter().map(pair).sum::<usize>() + REPLY_BYTES
            }
        }
    }

    /// Appends the encoded reply to `out`.
    pub fn encode(self, protocol: Protocol, out: &mut BytesMut) {
        if self == Reply::NullArray && protocol == Protocol::Resp2 {
            // `redis_protocol` would encode a null string instead of a null array.
            return out.extend_from_slice(b"*-1\r\n");
        }

        let start = out.len();
        let integers_as_strings = false;
        let encoded = match protocol {
            Protocol::Resp2 => {
                resp2::encode::extend_encode(out, &self.into_frame2(), integers_as_strings)
            }
            Protocol::Resp3 => resp3::encode::complete::extend_encode(
                out,
                &self.into_frame3(),
                integers_as_strings,
            ),
        };
        if let Err(e) = encoded {
            // Encoding cannot fail. If it did, the client must not wait for a missing reply.
            tracing::error!("cannot encode a reply: {e}");
            out.truncate(start);
            out.extend_from_slice(b"-ERR cannot encode the reply\r\n");
        }
    }

    fn into_frame2(self) -> Frame2 {
        match self {
            Reply::Status(word) => Frame2::SimpleString(Bytes::from_static(word.as_bytes())),
            Reply::Error(problem) => Frame2::Error(one_line(problem).into()),
            Reply::Integer(number) => Frame2::Integer(number),
            Reply::Bulk(bytes) => Frame2::BulkString(bytes),
            Reply::Null | Reply::NullArray => Frame2::Null,
            Reply::Array(items) => {
                Frame2::Array(items.into_iter().map(Reply::into_frame2).collect())
            }
            Reply::Map(pairs) => {
                let pairs = pairs.into_iter();
                let flat = pairs.flat_map(|(key, value)| [key.into_frame2(), value.into_frame2()]);
                Frame2::Array(flat.collect())
            }
        }
    }

    fn into_frame3(self) -> Frame3 {
        let attributes = None;
        match self {
            Reply::Status(word) => Frame3::SimpleString {
                data: Bytes::from_static(word.as_bytes()),
                attributes,
            },
            Reply::Error(problem) => Frame3::SimpleError {
                data: one_line(problem).into(),
                attributes,
            },
            Reply::Integer(data) => Frame3::Number { data, attributes },
            Reply::Bulk(data) => Frame3::BlobString { data, attributes },
            Reply::Null | Reply::NullArray => Frame3::Null,
            Reply::Array(items) => Frame3::Array {
                data: items.into_iter().map(Reply::into_frame3).collect(),
                attributes,
            },
            Reply::Map(pairs) => {
                let pairs = pairs.into_iter();
                let pairs = pairs.map(|(key, value)| (key.into_frame3(), value.into_frame3()));
                let data: FrameMap<_, _> = pairs.collect();
                Frame3::Map { data, attributes }
            }
        }
    }
}

/// Removes line breaks, which would end an error.
fn one_line(problem: String) -> String {
    problem.replace(['\r', '\n'], " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(reply: Reply, protocol: Protocol) -> String {
        let mut out = BytesMut::new();
        reply.encode(protocol, &mut out);
        String::from_utf8(out.to_vec()).unwrap()
    }

    #[test]
    fn reply_is_encoded_in_both_versions() {
        let reply = Reply::Array(vec![
            Reply::OK,
            Reply::Null,
            Reply::Integer(-7),
            Reply::text("a\r\n"),
            Reply::Error("ERR two\r\nlines".to_owned()),
            Reply::Map(vec![(Reply::text("k"), Reply::Integer(1))]),
        ]);
        let two =
            "*6\r\n+OK\r\n$-1\r\n:-7\r\n$3\r\na\r\n\r\n-ERR two  lines\r\n*2\r\n$1\r\nk\r\n:1\r\n";
        let three =
            "*6\r\n+OK\r\n_\r\n:-7\r\n$3\r\na\r\n\r\n-ERR two  lines\r\n%1\r\n$1\r\nk\r\n:1\r\n";
        assert_eq!(encoded(reply.clone(), Protocol::Resp2), two);
        assert_eq!(encoded(reply, Protocol::Resp3), three);
        let empty = encoded(Reply::Bulk(Bytes::new()), Protocol::Resp3);
        assert_eq!(empty, "$0\r\n\r\n");
    }
}
