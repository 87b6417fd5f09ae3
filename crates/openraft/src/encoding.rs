//! Converts between openraft's entries and those of the engine, without I/O.
//!
//! openraft's indexes and terms begin at 0, the engine's at 1. An entry of the engine has no field
//! for the node id of a leader, so its `data` is openraft's whole entry with its log id. Its
//! `context` is the name of the codec.

use std::fmt::Display;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use raft_rocks::raft::eraftpb;

use crate::codec::{Codec, MessagePack, Postcard};
use crate::decoders::own_decoder;
use crate::error::{Error, Result};
use crate::round_trip::{encode_by_default, encode_with};
use crate::types::{Record, Types};

/// The key of the vote in the group's metadata.
pub(crate) const VOTE: &str = "openraft/vote";
/// The key of the last purged log id.
pub(crate) const PURGED: &str = "openraft/purged";
/// The name of the empty record that marks an incomplete copy of another storage.
pub(crate) const COPYING: &str = "openraft/copying";

/// The first byte of the records [`VOTE`] and [`PURGED`], which names their encoding.
const MESSAGE_PACK: u8 = 1;

/// Returns the engine's index of an entry.
pub(crate) fn engine_index(index: u64) -> u64 {
    index.saturating_add(1)
}

/// Converts a range of openraft's indexes to a half-open range of the engine's.
pub(crate) fn engine_range(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => engine_index(*index),
        Bound::Excluded(index) => engine_index(*index).saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => engine_index(*index).saturating_add(1),
        Bound::Excluded(index) => engine_index(*index),
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

/// Returns the engine's term of an entry.
pub(crate) fn engine_term<T: Types>(log_id: &T::LogId) -> u64 {
    T::term(log_id).saturating_add(1)
}

/// Encodes an entry.
///
/// # Errors
/// `InvalidInput`: the application's data cannot be serialized, or not be read again in full.
pub(crate) fn encode_entry<T: Types>(
    codec: &dyn Codec<T::Entry>,
    entry: &T::Entry,
) -> Result<eraftpb::Entry> {
    let name = codec.name();
    let log_id = T::log_id(entry);
    let refuse = |e| {
        Error::invalid(
            "codec",
            format!(
                "{name} cannot store entry {log_id}: {e}; change its type or serde attributes, \
                 or use another codec"
            ),
        )
    };

    let (name, data) = if name == MessagePack::NAME {
        encode_by_default(entry, &log_id).map_err(refuse)?
    } else {
        (name, encode_with(codec, entry).map_err(refuse)?)
    };

    let mut encoded = eraftpb::Entry::default();
    encoded.index = engine_index(T::index(&log_id));
    encoded.term = engine_term::<T>(&log_id);
    encoded.data = data.into();
    encoded.context = name.as_bytes().to_vec().into();
    Ok(encoded)
}

/// Returns whether an entry is encoded without names.
pub(crate) fn is_postcard(entry: &eraftpb::Entry) -> bool {
    *entry.context == *Postcard::NAME.as_bytes()
}

/// Checks that `codec` or one of this crate has written an entry of `group`.
///
/// # Errors
/// `InvalidInput`: another codec has written it.
pub(crate) fn check_codec<T: Types>(
    codec: &dyn Codec<T::Entry>,
    group: u64,
    entry: &eraftpb::Entry,
) -> Result<()> {
    let name = String::from_utf8_lossy(&entry.context);
    if name == codec.name() || own_decoder::<T::Entry>(&name).is_some() {
        return Ok(());
    }

    let reason = format!(
        "group {group} has entries of the codec {name:?}, not {:?}; pass that codec to \
         LogStorage::with_codec",
        codec.name()
    );
    Err(Error::invalid("codec", reason))
}

/// Decodes an entry of `group`.
///
/// # Errors
/// `InvalidInput`: the entry has another codec or type.
pub(crate) fn decode_entry<T: Types>(
    codec: &dyn Codec<T::Entry>,
    group: u64,
    entry: &eraftpb::Entry,
) -> Result<T::Entry> {
    check_codec::<T>(codec, group, entry)?;
    let decoded = match own_decoder(&String::from_utf8_lossy(&entry.context)) {
        Some(decode) => decode(&entry.data),
        None => codec.decode(&entry.data),
    };
    decoded.map_err(|e| undecodable(format_args!("entry {}", entry.index), group, &e))
}

/// Encodes a vote or a log id for the record at `key`.
///
/// # Errors
/// `InvalidInput`: the value cannot be serialized, or not be read again in full.
pub(crate) fn encode_record(key: &str, value: &impl Record) -> Result<Vec<u8>> {
    let bytes = encode_with(&MessagePack, value).map_err(|e| {
        Error::invalid(
            "types",
            format!("MessagePack cannot store {key}: {e}; change the type of the node ids"),
        )
    })?;
    Ok([vec![MESSAGE_PACK], bytes].concat())
}

/// Decodes the record at `key` in the metadata of `group`.
///
/// # Errors
/// `InvalidInput`: the record has another type.
pub(crate) fn decode_record<T: Record>(group: u64, key: &str, bytes: &[u8]) -> Result<T> {
    let decoded = match bytes {
        [MESSAGE_PACK, value @ ..] => MessagePack.decode(value),
        _ => Err(io::Error::other("unknown encoding")),
    };
    decoded.map_err(|e| undecodable(key, group, &e))
}

/// Returns the error for bytes of an unexpected type. They are not corrupt, because the engine has
/// verified their checksum.
fn undecodable(what: impl Display, group: u64, error: &io::Error) -> Error {
    Error::invalid(
        "types",
        format!(
            "{what} of group {group} is intact, but does not fit the application's types: \
             {error}; use the version of the application that wrote it, or add \
             #[serde(default)] or #[serde(alias)]"
        ),
    )
}
