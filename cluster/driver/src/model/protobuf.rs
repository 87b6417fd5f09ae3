//! Protobuf for the records that contain a [`NodeId`]. prost's derive macro accepts only plain
//! integers; [`message`] writes the same bytes as it would for a `u64`.

use prost::bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType, uint64};
use prost::{DecodeError, Message};

use crate::model::ids::NodeId;

/// The wire type of a field that is being read, and prost's limit of the recursion.
type Header = (WireType, DecodeContext);

/// The type of a field in a record.
pub(crate) trait Field: Default + PartialEq {
    fn write(&self, tag: u32, to: &mut impl BufMut);
    fn read(&mut self, header: Header, from: &mut impl Buf) -> Result<(), DecodeError>;
    fn size(&self, tag: u32) -> usize;

    /// Returns whether the field is written: protobuf omits default values.
    fn is_set(&self) -> bool {
        *self != Self::default()
    }
}

/// A record that can be a field of another one.
pub(crate) trait Nested: Message + Default + PartialEq {}

/// Implements [`Field`] with three functions of a module in `prost::encoding`. For a newtype,
/// `$inner` names the field with the value.
macro_rules! field {
    ([$($generics:tt)*] $type:ty, $module:ident::{$write:ident, $read:ident, $size:ident} $(, $inner:tt)?) => {
        impl<$($generics)*> Field for $type {
            fn write(&self, tag: u32, to: &mut impl BufMut) {
                encoding::$module::$write(tag, &(*self)$(.$inner)?, to);
            }

            fn read(&mut self, header: Header, from: &mut impl Buf) -> Result<(), DecodeError> {
                let (wire_type, context) = header;
                encoding::$module::$read(wire_type, &mut (*self)$(.$inner)?, from, context)
            }

            fn size(&self, tag: u32) -> usize {
                encoding::$module::$size(tag, &(*self)$(.$inner)?)
            }
        }
    };
    ($type:ty, $module:ident $(, $inner:tt)?) => {
        field!([] $type, $module::{encode, merge, encoded_len} $(, $inner)?);
    };
}

field!(bool, bool);
field!(u32, uint32);
field!(u64, uint64);
field!(NodeId, uint64, 0);
field!(String, string);
field!(Vec<u8>, bytes);
field!([] Vec<String>, string::{encode_repeated, merge_repeated, encoded_len_repeated});
field!([T: Nested] T, message::{encode, merge, encoded_len});
field!([T: Nested] Vec<T>, message::{encode_repeated, merge_repeated, encoded_len_repeated});

impl<T: Field> Field for Option<T> {
    fn write(&self, tag: u32, to: &mut impl BufMut) {
        if let Some(value) = self {
            value.write(tag, to);
        }
    }

    fn read(&mut self, header: Header, from: &mut impl Buf) -> Result<(), DecodeError> {
        self.get_or_insert_default().read(header, from)
    }

    fn size(&self, tag: u32) -> usize {
        self.as_ref().map_or(0, |value| value.size(tag))
    }
}

impl Field for Vec<NodeId> {
    fn write(&self, tag: u32, to: &mut impl BufMut) {
        uint64::encode_packed(tag, &integers(self), to);
    }

    fn read(&mut self, header: Header, from: &mut impl Buf) -> Result<(), DecodeError> {
        let (wire_type, context) = header;
        let mut ids = Vec::new();
        uint64::merge_repeated(wire_type, &mut ids, from, context)?;
        self.extend(ids.into_iter().map(NodeId));
        Ok(())
    }

    fn size(&self, tag: u32) -> usize {
        uint64::encoded_len_packed(tag, &integers(self))
    }
}

fn integers(ids: &[NodeId]) -> Vec<u64> {
    ids.iter().map(|id| id.0).collect()
}

/// Implements [`Message`] for a struct. List all its fields, by ascending tag.
macro_rules! message {
    ($name:ident { $($field:ident: $tag:literal),* $(,)? }) => {
        const _: () = {
            use prost::bytes::{Buf, BufMut};
            use prost::encoding::{DecodeContext, WireType, skip_field};
            use $crate::model::protobuf::{Field, Nested};

            impl Nested for $name {}

            #[doc(hidden)]
            impl prost::Message for $name {
                fn encode_raw<B: BufMut>(&self, to: &mut B) {
                    // This pattern does not compile if a field has no tag.
                    let $name { $($field),* } = self;
                    $(if $field.is_set() {
                        $field.write($tag, to);
                    })*
                }

                fn merge_field<B: Buf>(
                    &mut self,
                    tag: u32,
                    wire_type: WireType,
                    from: &mut B,
                    context: DecodeContext,
                ) -> std::result::Result<(), prost::DecodeError> {
                    match tag {
                        $($tag => self.$field.read((wire_type, context), from).map_err(|mut error| {
                            error.push(stringify!($name), stringify!($field));
                            error
                        }),)*
                        _ => skip_field(wire_type, tag, from, context),
                    }
                }

                fn encoded_len(&self) -> usize {
                    let sizes = [$(self.$field.is_set().then(|| self.$field.size($tag))),*];
                    sizes.into_iter().flatten().sum()
                }

                fn clear(&mut self) {
                    *self = Self::default();
                }
            }
        };
    };
}

pub(crate) use message;

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct Derived {
        #[prost(uint64, tag = "1")]
        id: u64,
        #[prost(uint64, optional, tag = "2")]
        other: Option<u64>,
        #[prost(uint64, repeated, tag = "3")]
        ids: Vec<u64>,
        #[prost(string, tag = "4")]
        text: String,
        #[prost(bytes = "vec", tag = "5")]
        bytes: Vec<u8>,
        #[prost(bool, tag = "6")]
        flag: bool,
        #[prost(uint32, tag = "7")]
        level: u32,
        #[prost(message, repeated, tag = "8")]
        children: Vec<Derived>,
    }

    #[derive(Debug, Default, PartialEq)]
    struct Typed {
        id: NodeId,
        other: Option<NodeId>,
        ids: Vec<NodeId>,
        text: String,
        bytes: Vec<u8>,
        flag: bool,
        level: u32,
        children: Vec<Typed>,
    }

    message!(Typed {
        id: 1,
        other: 2,
        ids: 3,
        text: 4,
        bytes: 5,
        flag: 6,
        level: 7,
        children: 8
    });

    #[test]
    fn records_have_the_bytes_of_the_derive_macro() {
        let mut derived = Derived {
            id: 1_000_000_003,
            other: Some(0),
            ids: vec![0, 300, u64::MAX],
            text: "address".to_owned(),
            bytes: vec![0, 255],
            flag: true,
            level: u32::MAX,
            children: vec![Derived::default()],
        };
        derived.children.push(derived.clone());
        let bytes = derived.encode_to_vec();

        // The decoder must skip this integer field, which has the tag 15 and the value 1.
        let unknown_field = [15 << 3, 1];
        let typed = Typed::decode(&*[&bytes[..], &unknown_field].concat()).unwrap();

        assert_eq!(
            format!("{typed:?}").replace("Typed", "Derived"),
            format!("{derived:?}")
        );
        assert_eq!(typed.encode_to_vec(), bytes);
        assert_eq!(typed.encoded_len(), bytes.len());
    }
}
