//! Converts between openraft's entries and those of the engine, without I/O.
//!
//! openraft's indexes and terms begin at 0, the engine's at 1. An entry of the engine has no field
//! for the node id of a leader, so its `data` is openraft's whole entry with its log id. Its
//! `context` is the name of the codec.

use std::fmt::Display;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Once;

use raft_rocks::raft::eraftpb;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{Codec, MessagePack, Postcard, Ron};
use crate::error::{Error, Result};
use crate::fields::lost_field;
use crate::packed::Packed;
use crate::shape::Shape;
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
        encode_with_fallback(entry, &log_id).map_err(refuse)?
    } else {
        (name, round_trip(codec, entry).map_err(refuse)?.bytes)
    };

    let mut encoded = eraftpb::Entry::default();
    encoded.index = engine_index(T::index(&log_id));
    encoded.term = engine_term::<T>(&log_id);
    encoded.data = data.into();
    encoded.context = name.as_bytes().to_vec().into();
    Ok(encoded)
}

/// The bytes of a value that its codec can read again without a harmful change.
struct Readable {
    bytes: Vec<u8>,
    keeps_shape: bool,
}

/// Encodes a value, and checks that it returns with its fields, type names and numbers. An
/// acknowledged value would otherwise prevent every later start, or be applied as another command.
fn round_trip<T: Serialize + 'static>(codec: &dyn Codec<T>, value: &T) -> io::Result<Readable> {
    let bytes = codec.encode(value)?;
    let read = codec.decode(&bytes)?;

    let keeps_shape = Shape::of(value) == Shape::of(&read);
    if !keeps_shape && let Some(change) = harmful_change(value, &read) {
        return Err(io::Error::other(format!(
            "{change}, as when an earlier untagged variant fits it"
        )));
    }
    Ok(Readable { bytes, keeps_shape })
}

/// Describes a difference that makes `read` another command than `written`.
fn harmful_change<T: Serialize>(written: &T, read: &T) -> Option<String> {
    if let Some(field) = lost_field(written, read) {
        return Some(format!("it returns without its field {field:?}"));
    }

    let before = Shape::counts_of(written)?;
    let after = Shape::counts_of(read)?;
    if let Some(change) = before.changed_name(&after) {
        return Some(change);
    }

    // A type that writes a nonce or its age has other numbers each time, whatever the codec does.
    let change = before.changed_number(&after)?;
    let is_repeatable = Shape::counts_of(written)? == before;
    is_repeatable.then_some(change)
}

/// Returns the packed bytes of an entry, if it gains from packing and keeps its structure.
fn pack<T: Serialize + DeserializeOwned>(entry: &T) -> Option<Vec<u8>> {
    let shape = Shape::of(entry).filter(Packed::suits)?;
    let bytes = Packed.encode(entry).ok()?;
    let read: T = Packed.decode(&bytes).ok()?;
    (Shape::of(&read)? == shape).then_some(bytes)
}

/// Returns the name and bytes of the first codec that keeps the structure of an entry, or else of
/// the first that does it no harm. A refusal would stop each leader to which a client sends this
/// command.
fn encode_with_fallback<T: Serialize + DeserializeOwned + 'static>(
    entry: &T,
    id: impl Display,
) -> io::Result<(&'static str, Vec<u8>)> {
    static POSTCARD_WARNING: Once = Once::new();
    static AMBIGUITY_WARNING: Once = Once::new();

    if let Some(bytes) = pack(entry) {
        return Ok((Packed::NAME, bytes));
    }

    let codecs: [&'static dyn Codec<T>; 3] = [&MessagePack, &Ron, &Postcard];
    let mut fallback = None;
    let mut errors = Vec::new();
    for codec in codecs {
        let name = codec.name();
        match round_trip(codec, entry) {
            Ok(readable) if readable.keeps_shape => {
                if name == Postcard::NAME {
                    POSTCARD_WARNING.call_once(|| {
                        log::warn!(
                            "only postcard can store entry {id}; do not change the types of such \
                             entries until they are purged"
                        )
                    });
                }
                return Ok((name, readable.bytes));
            }
            Ok(readable) => fallback = fallback.or(Some((name, readable.bytes))),
            Err(e) => errors.push(format!("{name}: {e}")),
        }
    }

    let fallback = fallback.ok_or_else(|| io::Error::other(errors.join(", ")))?;
    AMBIGUITY_WARNING.call_once(|| {
        log::warn!(
            "no codec reads entry {id} as it was written; check its type for ambiguous untagged \
             variants"
        )
    });
    Ok(fallback)
}

/// Returns whether an entry is encoded without names.
pub(crate) fn is_postcard(entry: &eraftpb::Entry) -> bool {
    *entry.context == *Postcard::NAME.as_bytes()
}

/// Returns the codec that has written an entry of `group`: `codec`, or one of this crate.
///
/// # Errors
/// `InvalidInput`: another codec has written it.
pub(crate) fn codec_of<'a, T: Types>(
    codec: &'a dyn Codec<T::Entry>,
    group: u64,
    entry: &eraftpb::Entry,
) -> Result<&'a dyn Codec<T::Entry>> {
    match &*String::from_utf8_lossy(&entry.context) {
        Postcard::NAME => Ok(&Postcard),
        MessagePack::NAME => Ok(&MessagePack),
        Packed::NAME => Ok(&Packed),
        Ron::NAME => Ok(&Ron),
        name if name == codec.name() => Ok(codec),
        name => Err(Error::invalid(
            "codec",
            format!(
                "group {group} has entries of the codec {name:?}, not {:?}; pass that codec to \
                 LogStorage::with_codec",
                codec.name()
            ),
        )),
    }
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
    let decoded = codec_of::<T>(codec, group, entry)?.decode(&entry.data);
    decoded.map_err(|e| undecodable(format_args!("entry {}", entry.index), group, &e))
}

/// Encodes a vote or a log id for the record at `key`.
///
/// # Errors
/// `InvalidInput`: the value cannot be serialized, or not be read again in full.
pub(crate) fn encode_record(key: &str, value: &impl Record) -> Result<Vec<u8>> {
    let Readable { bytes, .. } = round_trip(&MessagePack, value).map_err(|e| {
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
