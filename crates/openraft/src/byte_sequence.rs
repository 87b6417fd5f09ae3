//! Passes a byte string to a visitor of serde as a sequence of `u8`.

use std::any::TypeId;
use std::sync::LazyLock;

use serde::de::value::{Error, SeqDeserializer};
use serde::de::{self, Deserializer, IntoDeserializer, Visitor};
use serde::{Deserialize, forward_to_deserialize_any};

/// The type of serde's visitor of a `Vec<u8>`, which is private.
static VECTOR_VISITOR: LazyLock<Option<TypeId>> = LazyLock::new(|| {
    let mut visitor = None;
    // The probe always fails, after it has seen the visitor.
    let _ = Vec::<u8>::deserialize(Probe(&mut visitor));
    visitor
});

/// Returns the value that `visitor` makes of the sequence `bytes`.
pub(crate) fn visit_as_sequence<'de, V: Visitor<'de>>(
    visitor: V,
    bytes: &[u8],
) -> Result<V::Value, Error> {
    // Another visitor may return a `Vec<u8>` too, but check or change its elements.
    if *VECTOR_VISITOR != Some(typeid::of::<V>()) {
        return visit_each(visitor, bytes);
    }

    // This visitor would only push each byte, which takes many times as long as one copy.
    let mut value = visit_each(visitor, &[])?;
    let vector = castaway::cast!(&mut value, &mut Vec<u8>)
        .map_err(|_| <Error as de::Error>::custom("serde's visitor has returned no Vec<u8>"))?;
    vector.extend_from_slice(bytes);
    Ok(value)
}

fn visit_each<'de, V: Visitor<'de>>(visitor: V, bytes: &[u8]) -> Result<V::Value, Error> {
    SeqDeserializer::new(bytes.iter().copied().map(Element)).deserialize_any(visitor)
}

/// One `u8` of a sequence. Like a number of MessagePack, it also fits an `Option` or a newtype, to
/// which a later version of the application may change the elements.
pub(crate) struct Element(pub(crate) u8);

impl<'de> Deserializer<'de> for Element {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Element {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// A deserializer that only notes the type of its visitor.
struct Probe<'a>(&'a mut Option<TypeId>);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        *self.0 = Some(typeid::of::<V>());
        Err(de::Error::custom("a probe has no value"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier
        ignored_any
    }
}
