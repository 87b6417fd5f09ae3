//! Encoding of commands and their results; pure.
//!
//! ```text
//! command   version: u8 | stamp: u64, little-endian | conditions and both branches, postcard
//! results   postcard
//! ```
//!
//! A new or changed operation requires a new version: a node that does not know the version must
//! stop, because it would diverge from the others.

use bytes::Bytes;
use postcard::ser_flavors::Size;
use serde::{Deserialize, Serialize};

use super::entry::Version;
use super::result::OperationResult;
use super::view::View;

const VERSION: u8 = 2;
/// Length of the version and the time stamp.
const HEADER_BYTES: usize = 9;

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// Never.
    Never,
    /// When the replaced value would have expired.
    Keep,
    /// This many milliseconds after the machine's time.
    In(i64),
    /// At this time, in milliseconds since the epoch.
    At(i64),
}

/// Condition for setting a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnlyIf {
    /// No condition.
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
}

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Sets a value. Returns [`OperationResult::Done`] or [`OperationResult::Skipped`], or the old
    /// value.
    Set {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Its expiry.
        expiry: Expiry,
        /// Condition for setting it.
        only_if: OnlyIf,
        /// Whether to return the old value as [`OperationResult::Value`], even if nothing was set.
        return_old: bool,
    },
    /// Deletes keys. Returns the number of existing ones.
    Delete(Vec<Bytes>),
    /// Sets values that never expire. Returns [`OperationResult::Done`].
    SetMany(Vec<(Bytes, Bytes)>),
    /// Adds to a number, which defaults to 0. Returns the sum.
    Increment {
        /// The key.
        key: Bytes,
        /// The summand.
        by: i64,
    },
    /// Appends to a value. Returns its new length.
    Append {
        /// The key.
        key: Bytes,
        /// The suffix.
        value: Bytes,
    },
    /// Sets the expiry of a key. Returns 1, or 0 if the key does not exist.
    Expire {
        /// The key.
        key: Bytes,
        /// The new expiry.
        expiry: Expiry,
    },
    /// Removes the expiry of a key. Returns 1, or 0 if nothing changed.
    Persist(Bytes),
    /// Deletes all keys. Returns [`OperationResult::Done`].
    Clear,
    /// Removes a bounded number of expired keys. Returns how many.
    Purge,
    /// Reads values. Returns [`OperationResult::Values`].
    Get(Vec<Bytes>),
    /// Returns the number of keys that exist; one that is given twice counts twice.
    Exists(Vec<Bytes>),
    /// Reads one key.
    View {
        /// The key.
        key: Bytes,
        /// What to return.
        view: View,
    },
    /// Returns the number of all keys.
    Count,
    /// Deletes a key. Returns its value.
    Take(Bytes),
    /// Sets the expiry of a key. Returns its value.
    GetAndExpire {
        /// The key.
        key: Bytes,
        /// The new expiry.
        expiry: Expiry,
    },
    /// Sets the expiry of a key if a condition holds. Returns 1, or 0 if nothing changed.
    ExpireIf {
        /// The key.
        key: Bytes,
        /// The new expiry.
        expiry: Expiry,
        /// The condition.
        only_if: ExpireIf,
    },
    /// Sets values that never expire, if none of the keys exists. Returns [`OperationResult::Done`]
    /// or [`OperationResult::Skipped`].
    SetManyAbsent(Vec<(Bytes, Bytes)>),
    /// Adds to a decimal number, which defaults to 0. Returns the sum.
    IncrementDecimal {
        /// The key.
        key: Bytes,
        /// The summand as a decimal number.
        by: Bytes,
    },
    /// Replaces a part of a value, which is first extended with zeros. Returns its new length.
    SetRange {
        /// The key.
        key: Bytes,
        /// Position of the first replaced byte.
        offset: u64,
        /// The part; if it is empty, nothing changes.
        value: Bytes,
    },
    /// Sets a bit of a value, which is first extended with zeros. Returns the old bit.
    SetBit {
        /// The key.
        key: Bytes,
        /// Position of the bit; that of the first byte's highest bit is 0.
        offset: u64,
        /// The new bit.
        bit: bool,
    },
    /// Moves a value and its expiry to another key. Returns [`OperationResult::Done`] or
    /// [`OperationResult::Skipped`]; fails if there is no value.
    Rename {
        /// The old key.
        from: Bytes,
        /// The new key.
        to: Bytes,
        /// Whether to replace the value of the new key.
        replaces: bool,
    },
    /// Copies a value and its expiry to another key. Returns [`OperationResult::Done`] or
    /// [`OperationResult::Skipped`].
    Copy {
        /// The key of the value.
        from: Bytes,
        /// The key of the copy.
        to: Bytes,
        /// Whether to replace the value of that key.
        replaces: bool,
    },
}

