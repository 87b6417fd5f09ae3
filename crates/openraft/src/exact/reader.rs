//! Reads a value in the [exact encoding](super).
//!
//! A type may have changed since it wrote the value. So `SOME` and `NEWTYPE` are optional for a
//! type that asks for them, and skipped for a type that asks for anything else.

use serde::de::value::{Error, MapAccessDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess,
    SeqAccess, Visitor,
};

use super::tag;
use crate::byte_sequence::{Element, visit_as_sequence};

/// The deepest nesting of values. The limit protects the stack.
const DEPTH_MAX: usize = 512;

pub(super) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let mut reader = Reader {
        rest: bytes,
        depth: 0,
    };
    let value = T::deserialize(&mut reader)?;
    if !reader.rest.is_empty() {
        return Err(Error::custom("bytes remain after the value"));
    }
    Ok(value)
}

#[derive(Clone, Copy)]
struct Reader<'de> {
    rest: &'de [u8],
    depth: usize,
}

fn cut_short() -> Error {
    Error::custom("the bytes end within a value")
}

/// Returns the length of the number or bool of MessagePack that begins with this byte, if any does.
#[inline]
fn scalar_len(first: u8) -> Option<usize> {
    match first {
        0x00..=0x7f | 0xe0..=0xff | 0xc2 | 0xc3 => Some(1),
        0xcc | 0xd0 => Some(2),
        0xcd | 0xd1 => Some(3),
        0xce | 0xd2 | 0xca => Some(5),
        0xcf | 0xd3 | 0xcb => Some(9),
        _ => None,
    }
}

impl<'de> Reader<'de> {
    #[inline]
    fn peek(&self) -> Result<u8, Error> {
        self.rest.first().copied().ok_or_else(cut_short)
    }

    /// Consumes `tag` if it comes next, and returns whether it did.
    #[inline]
    fn skip(&mut self, tag: u8) -> bool {
        let Some(rest) = self.rest.strip_prefix(&[tag]) else {
            return false;
        };
        self.rest = rest;
        true
    }

    #[inline]
    fn skip_wrappers(&mut self) {
        while self.skip(tag::SOME) || self.skip(tag::NEWTYPE) {}
    }

    fn array<const LEN: usize>(&mut self) -> Result<[u8; LEN], Error> {
        let (array, rest) = self.rest.split_first_chunk().ok_or_else(cut_short)?;
        self.rest = rest;
        Ok(*array)
    }

    /// Consumes a number or a bool if one comes next, and returns its bytes.
    #[inline]
    fn scalar(&mut self) -> Result<Option<&'de [u8]>, Error> {
        let Some(len) = scalar_len(self.peek()?) else {
            return Ok(None);
        };
        self.rest.split_off(..len).map(Some).ok_or_else(cut_short)
    }

    fn number<N: DeserializeOwned>(&mut self) -> Result<N, Error> {
        let Some(scalar) = self.scalar()? else {
            return Err(Error::custom("a number is missing"));
        };
        rmp_serde::from_slice(scalar).map_err(Error::custom)
    }

    /// Reads a length, and that many bytes.
    fn string(&mut self) -> Result<&'de [u8], Error> {
        let len: usize = self.number()?;
        self.rest.split_off(..len).ok_or_else(cut_short)
    }

    fn text(&mut self) -> Result<&'de str, Error> {
        str::from_utf8(self.string()?).map_err(Error::custom)
    }

    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        if self.depth == DEPTH_MAX {
            let text = format_args!("the value has more than {DEPTH_MAX} levels");
            return Err(Error::custom(text));
        }

        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }

    /// Reads the members of a sequence or a map, and checks that `visit` takes them all.
    fn members<T>(
        &mut self,
        visit: impl FnOnce(&mut Members<'_, 'de>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.nested(|reader| {
            let mut members = Members { reader, run: &[] };
            let value = visit(&mut members)?;
            if !members.is_at_end()? {
                return Err(Error::custom("the value has more members than its type"));
            }
            reader.skip(tag::END);
            Ok(value)
        })
    }

    fn sequence<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value, Error> {
        // A sequence with nothing but one run can be copied at once.
        let mut ahead = *self;
        if ahead.skip(tag::RUN) {
            let run = ahead.string()?;
            if ahead.skip(tag::END) {
                *self = ahead;
                return visit_as_sequence(visitor, run);
            }
        }
        self.members(|elements| visitor.visit_seq(elements))
    }
}

