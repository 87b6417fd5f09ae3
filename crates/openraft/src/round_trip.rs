//! Encodes a value, and checks that it returns as the same command. An acknowledged value would
//! otherwise prevent every later start, or be applied as another command.

use std::fmt::Display;
use std::io;
use std::sync::Once;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{Codec, MessagePack, Postcard};
use crate::exact::Exact;
use crate::fields::lost_field;
use crate::packed::Packed;
use crate::shape::Shape;

/// The bytes of a value, and the value that the codec makes of them.
struct RoundTrip<T> {
    bytes: Vec<u8>,
    read: T,
    shape: Option<Shape>,
}

impl<T: Serialize + 'static> RoundTrip<T> {
    fn of(codec: &dyn Codec<T>, value: &T) -> io::Result<Self> {
        let bytes = codec.encode(value)?;
        let read = codec.decode(&bytes)?;
        let shape = Shape::of(&read);
        Ok(RoundTrip { bytes, read, shape })
    }

    /// Refuses a result that lacks a field of `written`, or a `Some`, or has another type name or
    /// number. This is slow, so it runs only if the shapes differ.
    fn check_is_harmless(&self, written: &T) -> io::Result<()> {
        match harmful_change(written, &self.read) {
            None => Ok(()),
            Some(change) => Err(io::Error::other(format!(
                "{change}, as when an earlier untagged variant fits it, or it is not deserialized"
            ))),
        }
    }
}

/// Describes a difference that makes `read` another command than `written`.
fn harmful_change<T: Serialize>(written: &T, read: &T) -> Option<String> {
    if let Some(field) = lost_field(written, read) {
        return Some(format!("it returns without its field {field:?}"));
    }

    if Shape::of(written)?.has_empty_some && !Shape::of(read)?.has_empty_some {
        return Some("its Some(None) or Some(()) returns as None".to_owned());
    }

    let before = Shape::counts_of(written)?;
    let after = Shape::counts_of(read)?;
    if let Some(change) = before.changed_name(&after) {
        return Some(change);
    }

    // A type that writes a nonce has other numbers each time, whatever the codec does.
    let change = before.changed_number(&after)?;
    let is_repeatable = Shape::counts_of(written)? == before;
    is_repeatable.then_some(change)
}

/// Encodes a value with one codec.
///
/// # Errors
/// The value cannot be written or read, or it returns as another command.
pub(crate) fn encode_with<T: Serialize + 'static>(
    codec: &dyn Codec<T>,
    value: &T,
) -> io::Result<Vec<u8>> {
    let trip = RoundTrip::of(codec, value)?;
    if trip.shape != Shape::of(value) {
        trip.check_is_harmless(value)?;
    }
    Ok(trip.bytes)
}

/// Returns the codecs for a value of this shape, in the order of preference.
///
/// No single one can store every value, because a type decides itself how it reads. One that is
/// written for JSON may fail on the `Some` that [`Exact`] keeps for another. One that reads other
/// names than it writes needs [`Postcard`].
fn codecs_for<T: Serialize + DeserializeOwned + 'static>(
    shape: Option<&Shape>,
) -> &'static [&'static dyn Codec<T>] {
    match shape {
        Some(shape) if shape.has_empty_some => &[&Exact, &MessagePack, &Postcard],
        Some(shape) if Packed::suits(shape) => &[&Packed, &Exact, &MessagePack, &Postcard],
        _ => &[&MessagePack, &Exact, &Postcard],
    }
}

/// Encodes entry `id` for the default codec, and returns the name of the encoding with the bytes.
/// A refusal stops each leader to which a client sends this command, so it is the last resort.
///
/// # Errors
/// As [`encode_with`], for each codec.
pub(crate) fn encode_by_default<T: Serialize + DeserializeOwned + 'static>(
    entry: &T,
    id: impl Display,
) -> io::Result<(&'static str, Vec<u8>)> {
    static POSTCARD_WARNING: Once = Once::new();
    static CHANGE_WARNING: Once = Once::new();

    let shape = Shape::of(entry);
    let mut attempts = Vec::new();
    for codec in codecs_for::<T>(shape.as_ref()) {
        let name = codec.name();
        match RoundTrip::of(*codec, entry) {
            Ok(trip) if trip.shape == shape => {
                if name == Postcard::NAME {
                    POSTCARD_WARNING.call_once(|| {
                        log::warn!(
                            "only postcard can store entry {id}; do not change the types of such \
                             entries until they are purged"
                        )
                    });
                }
                return Ok((name, trip.bytes));
            }
            attempt => attempts.push((name, attempt)),
        }
    }

    let harmless = least_changed(entry, attempts)?;
    CHANGE_WARNING.call_once(|| {
        log::warn!(
            "no codec reads entry {id} as it was written; check its type for ambiguous untagged \
             variants"
        )
    });
    Ok(harmless)
}

/// Chooses among attempts of which none has kept the shape of `entry`.
fn least_changed<T: Serialize + 'static>(
    entry: &T,
    mut attempts: Vec<(&'static str, io::Result<RoundTrip<T>>)>,
) -> io::Result<(&'static str, Vec<u8>)> {
    // If these two differ, MessagePack has lost something that `Exact` keeps.
    if let [(_, Ok(message_pack)), (Exact::NAME, Ok(exact)), ..] = attempts.as_slice()
        && message_pack.shape != exact.shape
    {
        attempts.swap(0, 1);
    }

    let mut errors = Vec::new();
    for (name, attempt) in attempts {
        let checked = attempt.and_then(|trip| {
            trip.check_is_harmless(entry)?;
            Ok(trip.bytes)
        });
        match checked {
            Ok(bytes) => return Ok((name, bytes)),
            Err(e) => errors.push(format!("{name}: {e}")),
        }
    }
    Err(io::Error::other(errors.join(", ")))
}
