//! The decoders of the encodings that this crate chooses itself.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{Codec, MessagePack, Postcard};
use crate::exact::Exact;
use crate::packed::Packed;

/// Decodes the bytes of an entry.
type Decoder<T> = fn(&[u8]) -> io::Result<T>;

/// Returns the decoder for a name that this crate stores, or that an earlier release has stored.
pub(crate) fn own_decoder<T: Serialize + DeserializeOwned>(name: &str) -> Option<Decoder<T>> {
    Some(match name {
        MessagePack::NAME => |bytes| MessagePack.decode(bytes),
        Packed::NAME => |bytes| Packed.decode(bytes),
        Exact::NAME => |bytes| Exact.decode(bytes),
        Postcard::NAME => |bytes| Postcard.decode(bytes),
        "@ron" => |bytes| ron::de::from_bytes(bytes).map_err(io::Error::other),
        _ => return None,
    })
}