impl Operation {
    /// Calls `visit` with each key and value.
    pub(crate) fn visit(&self, mut visit: impl FnMut(&Bytes)) {
        match self {
            Operation::Set { key, value, .. }
            | Operation::Append { key, value }
            | Operation::SetRange { key, value, .. }
            | Operation::IncrementDecimal { key, by: value } => {
                visit(key);
                visit(value);
            }
            Operation::Delete(keys) | Operation::Get(keys) | Operation::Exists(keys) => {
                keys.iter().for_each(visit);
            }
            Operation::SetMany(pairs) | Operation::SetManyAbsent(pairs) => {
                for (key, value) in pairs {
                    visit(key);
                    visit(value);
                }
            }
            Operation::Rename { from, to, .. } | Operation::Copy { from, to, .. } => {
                visit(from);
                visit(to);
            }
            Operation::Increment { key, .. }
            | Operation::Expire { key, .. }
            | Operation::Persist(key)
            | Operation::View { key, .. }
            | Operation::Take(key)
            | Operation::GetAndExpire { key, .. }
            | Operation::ExpireIf { key, .. }
            | Operation::SetBit { key, .. } => visit(key),
            Operation::Clear | Operation::Purge | Operation::Count => {}
        }
    }

    /// Returns whether the result contains values, and so can be much longer than the operation.
    pub(crate) fn returns_value(&self) -> bool {
        match self {
            Operation::Set { return_old, .. } => *return_old,
            Operation::View { view, .. } => matches!(view, View::Value | View::Range { .. }),
            Operation::Get(_) | Operation::Take(_) | Operation::GetAndExpire { .. } => true,
            _ => false,
        }
    }
}

/// Condition for setting an expiry. A key that never expires counts as the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExpireIf {
    /// The key never expires.
    Never,
    /// The key expires.
    Expires,
    /// The new expiry is later.
    Later,
    /// The new expiry is earlier.
    Earlier,
    /// The key expires, and the new expiry is earlier.
    ExpiresAndEarlier,
}

/// A condition of a transaction: the key still has this version, or `None`: it does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The key.
    pub key: Bytes,
    /// Its expected version.
    pub version: Option<Version>,
}

/// An error of decoding a command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// A later version of this program wrote the command.
    #[error("command has version {0}, this program supports {VERSION}; upgrade this node")]
    Version(u8),
    /// The bytes are no command.
    #[error("malformed command: {0}")]
    Malformed(String),
}

/// Encodes operations as a command without a time stamp, which the leader adds.
pub fn encode(operations: &[Operation]) -> Vec<u8> {
    encode_branches(None, operations, &[])
}

/// Encodes a transaction: operations that are applied if all conditions hold, and others that are
/// applied otherwise. Its first result is [`OperationResult::Done`] or else
/// [`OperationResult::Skipped`], followed by those of the applied operations.
/// [`OperationResult::Failed`] alone means that the transaction exceeds a limit and has changed
/// nothing.
pub fn encode_transaction(
    conditions: &[Condition],
    operations: &[Operation],
    otherwise: &[Operation],
) -> Vec<u8> {
    encode_branches(Some(conditions), operations, otherwise)
}

fn encode_branches(
    conditions: Option<&[Condition]>,
    operations: &[Operation],
    otherwise: &[Operation],
) -> Vec<u8> {
    let content = &(conditions, operations, otherwise);
    let len = postcard::serialize_with_flavor(content, Size::default()).unwrap_or(0);

    let mut command = Vec::with_capacity(HEADER_BYTES + len);
    command.push(VERSION);
    // The leader replaces this zero by its time stamp.
    command.extend_from_slice(&0_u64.to_le_bytes());
    append_encoded(&mut command, content);
    command
}

