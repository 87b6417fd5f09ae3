//! A binary encoding with names, for the values that MessagePack would change.
//!
//! MessagePack writes `Some(x)` as `x`, so it reads `Some(None)` as `None`. This encoding has a
//! [`tag`] for each kind of value that serde distinguishes when it reads an untagged enum.
//!
//! ```text
//! value = number or bool, as in MessagePack
//!       | NONE | UNIT | SOME value | NEWTYPE value
//!       | CHAR number | U128 16 bytes | I128 16 bytes     big-endian
//!       | TEXT length bytes | BYTES length bytes          a length is a number
//!       | SEQUENCE (value | RUN length bytes)* END        a run has one element for each byte
//!       | MAP (value value)* END
//! ```
//!
//! As in JSON, a struct is a map, a unit variant is its name, and any other variant is a map from
//! its name to its contents.

mod reader;
mod tag;
mod writer;

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::Codec;

/// The codec of entries that [`MessagePack`](crate::MessagePack) would change.
#[derive(Debug)]
pub(crate) struct Exact;

impl Exact {
    pub(crate) const NAME: &str = "@exact";
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Exact {
    fn name(&self) -> &str {
        Self::NAME
    }

    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        writer::write(entry).map_err(io::Error::other)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        reader::read(bytes).map_err(io::Error::other)
    }
}
