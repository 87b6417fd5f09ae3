//! Compares values that do not implement `PartialEq`.
//!
//! Codecs keep text, but can lose a `Some`, or select another untagged variant and round a number
//! for it.

use std::fmt::Error;

use serde::Serialize;
use serde::ser::{self, Serializer};

use crate::changes::{Counts, Number, TypeName};

/// The sum of the hashes of the kinds, names and numbers of a value's parts. A sum does not depend
/// on the order of a hash map or set. A number counts with its value, whatever its width.
#[derive(Default)]
pub(crate) struct Shape {
    sum: u64,
    /// The number of `u8`, such as the elements of a `Vec<u8>`.
    pub(crate) single_bytes: usize,
    /// The total length of the byte strings, such as a `bytes::Bytes`.
    pub(crate) bytes_in_strings: usize,
    /// Whether the value has a `Some(None)` or a `Some(())`, which MessagePack reads as `None`.
    pub(crate) has_empty_some: bool,
    /// Whether the present part is in the key of a map. Text counts as a name there, because the
    /// fields of a flattened struct are such keys.
    is_in_key: bool,
    /// Whether the present part is an element of a sequence.
    is_element: bool,
    /// The parts one by one. They take memory, so only [`Shape::counts_of`] collects them.
    counts: Option<Counts>,
}

impl PartialEq for Shape {
    fn eq(&self, other: &Shape) -> bool {
        self.sum == other.sum
    }
}

impl Shape {
    /// Returns the shape of a value, or `None` if the value cannot be serialized.
    pub(crate) fn of(value: &impl Serialize) -> Option<Shape> {
        let mut shape = Shape::default();
        value.serialize(&mut shape).ok()?;
        Some(shape)
    }

    /// Returns the type names and numbers of a value, or `None` if it cannot be serialized.
    pub(crate) fn counts_of(value: &impl Serialize) -> Option<Counts> {
        let mut shape = Shape {
            counts: Some(Counts::default()),
            ..Shape::default()
        };
        value.serialize(&mut shape).ok()?;
        shape.counts
    }

    #[inline]
    fn add(&mut self, hash: u64) {
        self.sum = self.sum.wrapping_add(hash);
    }

    fn add_name(&mut self, name: &'static str, variant: Option<&'static str>) {
        self.add(mix(hash(name) ^ mix(variant.map_or(0, hash))));
        if let Some(counts) = &mut self.counts {
            *counts.names.entry(TypeName(name, variant)).or_default() += 1;
        }
    }

    fn add_leaf(&mut self) {
        if let Some(counts) = &mut self.counts
            && !self.is_in_key
        {
            counts.leaves += 1;
        }
    }

    #[inline]
    fn add_number(&mut self, mut number: Number) {
        if let Number::Integer {
            is_negative: false,
            magnitude: 0..=255,
        } = number
            && self.is_element
        {
            number = Number::Byte;
        }

        self.add(match number {
            Number::Integer {
                is_negative,
                magnitude,
            } => {
                let high = mix((magnitude >> 64) as u64 ^ mix(u64::from(is_negative)));
                mix(magnitude as u64 ^ high)
            }
            Number::Float(bits) => mix(bits),
            Number::Byte => BYTE,
        });

        if self.counts.is_some() {
            self.count_number(number);
        }
    }

    /// Kept out of line, so that `add_number` is inlined into the loop over a sequence.
    #[cold]
    fn count_number(&mut self, number: Number) {
        if let Some(counts) = &mut self.counts {
            *counts.numbers.entry(number).or_default() += 1;
        }
        self.add_leaf();
    }
}

/// The hash of [`Number::Byte`].
const BYTE: u64 = hash("byte");

/// Returns a step of SplitMix64. Without it, 1 and 4 would have the same sum as 2 and 3.
#[inline]
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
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

/// Defines methods of a `Serializer`. Each adds to the shape the hash of its name, and then
/// runs its block.
macro_rules! parts {
    ($this:ident -> $output:ty = $result:expr; $($method:ident($($argument:tt)*) $body:block)*) => {$(
        #[inline]
        fn $method($this, $($argument)*) -> Result<$output, Error> {
            $this.add(const { hash(stringify!($method)) });
            $body
            Ok($result)
        }
    )*};
}

