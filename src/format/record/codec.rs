//! Encodes and decodes all records other than entries: states, metadata, extents and the format.

use prost::Message;

use super::envelope::{
    Corruption, ENVELOPE_LEN, FORMAT_VERSION, KIND_EXTENT, KIND_FORMAT, KIND_METADATA, NO_GROUP,
    NO_INDEX, append_envelope, checksum, decode_envelope, encode_envelope, kind_of,
    verified_payload,
};
use super::payloads::{
    AppliedConfState, ExtentRecord, FirstIndex, HardState, LastIndex, SnapshotRecord, StoreFormat,
    UncommitIndex,
};
use crate::format::keys::Meta;

/// The payload of a state record, of which a group has at most one per kind.
pub trait MetaRecord: Message + Default {
    /// The kind of the record, which determines its key.
    const META: Meta;
}

macro_rules! meta_records {
    ($($record:ty => $meta:ident),+ $(,)?) => {
        $(impl MetaRecord for $record {
            const META: Meta = Meta::$meta;
        })+
    };
}
meta_records! {
    FirstIndex => FirstIndex,
    LastIndex => LastIndex,
    HardState => HardState,
    AppliedConfState => ConfState,
    UncommitIndex => UncommitIndex,
    SnapshotRecord => Snapshot,
}

/// Encodes a state record of a group.
#[cfg(any(test, feature = "tools"))]
pub fn encode_meta<R: MetaRecord>(group: u64, record: &R) -> Vec<u8> {
    encode_envelope(kind_of(R::META), group, record)
}

/// Returns the length of an encoded state record, in bytes.
pub(crate) fn meta_len<R: MetaRecord>(record: &R) -> usize {
    ENVELOPE_LEN + record.encoded_len()
}

/// Appends an encoded state record to `out`.
pub(crate) fn append_meta<R: MetaRecord>(group: u64, record: &R, out: &mut Vec<u8>) {
    append_envelope(kind_of(R::META), group, record, out);
}

/// Decodes a state record of a group.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this kind and group.
pub fn decode_meta<R: MetaRecord>(group: u64, bytes: &[u8]) -> Result<R, Corruption> {
    decode_envelope(bytes, kind_of(R::META), group, NO_INDEX)
}

/// Returns the number that takes the place of the index in the checksum of a metadata record. It
/// binds the record to its name ([invariant 1](super)).
fn index_of_name(name: &[u8]) -> u64 {
    crc32c::crc32c(name).into()
}

/// Encodes a metadata record of a group.
pub fn encode_metadata(group: u64, name: &[u8], value: &[u8]) -> Vec<u8> {
    let prefix = [FORMAT_VERSION, KIND_METADATA, 0, 0];
    let crc = checksum(prefix, group, index_of_name(name), value);
    [&prefix, &crc.to_be_bytes(), value].concat()
}

/// Returns the value in a metadata record of a group.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this name and group.
pub fn decode_metadata<'a>(
    group: u64,
    name: &[u8],
    bytes: &'a [u8],
) -> Result<&'a [u8], Corruption> {
    verified_payload(bytes, KIND_METADATA, group, index_of_name(name))
}

/// Encodes the extent of a group that begins at index `first`.
pub fn encode_extent(group: u64, first: u64, extent: &ExtentRecord) -> Vec<u8> {
    let prefix = [FORMAT_VERSION, KIND_EXTENT, 0, 0];
    let payload = extent.encode_to_vec();
    let crc = checksum(prefix, group, first, &payload);
    [&prefix, &crc.to_be_bytes(), &*payload].concat()
}

/// Decodes the extent of a group that begins at index `first`.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this group and index.
pub fn decode_extent(group: u64, first: u64, bytes: &[u8]) -> Result<ExtentRecord, Corruption> {
    decode_envelope(bytes, KIND_EXTENT, group, first)
}

/// Encodes the format record of a store.
pub fn encode_format(format: &StoreFormat) -> Vec<u8> {
    encode_envelope(KIND_FORMAT, NO_GROUP, format)
}

/// Decodes the format record of a store. Its envelope never changes, so that every version of this
/// crate can read the format version of the other records.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid format record.
pub fn decode_format(bytes: &[u8]) -> Result<StoreFormat, Corruption> {
    decode_envelope(bytes, KIND_FORMAT, NO_GROUP, NO_INDEX)
}
