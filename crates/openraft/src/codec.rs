//! Encodings of openraft's entries, which contain the application's types.

use std::any::Any;
use std::convert::Infallible;
use std::fmt::Debug;
use std::io;

use postcard::{DecodeError, DeserializerError, SerializerError, UnexpectedEnd};
use rmp_serde::config::{BytesMode, DefaultConfig, HumanReadableConfig};
use rmp_serde::decode::ReadRefReader;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// An encoding of entries of type `T`, for `LogStorage::with_codec`.
///
/// The storage [refuses](crate#limits) an entry whose numbers change. For floats, `serde_json`
/// therefore needs its feature `float_roundtrip`.
///
/// ```
/// use std::io;
///
/// use serde::{Serialize, de::DeserializeOwned};
///
/// #[derive(Debug)]
/// struct Json;
///
/// impl<T: Serialize + DeserializeOwned> raft_rocks_openraft::Codec<T> for Json {
///     fn name(&self) -> &str {
///         "json"
///     }
///
///     fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
///         Ok(serde_json::to_vec(entry)?)
///     }
///
///     fn decode(&self, bytes: &[u8]) -> io::Result<T> {
///         Ok(serde_json::from_slice(bytes)?)
///     }
/// }
/// ```
pub trait Codec<T>: Debug + Send + Sync + 'static {
    /// Returns the name that is stored with each entry: short, not empty, and the same in all
    /// versions of the application. Names that begin with `@` are reserved for this crate.
    fn name(&self) -> &str;

    /// Encodes an entry with its log id.
    ///
    /// # Errors
    /// The entry cannot be encoded. The storage refuses it, and openraft stops the node.
    fn encode(&self, entry: &T) -> io::Result<Vec<u8>>;

    /// Decodes an entry of this or an earlier version of the application. The store has verified
    /// its checksum.
    ///
    /// # Errors
    /// The bytes do not encode a value of this type.
    fn decode(&self, bytes: &[u8]) -> io::Result<T>;
}

/// Refuses an application's codec whose name is empty or reserved. With a reserved name, this crate
/// would use its own codec in place of the application's.
pub(crate) fn check_name<T>(codec: &impl Codec<T>) -> Result<()> {
    let name = codec.name();
    let codec: &dyn Any = codec;
    if codec.is::<MessagePack>() || codec.is::<Postcard>() {
        return Ok(());
    }

    if name.is_empty() || name.starts_with('@') {
        let reason = format!("its name {name:?} is empty or begins with @; give it another one");
        return Err(Error::invalid("codec", reason));
    }
    Ok(())
}

/// The default codec: [MessagePack](https://msgpack.org) with the names of fields and variants.
///
/// As with JSON, an application can insert and reorder variants and named fields, add fields with
/// `#[serde(default)]`, and use tagged and untagged enums. Unlike JSON, maps can have keys of any
/// type.
///
/// The storage packs a long `Vec<u8>`, which then costs about as much as a `String`. Within a
/// tagged enum, an untagged enum or a flattened struct, serde still reads each byte on its own; use
/// `bytes::Bytes` or `serde_bytes` there.
///
/// The format loses some values: it reads `Some(None)` and `Some(())` as `None`. The storage
/// therefore reads each new entry again. If its structure has changed, the storage uses a binary
/// encoding of its own, which also stores names and has about the same size. A direct call of
/// [`Codec::encode`] has no such check. See also the [limits](crate#limits).
#[derive(Clone, Copy, Debug)]
pub struct MessagePack;

impl MessagePack {
    pub(crate) const NAME: &str = "@msgpack";
}

impl<T: Serialize + DeserializeOwned> Codec<T> for MessagePack {
    fn name(&self) -> &str {
        Self::NAME
    }

    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        to_message_pack(entry, BytesMode::Normal)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        T::deserialize(&mut message_pack_reader(bytes)).map_err(io::Error::other)
    }
}

/// Encodes a value in MessagePack with names. `mode` says which values become byte strings.
pub(crate) fn to_message_pack(value: &impl Serialize, mode: BytesMode) -> io::Result<Vec<u8>> {
    // Within tagged enums, serde expects types such as `IpAddr` in their human-readable form.
    let mut serializer = rmp_serde::Serializer::new(Vec::new())
        .with_human_readable()
        .with_struct_map()
        .with_bytes(mode);
    value.serialize(&mut serializer).map_err(io::Error::other)?;
    Ok(serializer.into_inner())
}

/// Returns the deserializer for a result of [`to_message_pack`].
pub(crate) fn message_pack_reader(
    bytes: &[u8],
) -> rmp_serde::Deserializer<ReadRefReader<'_, [u8]>, HumanReadableConfig<DefaultConfig>> {
    rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable()
}

/// The codec [postcard](https://docs.rs/postcard), which is compact because it stores no names.
///
/// If the types change in any way other than by a new last variant, an old entry may be decoded as
/// a different command.
#[derive(Clone, Copy, Debug)]
pub struct Postcard;

impl Postcard {
    pub(crate) const NAME: &str = "@postcard";
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Postcard {
    fn name(&self) -> &str {
        Self::NAME
    }

    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        postcard::to_vec(entry).map_err(|error| match error {
            SerializerError::SeqLengthUnknown => io::Error::other(
                "postcard needs the length of a sequence or map, which a flattened struct lacks",
            ),
            other => io::Error::other(other),
        })
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        postcard::from_bytes_exact(bytes).map_err(|e| io::Error::other(postcard_cause(&e)))
    }
}

/// Returns the cause of an error in words. postcard itself prints only a name, such as "Pop".
fn postcard_cause(error: &DeserializerError<UnexpectedEnd, Infallible>) -> String {
    let cause = match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => "the bytes end within a value",
        DeserializerError::Decode(DecodeError::BadVarint) => "a number is too large for its type",
        DeserializerError::Decode(DecodeError::BadBool) => "a bool is neither 0 nor 1",
        DeserializerError::Decode(DecodeError::BadOption) => "an option is neither None nor Some",
        DeserializerError::Decode(DecodeError::BadUtf8) => "a text is not UTF-8",
        DeserializerError::Decode(DecodeError::BadChar) => "a char is not one character",
        DeserializerError::TrailingBytes => "bytes remain after the value",
        DeserializerError::UnsupportedDeserAny
        | DeserializerError::UnsupportedDeserIdent
        | DeserializerError::UnsupportedDeserIgnoredAny => {
            "postcard stores no names, which a tagged or untagged enum or a flattened struct needs"
        }
        other => return other.to_string(),
    };
    cause.to_owned()
}
