//! Encodings of openraft's entries, which contain the application's types.

use std::any::Any;
use std::fmt::Debug;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// An encoding of entries of type `T`, for `LogStorage::with_codec`.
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
/// The format loses some values: it reads `Some(None)` and `Some(())` as `None`. The storage
/// therefore reads each new entry again, and uses [RON](https://docs.rs/ron), which also stores
/// names, if its structure has changed. A direct call of [`Codec::encode`] has no such check. See
/// also the [limits](crate#limits).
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
        to_message_pack(entry)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
        T::deserialize(&mut deserializer).map_err(io::Error::other)
    }
}

/// Encodes a value as the codec [`MessagePack`] does.
pub(crate) fn to_message_pack(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let serializer = rmp_serde::Serializer::new(&mut bytes).with_struct_map();
    // Within tagged enums, serde expects types such as `IpAddr` in their human-readable form.
    let written = value.serialize(&mut serializer.with_human_readable());
    written.map_err(io::Error::other)?;
    Ok(bytes)
}

/// The codec of entries that [`MessagePack`] would change.
#[derive(Debug)]
pub(crate) struct Ron;

impl Ron {
    pub(crate) const NAME: &str = "@ron";
}

impl<T: Serialize + DeserializeOwned> Codec<T> for Ron {
    fn name(&self) -> &str {
        Self::NAME
    }

    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        let text = ron::to_string(entry).map_err(io::Error::other)?;
        Ok(text.into_bytes())
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        ron::de::from_bytes(bytes).map_err(io::Error::other)
    }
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
        postcard::to_stdvec(entry).map_err(io::Error::other)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        match postcard::take_from_bytes(bytes).map_err(io::Error::other)? {
            (value, []) => Ok(value),
            (_, rest) => Err(io::Error::other(format!(
                "{} bytes remain after the value",
                rest.len()
            ))),
        }
    }
}
