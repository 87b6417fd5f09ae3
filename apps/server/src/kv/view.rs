//! Results of reading one key; pure. Reads of the state and of transactions share them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::entry::Entry;
use super::result::OperationResult;

/// Size of a row besides key and value.
const ROW_BYTES: usize = 17;

/// The time that Redis reports for a key that never expires.
const TIME_OF_PERSISTENT_KEY: i64 = -1;
/// The time that Redis reports for a key that does not exist.
const TIME_OF_MISSING_KEY: i64 = -2;

/// The part or property of a key that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum View {
    /// Its value, if it exists.
    Value,
    /// The bytes from `start` to `end`, both included. Negative positions count from the end. A
    /// missing key counts as an empty value.
    Range {
        /// The first position.
        start: i64,
        /// The last position.
        end: i64,
    },
    /// The bit at this position, or 0 after the end. Position 0 is the first byte's highest bit.
    Bit(u64),
    /// The length of its value, 0 if it does not exist.
    Length,
    /// The bytes of its [`Version`](super::Version), if it exists.
    Version,
    /// 1 if it exists, otherwise 0.
    Exists,
    /// The bytes that it takes in the store besides its name, 0 if it does not exist.
    StoredBytes,
    /// Milliseconds until it expires, -1 if it never does, -2 if it does not exist.
    TimeToLive,
    /// When it expires, in milliseconds since the epoch; -1 and -2 as above.
    Expiry,
}

impl View {
    /// Returns the result for a key at `time`, in milliseconds since the epoch.
    pub fn of(self, entry: Option<Entry>, time: u64) -> OperationResult {
        let expiry_since = |start: u64| match &entry {
            None => TIME_OF_MISSING_KEY,
            Some(Entry { expiry: None, .. }) => TIME_OF_PERSISTENT_KEY,
            Some(Entry {
                expiry: Some(at), ..
            }) => i64::try_from(at.saturating_sub(start)).unwrap_or(i64::MAX),
        };

        let number = match self {
            View::Value => {
                return OperationResult::Value(entry.map(|entry| Bytes::from(entry.data)));
            }
            View::Version => {
                let version = entry.map(|entry| entry.version().to_bytes());
                return OperationResult::Value(version.map(Bytes::from_owner));
            }
            View::Range { start, end } => {
                let value = Bytes::from(entry.map(|entry| entry.data).unwrap_or_default());
                return OperationResult::Value(Some(part(value, start, end)));
            }
            View::Bit(offset) => {
                let data = entry.map(|entry| entry.data).unwrap_or_default();
                let byte = usize::try_from(offset / 8).ok().and_then(|at| data.get(at));
                byte.map_or(0, |byte| i64::from(byte >> (7 - offset % 8) & 1))
            }
            View::Length => {
                let length = entry.map_or(0, |entry| entry.data.len());
                i64::try_from(length).unwrap_or(i64::MAX)
            }
            View::Exists => i64::from(entry.is_some()),
            View::StoredBytes => {
                let bytes = entry.map_or(0, |entry| ROW_BYTES + entry.data.len());
                i64::try_from(bytes).unwrap_or(i64::MAX)
            }
            View::TimeToLive => expiry_since(time),
            View::Expiry => expiry_since(0),
        };
        OperationResult::Integer(number)
    }
}

/// Returns a part of a value. Like in Redis, positions before the start mean the start, even for
/// `end`.
fn part(value: Bytes, start: i64, end: i64) -> Bytes {
    let length = i64::try_from(value.len()).unwrap_or(i64::MAX);
    if start < 0 && end < 0 && start > end {
        return Bytes::new();
    }

    let from_start = |at: i64| if at < 0 { (length + at).max(0) } else { at };
    let start = from_start(start);
    let end = from_start(end).min(length - 1);
    match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start <= end => value.slice(start..=end),
        _ => Bytes::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_counts_like_redis() {
        for (start, end, expected) in [
            (0, 3, "Hell"),
            (0, -1, "Hello"),
            (-3, -1, "llo"),
            (4, 3, ""),
            (-1, -2, ""),
            (3, i64::MAX, "lo"),
            (i64::MIN, -5, "H"),
            (-100, -50, "H"),
            (5, 5, ""),
        ] {
            let found = part(Bytes::from_static(b"Hello"), start, end);
            assert_eq!(found, expected, "{start} to {end}");
            assert_eq!(part(Bytes::new(), start, end), "");
        }
    }
}