/// Adds a time stamp to a command, in milliseconds since the epoch.
///
/// # Errors
/// [`CommandError`].
pub(crate) fn stamp(mut command: Vec<u8>, time: u64) -> Result<Vec<u8>, CommandError> {
    // A malformed command must not reach the log.
    decode(&command)?;
    if let Some(bytes) = command.get_mut(1..HEADER_BYTES) {
        bytes.copy_from_slice(&time.to_le_bytes());
    }
    Ok(command)
}

/// A decoded command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Decoded {
    /// The leader's time, in milliseconds since the epoch.
    pub stamp: u64,
    /// `None` if it is not a transaction.
    pub conditions: Option<Vec<Condition>>,
    /// Applied if the conditions hold.
    pub operations: Vec<Operation>,
    /// Applied if a condition does not hold.
    pub otherwise: Vec<Operation>,
}

/// Decodes a command.
///
/// # Errors
/// [`CommandError`].
pub(crate) fn decode(command: &[u8]) -> Result<Decoded, CommandError> {
    let short = || CommandError::Malformed("too short".to_owned());
    let (header, rest) = command
        .split_first_chunk::<HEADER_BYTES>()
        .ok_or_else(short)?;
    let [version, stamp @ ..] = *header;
    if version != VERSION {
        return Err(CommandError::Version(version));
    }

    let (conditions, operations, otherwise) = decode_exactly(rest)?;
    Ok(Decoded {
        stamp: u64::from_le_bytes(stamp),
        conditions,
        operations,
        otherwise,
    })
}

pub(crate) fn encode_results(results: &[OperationResult]) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_encoded(&mut bytes, &results);
    bytes
}

/// Decodes the results of a command, one per operation.
///
/// # Errors
/// [`CommandError::Malformed`].
pub fn decode_results(bytes: &[u8]) -> Result<Vec<OperationResult>, CommandError> {
    decode_exactly(bytes)
}

fn append_encoded<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    let start = bytes.len();
    // Encoding cannot fail: all lengths are known, and a vector accepts all bytes.
    if postcard::to_io(value, &mut *bytes).is_err() {
        bytes.truncate(start);
    }
}

/// Decodes a value, and refuses bytes after its end.
fn decode_exactly<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CommandError> {
    let malformed = |e: postcard::Error| CommandError::Malformed(e.to_string());
    match postcard::take_from_bytes(bytes).map_err(malformed)? {
        (value, []) => Ok(value),
        (_, rest) => {
            let problem = format!("{} bytes after its end", rest.len());
            Err(CommandError::Malformed(problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_preserves_operations() {
        const TIME: u64 = 1 << 40;

        let operations = vec![
            Operation::Clear,
            Operation::Increment {
                key: Bytes::from_static(b"n"),
                by: -3,
            },
        ];
        let command = stamp(encode(&operations), TIME).unwrap();
        let mut decoded = Decoded {
            stamp: TIME,
            conditions: None,
            operations,
            otherwise: Vec::new(),
        };
        assert_eq!(decode(&command).as_ref(), Ok(&decoded));

        // A transaction also keeps its conditions and its second branch.
        let condition = |version| Condition {
            key: Bytes::from_static(b"n"),
            version,
        };
        let conditions = vec![condition(None), condition(Some(Version::of(7, b"1")))];
        decoded.otherwise = vec![Operation::Count];
        let command = encode_transaction(&conditions, &decoded.operations, &decoded.otherwise);
        decoded.conditions = Some(conditions);
        let stamped = stamp(command, TIME).unwrap();
        assert_eq!(decode(&stamped), Ok(decoded));
    }

    #[test]
    fn decode_rejects_malformed_commands() {
        let whole = encode(&[Operation::Delete(vec![Bytes::from_static(b"key")])]);
        for end in 0..whole.len() {
            assert!(decode(&whole[..end]).is_err(), "cut at {end}");
        }

        let mut longer = whole.clone();
        longer.push(0);
        assert!(matches!(decode(&longer), Err(CommandError::Malformed(_))));

        let mut newer = whole;
        newer[0] = 3;
        assert_eq!(stamp(newer, 1), Err(CommandError::Version(3)));

        // After a header and no conditions, five bytes announce 2^32 - 1 operations.
        let lying = [
            &[VERSION, 0, 0, 0, 0, 0, 0, 0, 0, 0][..],
            &[0xff, 0xff, 0xff, 0xff, 0x0f],
        ]
        .concat();
        assert!(matches!(decode(&lying), Err(CommandError::Malformed(_))));
    }
}
