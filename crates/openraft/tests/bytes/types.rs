//! The places at which an application's command can have bytes.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::CString;
use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    Plain(Vec<u8>),
    Optional(Option<Box<[u8]>>),
    Fields {
        value: Vec<u8>,
    },
    Keys(BTreeMap<Vec<u8>, Vec<Vec<u8>>>),
    Tagged(Tagged),
    Adjacent(Adjacent),
    Untagged(Untagged),
    Flattened {
        #[serde(flatten)]
        inner: Tagged,
    },
    Mixed(Box<Mixed>),
    Reversed(Reversed),
    Numbers(Vec<Number>),
    Patch(Option<Option<u8>>, Vec<u8>),
    Patched(Option<Option<u8>>, Box<Command>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum Tagged {
    Put { value: Vec<u8>, name: CString },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
pub enum Adjacent {
    Put(u8, Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Untagged {
    Text(String),
    Raw(Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Number {
    Narrow(u8),
    Wide(u16),
}

/// Bytes next to the other kinds of serde's values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mixed {
    value: Vec<u8>,
    /// serde treats this type as a byte string.
    name: CString,
    queue: VecDeque<u8>,
    array: [u8; 2],
    address: IpAddr,
    numbers: (u128, i128, i64, f32, f64),
    others: (bool, char, (), Unit, Result<u8, ()>),
    #[serde(skip)]
    skipped: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    absent: Option<u8>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

/// A type whose own visitor returns a `Vec<u8>`, but not with the stored order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reversed(
    #[serde(serialize_with = "write_reversed", deserialize_with = "read_reversed")] Vec<u8>,
);

fn write_reversed<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(bytes.iter().rev())
}

fn read_reversed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    struct Reverse;

    impl<'de> de::Visitor<'de> for Reverse {
        type Value = Vec<u8>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a sequence")
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<u8>, A::Error> {
            let mut bytes = VecDeque::new();
            while let Some(byte) = elements.next_element()? {
                bytes.push_front(byte);
            }
            Ok(bytes.into())
        }
    }

    deserializer.deserialize_seq(Reverse)
}

/// Returns bytes of which half are 128 or more.
pub fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|position| (position * 37) as u8).collect()
}

/// Returns commands that each contain `value` once.
pub fn commands(value: &[u8]) -> Vec<Command> {
    let value = || value.to_vec();
    let tagged = Tagged::Put {
        value: value(),
        name: c"name".to_owned(),
    };
    let mixed = Mixed {
        value: value(),
        name: c"name".to_owned(),
        queue: VecDeque::from([1, 200]),
        array: [1, 200],
        address: IpAddr::from([127, 0, 0, 1]),
        numbers: (u128::MAX, i128::MIN, -1000, 0.5, 0.1),
        others: (true, 'x', (), Unit, Err(())),
        skipped: 0,
        absent: None,
    };

    vec![
        Command::Plain(value()),
        Command::Optional(Some(value().into())),
        Command::Fields { value: value() },
        Command::Keys(BTreeMap::from([(vec![200], vec![value(), Vec::new()])])),
        Command::Tagged(tagged.clone()),
        Command::Adjacent(Adjacent::Put(1, value())),
        Command::Untagged(Untagged::Raw(value())),
        Command::Flattened { inner: tagged },
        Command::Mixed(Box::new(mixed)),
        Command::Reversed(Reversed(value())),
    ]
}
