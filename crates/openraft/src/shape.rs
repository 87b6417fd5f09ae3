//! Compares the structure of values that do not implement `PartialEq`.
//!
//! Codecs keep numbers and text, but can lose a `Some` or select another untagged variant.

use std::fmt::Error;

use serde::Serialize;
use serde::ser::{self, Serializer};

/// The sum of the hashes of the kinds and names of a value's parts. A sum does not depend on the
/// order of a hash map or set.
#[derive(Default, PartialEq)]
pub(crate) struct Shape {
    sum: u64,
    /// The number of `u8`, such as the elements of a `Vec<u8>`.
    pub(crate) single_bytes: usize,
    /// The total length of the byte strings, such as a `bytes::Bytes`.
    pub(crate) bytes_in_strings: usize,
    /// Whether the present part is in the key of a map. Text counts as a name there, because the
    /// fields of a flattened struct are such keys.
    is_in_key: bool,
}

impl Shape {
    /// Returns the shape of a value, or `None` if the value cannot be serialized.
    pub(crate) fn of(value: &impl Serialize) -> Option<Shape> {
        let mut shape = Shape::default();
        value.serialize(&mut shape).ok()?;
        Some(shape)
    }

    #[inline]
    fn add(&mut self, hash: u64) {
        self.sum = self.sum.wrapping_add(hash);
    }
}

/// Returns the FNV-1a hash of a text. The function is `const`, so that method names are hashed at
/// compile time, and each byte of a `Vec<u8>` costs only two additions.
const fn hash(text: &str) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let mut bytes = text.as_bytes();
    while let [byte, rest @ ..] = bytes {
        hash = (hash ^ *byte as u64).wrapping_mul(0x0100_0000_01b3);
        bytes = rest;
    }
    hash
}

/// Defines methods of a `Serializer`. Each adds to the shape the hash of its own name, and those of
/// the arguments that are listed in brackets.
macro_rules! parts {
    ($this:ident -> $output:ty = $result:expr; $($method:ident($($argument:tt)*) $([$($name:ident),*])?)*) => {$(
        #[inline]
        fn $method($this, $($argument)*) -> Result<$output, Error> {
            $this.add(const { hash(stringify!($method)) });
            $($($this.add(hash($name));)*)?
            Ok($result)
        }
    )*};
}

impl Serializer for &mut Shape {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    parts! { self -> () = ();
        serialize_i8(_: i8) serialize_i16(_: i16) serialize_i32(_: i32) serialize_i64(_: i64)
        serialize_u16(_: u16) serialize_u32(_: u32) serialize_u64(_: u64)
        serialize_i128(_: i128) serialize_u128(_: u128) serialize_f32(_: f32) serialize_f64(_: f64)
        serialize_bool(_: bool) serialize_char(_: char)
        serialize_none() serialize_unit()
        serialize_unit_struct(name: &'static str) [name]
        serialize_unit_variant(name: &'static str, _: u32, variant: &'static str) [name, variant]
    }

    parts! { self -> Self = self;
        serialize_seq(_: Option<usize>) serialize_map(_: Option<usize>) serialize_tuple(_: usize)
        serialize_struct(name: &'static str, _: usize) [name]
        serialize_tuple_struct(name: &'static str, _: usize) [name]
        serialize_tuple_variant(name: &'static str, _: u32, variant: &'static str, _: usize) [name, variant]
        serialize_struct_variant(name: &'static str, _: u32, variant: &'static str, _: usize) [name, variant]
    }

    #[inline]
    fn serialize_u8(self, _: u8) -> Result<(), Error> {
        self.add(const { hash("serialize_u8") });
        self.single_bytes += 1;
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        self.add(const { hash("serialize_bytes") });
        self.bytes_in_strings += bytes.len();
        Ok(())
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        self.add(const { hash("serialize_str") });
        if self.is_in_key {
            self.add(hash(text));
        }
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.serialize_newtype_struct("Some", value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.add(hash(name));
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.add(hash(name));
        self.serialize_newtype_struct(variant, value)
    }
}

/// Implements the traits for the members of compound values.
macro_rules! members {
    ($($compound:ident: $method:ident($($name:ident)?);)*) => {$(
        impl ser::$compound for &mut Shape {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Error> {
                $(self.add(hash($name));)?
                value.serialize(&mut **self)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

members! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}

impl ser::SerializeMap for &mut Shape {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        let was_in_key = std::mem::replace(&mut self.is_in_key, true);
        key.serialize(&mut **self)?;
        self.is_in_key = was_in_key;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut **self)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}
