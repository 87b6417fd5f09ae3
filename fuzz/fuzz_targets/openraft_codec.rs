//! The encodings of the openraft adapter: decoding never panics, and a command returns unchanged.
#![no_main]

use std::collections::BTreeMap;
use std::ffi::CString;

use raft_rocks_openraft::internal::{decode, encode, encode_exactly};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize, Serializer};

/// The encodings with code of the adapter in their readers.
const OWN: [&str; 2] = ["@exact", "@msgpack-packed"];

/// Has each kind of serde's values, except for floats, whose NaN equals nothing.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Unit,
    Patch(Option<Option<()>>),
    Bytes(Vec<u8>),
    Numbers(u8, i8, u16, i32, u64, u128, i128),
    Others(bool, char, CString, [u8; 2], Marker, Level),
    Fields {
        key: String,
        limit: Option<Option<u8>>,
    },
    Lists(Vec<Option<u8>>, BTreeMap<Vec<u8>, Vec<Level>>),
    Tagged(Tagged),
    Loose(Loose),
    Flattened {
        #[serde(flatten)]
        rest: BTreeMap<String, Option<Option<u8>>>,
    },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Marker;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Level(u8);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Put {
        value: Vec<u8>,
        limit: Option<Option<u8>>,
    },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Loose {
    Count(u64),
    Text(String),
    Letter(char),
    Raw(Vec<u8>),
    Limit(Option<Option<u8>>),
}

/// Reads a value of any structure.
#[derive(Deserialize)]
struct Anything(IgnoredAny);

impl Serialize for Anything {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    for name in OWN {
        let _ = decode::<Anything>(name, bytes);
    }

    // Postcard has no names to guess, so it turns most inputs into commands.
    for name in OWN.into_iter().chain(["@postcard"]) {
        if let Ok(command) = decode::<Command>(name, bytes) {
            assert_returns(&command);
        }
    }
});

fn assert_returns(command: &Command) {
    let (name, bytes) = encode(command).unwrap();
    assert_eq!(&decode::<Command>(name, &bytes).unwrap(), command, "{name}");

    let exact = encode_exactly(command).unwrap();
    assert_eq!(&decode::<Command>("@exact", &exact).unwrap(), command);
}
