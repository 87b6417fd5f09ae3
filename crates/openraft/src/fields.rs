//! Finds a field that a value has lost on its way through a codec.
//!
//! serde reads an untagged enum as the first variant that fits, and ignores unknown fields. It thus
//! reads `Set { key, value }` as an earlier `Delete { key }`. The keys of a map count as fields
//! too, because `#[serde(flatten)]` turns a struct into a map.
//!
//! This comparison builds a tree of each value, so it runs only if their [shapes](crate::shape)
//! differ.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use rmp_serde::config::BytesMode;
use ron::Value;
use serde::Serialize;

use crate::codec::{Codec, MessagePack, to_message_pack};

/// The most characters of a name in an error. The key of a map can have any length.
const NAME_CHARS_MAX: usize = 64;

/// The fields of a value at all depths: for each name, the digests of the values under that name.
#[derive(Default)]
struct Fields(BTreeMap<Value, Vec<u64>>);

impl Fields {
    /// Returns the fields of a value, or `None` if it cannot be serialized.
    fn of(value: &impl Serialize) -> Option<Fields> {
        let bytes = to_message_pack(value, BytesMode::Normal).ok()?;
        let tree = MessagePack.decode(&bytes).ok()?;

        let mut fields = Fields::default();
        fields.add(tree);
        Some(fields)
    }

    /// Adds the fields within a value, and returns its digest. The digest of a collection is a sum,
    /// which does not depend on the order of a set.
    fn add(&mut self, value: Value) -> u64 {
        let mut sum = 0_u64;
        match value {
            Value::Map(map) => {
                for (name, value) in map {
                    let digest = self.add(value);
                    self.0.entry(name).or_default().push(digest);
                    sum = sum.wrapping_add(digest);
                }
            }
            Value::Seq(elements) => {
                for element in elements {
                    sum = sum.wrapping_add(self.add(element));
                }
            }
            scalar => {
                let mut hasher = DefaultHasher::new();
                scalar.hash(&mut hasher);
                sum = hasher.finish();
            }
        }
        sum
    }

    fn count(&self, name: &Value) -> usize {
        self.0.get(name).map_or(0, Vec::len)
    }
}

/// Returns the name of a field of `written` that `read` lacks. A field is not lost if its value has
/// returned under a new name, as with `#[serde(alias)]`.
pub(crate) fn lost_field<T: Serialize>(written: &T, read: &T) -> Option<String> {
    let written = Fields::of(written)?;
    let read = Fields::of(read)?;

    let mut under_new_names = BTreeSet::<u64>::new();
    for (name, digests) in &read.0 {
        if digests.len() > written.count(name) {
            under_new_names.extend(digests);
        }
    }

    let (name, _) = written.0.iter().find(|(name, digests)| {
        let renamed = digests
            .iter()
            .filter(|digest| under_new_names.contains(*digest));
        read.count(name) + renamed.count() < digests.len()
    })?;

    let name = match name {
        Value::String(text) => text.clone(),
        other => format!("{other:?}"),
    };
    Some(name.chars().take(NAME_CHARS_MAX).collect())
}
