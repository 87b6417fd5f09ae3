//! The state machine: a map from strings to strings, in one column family of the node's store.
//!
//! A command is a list of [writes](Write), so that a pipeline needs only one log entry. Its output
//! has an [outcome](Outcome) for each of them. The runtime stores the rows together with the applied
//! index, and makes the snapshots.

use bytes::Bytes;
use raft_rocks_grpc::node::{Context, MachineResult, RowMachine};
use serde::{Deserialize, Serialize};

/// The column family whose rows are the keys and values of the clients.
pub const FAMILY: &str = "strings";

pub const KEY_BYTES_MAX: usize = 4 << 10;
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// A change of the map. The log stores a variant by its position, so add new ones at the end.
#[derive(Debug, Serialize, Deserialize)]
pub enum Write {
    Set { key: Bytes, value: Bytes },
    Delete { keys: Vec<Bytes> },
    Increment { key: Bytes, by: i64 },
}

/// The result of a write. A refusal is an outcome too, because an error of `apply` stops the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Stored,
    /// The number of keys that existed.
    Deleted(u64),
    /// The new value.
    Incremented(i64),
    /// The value is no integer, and is unchanged.
    NoInteger,
    /// The sum needs more than 64 bits, and the value is unchanged.
    Overflow,
}

/// A key or a value exceeds its limit.
#[derive(Debug, thiserror::Error)]
#[error("a key has at most {KEY_BYTES_MAX} bytes, and a value at most {VALUE_BYTES_MAX}")]
pub struct TooLarge;

impl Write {
    pub fn check_size(&self) -> Result<(), TooLarge> {
        let fits = match self {
            Write::Set { key, value } => {
                key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX
            }
            Write::Increment { key, .. } => key.len() <= KEY_BYTES_MAX,
            Write::Delete { .. } => true,
        };

        if fits { Ok(()) } else { Err(TooLarge) }
    }
}

/// Returns the command for `writes`.
pub fn encode(writes: &[Write]) -> Vec<u8> {
    // Only a sequence of unknown length can fail, and the runtime refuses an empty command.
    postcard::to_vec(writes).unwrap_or_default()
}

fn decode(command: &[u8]) -> Result<Vec<Write>, String> {
    postcard::from_bytes(command)
        .map_err(|error| format!("the command is malformed, or from a later version: {error}"))
}

/// Parses a decimal integer in its shortest form. Like Redis, it refuses `+1` and `01`.
pub fn parse_integer(digits: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == digits).then_some(number)
}

/// The state machine. It has no fields, because its whole state is in its rows.
pub struct Strings;

impl RowMachine for Strings {
    type Output = Vec<Outcome>;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    /// Refuses a command that would stop this version, such as one that a later version forwards.
    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        decode(command)?;
        Ok(())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        for write in decode(command)? {
            outcomes.push(match write {
                Write::Set { key, value } => {
                    context.put(FAMILY, key, value);
                    Outcome::Stored
                }
                Write::Delete { keys } => delete(context, keys)?,
                Write::Increment { key, by } => increment(context, key, by)?,
            });
        }
        Ok(outcomes)
    }
}

fn delete(context: &mut Context<'_>, keys: Vec<Bytes>) -> MachineResult<Outcome> {
    let mut count = 0;
    for key in keys {
        if context.get(FAMILY, &key)?.is_some() {
            context.delete(FAMILY, key);
            count += 1;
        }
    }
    Ok(Outcome::Deleted(count))
}

fn increment(context: &mut Context<'_>, key: Bytes, by: i64) -> MachineResult<Outcome> {
    let current = match context.get(FAMILY, &key)? {
        Some(value) => parse_integer(&value),
        None => Some(0),
    };
    let Some(current) = current else {
        return Ok(Outcome::NoInteger);
    };
    let Some(sum) = current.checked_add(by) else {
        return Ok(Outcome::Overflow);
    };

    context.put(FAMILY, key, sum.to_string());
    Ok(Outcome::Incremented(sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The logs of existing clusters contain these bytes.
    #[test]
    fn encoding_of_commands_is_stable() {
        let key = || Bytes::from("k");
        let value = Bytes::from("v");
        let writes = [
            Write::Set { key: key(), value },
            Write::Delete { keys: vec![key()] },
            Write::Increment { key: key(), by: -1 },
        ];

        assert_eq!(
            encode(&writes),
            b"\x03\0\x01k\x01v\x01\x01\x01k\x02\x01k\x01"
        );
    }

    #[test]
    fn check_refuses_a_command_that_apply_cannot_decode() {
        let mut deletion = encode(&[Write::Delete { keys: Vec::new() }]);
        Strings.check_command(&mut deletion).unwrap();

        let error = Strings.check_command(&mut "nonsense".into()).unwrap_err();
        assert!(error.to_string().contains("malformed"));
    }
}