/// Defines methods of a `Deserializer` for types that expect neither `SOME` nor `NEWTYPE`.
macro_rules! unwrapped {
    ($($method:ident($($unused:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value, Error> {
            self.skip_wrappers();
            self.deserialize_any(visitor)
        }
    )*};
}

/// Defines the methods for integers. MessagePack does not store their width, but a visitor may
/// accept only the width that it has asked for.
macro_rules! integers {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.skip_wrappers();
            let mut ahead = *self;
            let Ok(number) = ahead.number() else {
                return self.deserialize_any(visitor);
            };
            *self = ahead;
            visitor.$visit(number)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Some(scalar) = self.scalar()? {
            let mut scalar = rmp_serde::Deserializer::from_read_ref(scalar);
            return scalar.deserialize_any(visitor).map_err(Error::custom);
        }

        let [tag] = self.array()?;
        match tag {
            tag::NONE => visitor.visit_none(),
            tag::UNIT => visitor.visit_unit(),
            tag::SOME => self.nested(|inner| visitor.visit_some(inner)),
            tag::NEWTYPE => self.nested(|inner| visitor.visit_newtype_struct(inner)),
            tag::CHAR => {
                let code: u32 = self.number()?;
                visitor.visit_char(char::try_from(code).map_err(Error::custom)?)
            }
            // Few visitors that accept any value know 128 bits.
            tag::U128 => match u128::from_be_bytes(self.array()?) {
                number if let Ok(narrow) = number.try_into() => visitor.visit_u64(narrow),
                number => visitor.visit_u128(number),
            },
            tag::I128 => match i128::from_be_bytes(self.array()?) {
                number if let Ok(narrow) = number.try_into() => visitor.visit_i64(narrow),
                number => visitor.visit_i128(number),
            },
            tag::TEXT => visitor.visit_borrowed_str(self.text()?),
            tag::BYTES => visitor.visit_borrowed_bytes(self.string()?),
            tag::SEQUENCE => self.sequence(visitor),
            tag::MAP => self.members(|pairs| visitor.visit_map(pairs)),
            _ => Err(Error::custom(format_args!("no value begins with {tag:#x}"))),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.skip_wrappers();
        match self.skip(tag::U128) {
            true => visitor.visit_u128(u128::from_be_bytes(self.array()?)),
            false => self.deserialize_any(visitor),
        }
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.skip_wrappers();
        match self.skip(tag::I128) {
            true => visitor.visit_i128(i128::from_be_bytes(self.array()?)),
            false => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.skip(tag::NONE) {
            return visitor.visit_none();
        }
        self.skip(tag::SOME);
        self.nested(|inner| visitor.visit_some(inner))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.skip(tag::NEWTYPE);
        self.nested(|inner| visitor.visit_newtype_struct(inner))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.skip_wrappers();
        match self.array()? {
            [tag::TEXT] => visitor.visit_enum(self.text()?.into_deserializer()),
            [tag::MAP] => self.members(|pair| visitor.visit_enum(MapAccessDeserializer::new(pair))),
            _ => Err(Error::custom("the variant of an enum is missing")),
        }
    }

    integers! {
        deserialize_i8 => visit_i8, deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32, deserialize_i64 => visit_i64,
        deserialize_u8 => visit_u8, deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32, deserialize_u64 => visit_u64,
    }

    unwrapped! {
        deserialize_bool() deserialize_f32() deserialize_f64()
        deserialize_char() deserialize_str() deserialize_string() deserialize_identifier()
        deserialize_bytes() deserialize_byte_buf() deserialize_ignored_any()
        deserialize_unit() deserialize_unit_struct(&'static str)
        deserialize_seq() deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize)
        deserialize_map() deserialize_struct(&'static str, &'static [&'static str])
    }
}

/// The elements of a sequence, or the pairs of a map.
struct Members<'a, 'de> {
    reader: &'a mut Reader<'de>,
    /// The elements of the present run that are still to be visited.
    run: &'de [u8],
}

impl Members<'_, '_> {
    #[inline]
    fn is_at_end(&self) -> Result<bool, Error> {
        Ok(self.run.is_empty() && self.reader.peek()? == tag::END)
    }
}

impl<'de> SeqAccess<'de> for Members<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.run.is_empty() && self.reader.skip(tag::RUN) {
            self.run = self.reader.string()?;
        }
        if self.is_at_end()? {
            return Ok(None);
        }

        match self.run.split_off_first() {
            Some(byte) => seed.deserialize(Element(*byte)).map(Some),
            None => seed.deserialize(&mut *self.reader).map(Some),
        }
    }
}

impl<'de> MapAccess<'de> for Members<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.is_at_end()? {
            return Ok(None);
        }
        seed.deserialize(&mut *self.reader).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }
}
