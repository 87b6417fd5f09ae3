//! The encodings without a store, for the fuzz target.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::Codec;
use crate::decoders::own_decoder;
use crate::exact::Exact;
use crate::round_trip::encode_by_default;

/// Encodes a value as the default codec does, and returns the name of the encoding with the bytes.
pub fn encode<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
) -> io::Result<(&'static str, Vec<u8>)> {
    encode_by_default(value, 0)
}

/// Encodes a value as `@exact`, without a check.
pub fn encode_exactly<T: Serialize + DeserializeOwned>(value: &T) -> io::Result<Vec<u8>> {
    Exact.encode(value)
}

/// Decodes the bytes of the encoding `name`.
pub fn decode<T: Serialize + DeserializeOwned>(name: &str, bytes: &[u8]) -> io::Result<T> {
    let decode = own_decoder(name).ok_or(io::ErrorKind::Unsupported)?;
    decode(bytes)
}
