//! openraft's entries as entries of the engine. Pure.
//!
//! openraft's indexes and terms begin at 0, the engine's at 1. The engine has no field for the node
//! id of a leader, so its data is the whole entry with its log id. Its context is the name of the
//! codec, and empty in the entries of earlier versions.

use std::fmt::Display;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Once;

use openraft::{LogId, RaftLogId, RaftTypeConfig};
use raft_rocks::raft::eraftpb;
use raft_rocks::{Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{Codec, MessagePack, Postcard, Ron};
use crate::shape::Shape;

/// The key of the vote in the group's metadata.
pub(crate) const VOTE: &str = "openraft/vote";
/// The key of the last purged log id.
pub(crate) const PURGED: &str = "openraft/purged";

/// The first byte of these records, for each encoding.
const POSTCARD: u8 = 0;
const MESSAGE_PACK: u8 = 1;

/// Returns the engine's index of an entry.
pub(crate) fn engine_index(index: u64) -> u64 {
    index.saturating_add(1)
}

/// Returns a range as one of the engine's indexes.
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
pub(crate) fn engine_term<C: RaftTypeConfig>(log_id: &LogId<C::NodeId>) -> u64 {
    log_id.leader_id.term.saturating_add(1)
}

/// Encodes an entry.
///
/// # Errors
/// The application's data cannot be serialized, or not be read again.
pub(crate) fn encode_entry<C: RaftTypeConfig>(
    codec: &dyn Codec<C::Entry>,
    entry: &C::Entry,
) -> io::Result<eraftpb::Entry> {
    let name = codec.name();
    let refuse = |e| {
        io::Error::other(format!(
            "codec {name} cannot store this entry: {e}; change its type or serde attributes, or use another codec"
        ))
    };
    let (name, data) = if name == MessagePack::NAME {
        encode_unchanged(entry, entry.get_log_id()).map_err(refuse)?
    } else {
        (name, round_trip(codec, entry).map_err(refuse)?.0)
    };
    let log_id = entry.get_log_id();
    let mut encoded = eraftpb::Entry::default();
    encoded.index = engine_index(log_id.index);
    encoded.term = engine_term::<C>(log_id);
    encoded.data = data.into();
    encoded.context = name.as_bytes().to_vec().into();
    Ok(encoded)
}

/// Encodes a value and reads it again: an acknowledged one that cannot be read would prevent every later start.
fn round_trip<T: 'static>(codec: &dyn Codec<T>, value: &T) -> io::Result<(Vec<u8>, T)> {
    let bytes = codec.encode(value)?;
    let read = codec.decode(&bytes)?;
    Ok((bytes, read))
}

/// Returns the name and bytes of the first codec that keeps the structure of an entry, or else of the first
/// that can read it. A refusal would stop each leader to which a client sends this command.
fn encode_unchanged<T: Serialize + DeserializeOwned + 'static>(
    entry: &T,
    id: impl Display,
) -> io::Result<(&'static str, Vec<u8>)> {
    static WITHOUT_NAMES: Once = Once::new();
    static CHANGED: Once = Once::new();
    let codecs: [&'static dyn Codec<T>; 3] = [&MessagePack, &Ron, &Postcard];
    let shape = Shape::of(entry);
    let (mut readable, mut errors) = (None, Vec::new());
    for codec in codecs {
        let name = codec.name();
        match round_trip(codec, entry) {
            Ok((bytes, read)) if Shape::of(&read) == shape => {
                if name == Postcard::NAME {
                    WITHOUT_NAMES.call_once(|| log::warn!(
                        "only postcard can store entry {id}; do not change the types of such entries until they are purged"
                    ));
                }
                return Ok((name, bytes));
            }
            Ok((bytes, _)) => readable = readable.or(Some((name, bytes))),
            Err(e) => errors.push(format!("{name}: {e}")),
        }
    }
    let readable = readable.ok_or_else(|| io::Error::other(errors.join(", ")))?;
    CHANGED.call_once(|| log::warn!(
        "no codec reads entry {id} as it was written; check its type for ambiguous untagged variants"
    ));
    Ok(readable)
}

/// Returns whether an entry is encoded without names.
pub(crate) fn is_postcard(entry: &eraftpb::Entry) -> bool {
    entry.context.is_empty() || *entry.context == *Postcard::NAME.as_bytes()
}

/// Returns the codec that has written an entry of `group`: `codec`, or one of this crate.
///
/// # Errors
/// [`Error::InvalidOptions`]: another codec has written it.
pub(crate) fn codec_of<'a, C: RaftTypeConfig>(
    codec: &'a dyn Codec<C::Entry>,
    group: u64,
    entry: &eraftpb::Entry,
) -> Result<&'a dyn Codec<C::Entry>> {
    match &*String::from_utf8_lossy(&entry.context) {
        "" | Postcard::NAME => Ok(&Postcard),
        MessagePack::NAME => Ok(&MessagePack),
        Ron::NAME => Ok(&Ron),
        name if name == codec.name() => Ok(codec),
        name => Err(Error::InvalidOptions {
            field: "codec",
            reason: format!(
                "group {group} has entries of the codec {name:?}, not {:?}; pass that codec to LogStorage::with_codec",
                codec.name()
            ),
        }),
    }
}

/// Decodes an entry of `group`.
///
/// # Errors
/// [`Error::InvalidOptions`]: the entry has another codec or type.
pub(crate) fn decode_entry<C: RaftTypeConfig>(
    codec: &dyn Codec<C::Entry>,
    group: u64,
    entry: &eraftpb::Entry,
) -> Result<C::Entry> {
    let decoded = codec_of::<C>(codec, group, entry)?.decode(&entry.data);
    decoded.map_err(|e| undecodable(format_args!("entry {}", entry.index), group, &e))
}

/// Encodes a vote or a log id.
pub(crate) fn encode_record<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
) -> io::Result<Vec<u8>> {
    Ok([vec![MESSAGE_PACK], round_trip(&MessagePack, value)?.0].concat())
}

/// Returns the record for a vote or a log id that an earlier version has encoded.
pub(crate) fn postcard_record(bytes: &[u8]) -> Vec<u8> {
    [&[POSTCARD], bytes].concat()
}

/// Decodes the record at `key` in the metadata of `group`.
///
/// # Errors
/// [`Error::InvalidOptions`]: the record has another type.
pub(crate) fn decode_record<T: Serialize + DeserializeOwned>(
    group: u64,
    key: &str,
    bytes: &[u8],
) -> Result<T> {
    let decoded = match bytes {
        [POSTCARD, value @ ..] => Postcard.decode(value),
        [MESSAGE_PACK, value @ ..] => MessagePack.decode(value),
        _ => Err(io::Error::other("unknown encoding")),
    };
    decoded.map_err(|e| undecodable(key, group, &e))
}

/// The engine has verified the checksum, so the cause is no damage.
fn undecodable(what: impl Display, group: u64, error: &io::Error) -> Error {
    Error::InvalidOptions {
        field: "types",
        reason: format!(
            "{what} of group {group} is intact, but does not fit the application's types: {error}; use the \
             version of the application that wrote it, or add #[serde(default)] or #[serde(alias)]"
        ),
    }
}
