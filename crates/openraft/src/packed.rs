//! MessagePack that packs each sequence of `u8` into a byte string.
//!
//! serde treats a `Vec<u8>` as a sequence of numbers. MessagePack needs two bytes for half of them,
//! and reads each one on its own. `rmp_serde` can write a byte string instead, but it returns a
//! sequence only to a type that asks for one. Tagged enums, untagged enums and flattened structs
//! accept anything, and would get bytes that no longer fit a `Vec<u8>`, or that fit a `String`. So
//! this codec reads through [`Unpacking`], and has a name of its own.

mod unpacking;

use std::io;

use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::unpacking::Unpacking;
use crate::codec::{Codec, message_pack_reader, to_message_pack};
use crate::shape::Shape;

/// The number of `u8` in an entry from which it is packed.
const PACKED_BYTES_MIN: usize = 64;

/// The codec that the storage tries before [`MessagePack`](crate::MessagePack), for entries with
/// many `u8`.
#[derive(Debug)]
pub(crate) struct Packed;

impl Packed {
    pub(crate) const NAME: &str = "@msgpack-packed";

    /// Returns whether a value of this shape gains from packing. Its own byte strings may lose,
    /// because they cannot be told from packed sequences, and are unpacked within a tagged enum.
    pub(crate) fn suits(shape: &Shape) -> bool {
        shape.single_bytes >= PACKED_BYTES_MIN && shape.single_bytes > shape.bytes_in_strings
    }
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Packed {
    fn name(&self) -> &str {
        Self::NAME
    }

    /// Fails for a sequence that begins with a `u8` and continues with another type.
    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        to_message_pack(entry, BytesMode::ForceIterables)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        T::deserialize(Unpacking(&mut message_pack_reader(bytes))).map_err(io::Error::other)
    }
}