/// Defines the methods of a `Serializer` for numbers, each with the widest type of its kind.
macro_rules! numbers {
    ($($method:ident($kind:ty as $widest:ty))*) => {$(
        #[inline]
        fn $method(self, value: $kind) -> Result<(), Error> {
            self.add_number(<$widest>::from(value).into());
            Ok(())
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

    numbers! {
        serialize_i8(i8 as i128) serialize_i16(i16 as i128) serialize_i32(i32 as i128)
        serialize_i64(i64 as i128) serialize_i128(i128 as i128)
        serialize_u16(u16 as u128) serialize_u32(u32 as u128) serialize_u64(u64 as u128)
        serialize_u128(u128 as u128)
        serialize_f32(f32 as f64) serialize_f64(f64 as f64)
    }

    parts! { self -> () = ();
        serialize_none() {}
        serialize_unit() {}
        serialize_bool(_: bool) { self.add_leaf() }
        serialize_char(_: char) { self.add_leaf() }
        serialize_bytes(bytes: &[u8]) {
            self.bytes_in_strings += bytes.len();
            self.add_leaf();
        }
        serialize_str(text: &str) {
            if self.is_in_key {
                self.add(hash(text));
            }
            self.add_leaf();
        }
        serialize_unit_struct(name: &'static str) { self.add_name(name, None) }
        serialize_unit_variant(name: &'static str, _: u32, variant: &'static str) {
            self.add_name(name, Some(variant));
            self.add_leaf();
        }
    }

    parts! { self -> Self = self;
        serialize_seq(_: Option<usize>) {}
        serialize_map(_: Option<usize>) {}
        serialize_tuple(_: usize) {}
        serialize_struct(name: &'static str, _: usize) { self.add_name(name, None) }
        serialize_tuple_struct(name: &'static str, _: usize) { self.add_name(name, None) }
        serialize_tuple_variant(name: &'static str, _: u32, variant: &'static str, _: usize) {
            self.add_name(name, Some(variant));
        }
        serialize_struct_variant(name: &'static str, _: u32, variant: &'static str, _: usize) {
            self.add_name(name, Some(variant));
        }
    }

    #[inline]
    fn serialize_u8(self, value: u8) -> Result<(), Error> {
        self.single_bytes += 1;
        if self.is_element && self.counts.is_none() {
            // A shortcut with the same result, because this runs for each byte of a `Vec<u8>`.
            self.add(BYTE);
        } else {
            self.add_number(u128::from(value).into());
        }
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.add(const { hash("Some") });
        let before = self.sum;
        value.serialize(&mut *self)?;

        let contents = self.sum.wrapping_sub(before);
        let empty = const { [hash("serialize_none"), hash("serialize_unit")] };
        self.has_empty_some |= empty.contains(&contents);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.add_name(name, None);
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.add_name(name, Some(variant));
        value.serialize(self)
    }
}

/// Implements the traits for the members of compound values.
macro_rules! members {
    ($($compound:ident: $method:ident($($name:ident)?), is_element = $is_element:literal;)*) => {$(
        impl ser::$compound for &mut Shape {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Error> {
                $(self.add(hash($name));)?
                self.is_element = $is_element;
                value.serialize(&mut **self)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

members! {
    SerializeSeq: serialize_element(), is_element = true;
    SerializeTuple: serialize_element(), is_element = false;
    SerializeTupleStruct: serialize_field(), is_element = false;
    SerializeTupleVariant: serialize_field(), is_element = false;
    SerializeStruct: serialize_field(name), is_element = false;
    SerializeStructVariant: serialize_field(name), is_element = false;
}

impl ser::SerializeMap for &mut Shape {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.is_element = false;
        let was_in_key = std::mem::replace(&mut self.is_in_key, true);
        key.serialize(&mut **self)?;
        self.is_in_key = was_in_key;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.is_element = false;
        value.serialize(&mut **self)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}
