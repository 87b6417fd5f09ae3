//! Writes a value in the [exact encoding](super).

use rmp_serde::encode::{Error, write as write_scalar};
use serde::Serialize;
use serde::ser::{self, Serializer};

use super::tag;

pub(super) fn write(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    let mut writer = Writer::default();
    value.serialize(&mut writer)?;
    Ok(writer.output)
}

#[derive(Default)]
struct Writer {
    output: Vec<u8>,
    /// The latest `u8` elements of a sequence. They wait until the length of their run is known.
    run: Vec<u8>,
    /// Whether the next value is an element of a sequence.
    is_element: bool,
}

impl Writer {
    /// Precedes all output other than the elements of a run.
    #[inline]
    fn end_run(&mut self) -> Result<(), Error> {
        self.is_element = false;
        if !self.run.is_empty() {
            self.output.push(tag::RUN);
            write_scalar(&mut self.output, &self.run.len())?;
            self.output.append(&mut self.run);
        }
        Ok(())
    }

    fn tag(&mut self, tag: u8) -> Result<(), Error> {
        self.end_run()?;
        self.output.push(tag);
        Ok(())
    }

    fn scalar(&mut self, value: impl Serialize) -> Result<(), Error> {
        self.end_run()?;
        write_scalar(&mut self.output, &value)
    }

    fn string(&mut self, tag: u8, bytes: &[u8]) -> Result<(), Error> {
        self.tag(tag)?;
        self.scalar(bytes.len())?;
        self.output.extend_from_slice(bytes);
        Ok(())
    }

    fn begin(&mut self, tag: u8) -> Result<&mut Self, Error> {
        self.tag(tag)?;
        Ok(self)
    }

    /// Begins the map from the name of a variant to its contents.
    fn begin_variant(&mut self, variant: &str) -> Result<&mut Self, Error> {
        self.begin(tag::MAP)?.serialize_str(variant)?;
        Ok(self)
    }
}

/// Defines the methods of a `Serializer` for the values that MessagePack writes.
macro_rules! scalars {
    ($($method:ident($kind:ty))*) => {$(
        fn $method(self, value: $kind) -> Result<(), Error> {
            self.scalar(value)
        }
    )*};
}

impl Serializer for &mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool)
    }

    #[inline]
    fn serialize_u8(self, value: u8) -> Result<(), Error> {
        if !self.is_element {
            return self.scalar(value);
        }
        self.run.push(value);
        Ok(())
    }

    fn serialize_u128(self, value: u128) -> Result<(), Error> {
        self.begin(tag::U128)?.output.extend(value.to_be_bytes());
        Ok(())
    }

    fn serialize_i128(self, value: i128) -> Result<(), Error> {
        self.begin(tag::I128)?.output.extend(value.to_be_bytes());
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.begin(tag::CHAR)?.scalar(u32::from(value))
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        self.string(tag::TEXT, text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        self.string(tag::BYTES, bytes)
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.tag(tag::NONE)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.begin(tag::SOME)?)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.tag(tag::UNIT)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<(), Error> {
        self.tag(tag::UNIT)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.begin(tag::NEWTYPE)?)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        self.begin(tag::SEQUENCE)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        self.begin(tag::SEQUENCE)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        self.begin(tag::SEQUENCE)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        self.begin(tag::MAP)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        self.begin(tag::MAP)
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<(), Error> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.begin_variant(variant)?)?;
        self.tag(tag::END)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.begin_variant(variant)?.begin(tag::SEQUENCE)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.begin_variant(variant)?.begin(tag::MAP)
    }
}

/// Implements the traits for sequences. A variant has a second `END` for the map around it.
macro_rules! sequences {
    ($($compound:ident: $method:ident, [$($end:ident)*];)*) => {$(
        impl ser::$compound for &mut Writer {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.is_element = true;
                value.serialize(&mut **self)
            }

            fn end(self) -> Result<(), Error> {
                $(self.tag(tag::$end)?;)*
                Ok(())
            }
        }
    )*};
}

sequences! {
    SerializeSeq: serialize_element, [END];
    SerializeTuple: serialize_element, [END];
    SerializeTupleStruct: serialize_field, [END];
    SerializeTupleVariant: serialize_field, [END END];
}

/// Implements the traits for values with named fields, like `sequences`.
macro_rules! structs {
    ($($compound:ident: [$($end:ident)*];)*) => {$(
        impl ser::$compound for &mut Writer {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                ser::SerializeMap::serialize_entry(self, name, value)
            }

            fn end(self) -> Result<(), Error> {
                $(self.tag(tag::$end)?;)*
                Ok(())
            }
        }
    )*};
}

structs! {
    SerializeStruct: [END];
    SerializeStructVariant: [END END];
}

impl ser::SerializeMap for &mut Writer {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(&mut **self)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut **self)
    }

    fn end(self) -> Result<(), Error> {
        self.tag(tag::END)
    }
}
