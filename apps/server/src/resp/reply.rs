//! Replies and their encoding; pure.

use std::fmt::{Display, Write as _};

use bytes::{Bytes, BytesMut};
use raft_rocks::printable;

use crate::kv::Outcome;
use crate::service::RequestError;

/// The text of Redis for an argument or a value that is no integer.
pub const NO_INTEGER: &str = "value is not an integer or out of range";

/// The version of the protocol. A client chooses it with `HELLO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Status(&'static str),
    /// The first word is the kind of the error.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    Array(Vec<Reply>),
    /// Version 2 has no maps, and gets names and values in one array.
    Map(Vec<(&'static str, Reply)>),
}

impl Reply {
    pub const OK: Reply = Reply::Status("OK");

    pub fn text(text: impl Display) -> Reply {
        Reply::Bulk(text.to_string().into())
    }

    pub fn count(count: u64) -> Reply {
        Reply::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    pub fn error(text: impl Display) -> Reply {
        Reply::Error(format!("ERR {text}"))
    }

    /// Appends the reply to `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        match self {
            Reply::Status(word) => put_line(out, '+', word),
            // An error can quote the client's input, and a line break would end it.
            Reply::Error(text) => put_line(out, '-', printable(text)),
            Reply::Integer(number) => put_line(out, ':', number),

            Reply::Bulk(bytes) => {
                put_line(out, '$', bytes.len());
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            Reply::Null => match protocol {
                Protocol::Resp2 => put_line(out, '$', -1),
                Protocol::Resp3 => put_line(out, '_', ""),
            },

            Reply::Array(items) => {
                put_line(out, '*', items.len());
                for item in items {
                    item.encode(protocol, out);
                }
            }
            Reply::Map(pairs) => {
                match protocol {
                    Protocol::Resp2 => put_line(out, '*', 2 * pairs.len()),
                    Protocol::Resp3 => put_line(out, '%', pairs.len()),
                }
                for (name, value) in pairs {
                    Reply::text(name).encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
        }
    }
}

fn put_line(out: &mut BytesMut, kind: char, contents: impl Display) {
    // The buffer grows as needed, so this cannot fail.
    let _ = write!(out, "{kind}{contents}\r\n");
}

impl From<Outcome> for Reply {
    fn from(outcome: Outcome) -> Reply {
        match outcome {
            Outcome::Stored => Reply::OK,
            Outcome::Deleted(count) => Reply::count(count),
            Outcome::Incremented(sum) => Reply::Integer(sum),
            Outcome::NoInteger => Reply::error(NO_INTEGER),
            Outcome::Overflow => Reply::error("increment or decrement would overflow"),
        }
    }
}

impl From<&RequestError> for Reply {
    fn from(error: &RequestError) -> Reply {
        if let RequestError::NotLeader { addresses, .. } = error
            && let Some(address) = &addresses.redis
        {
            return Reply::Error(format!("TRY {address}"));
        }
        Reply::error(error)
    }
}
