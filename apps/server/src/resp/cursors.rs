//! Cursors of SCAN.
//!
//! A cursor of Redis is a number, but an iteration continues after a key. The cursor is a hash of
//! that key: the server remembers the keys of recent cursors, and finds those of others, for
//! instance of another node, among all keys.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};

/// Memory for the keys of all remembered cursors.
const BYTES_MAX: usize = 16 << 20;

/// Memory per cursor in addition to its key.
const OVERHEAD_BYTES: usize = 128;

/// Returns the cursor that continues after this key. Some clients convert cursors to floating-point
/// numbers, which are exact up to 53 bits; 0 means the end.
pub fn cursor_of(key: &[u8]) -> u64 {
    let hash: [u8; 32] = Sha256::digest(key).into();
    let cursor = hash
        .first_chunk()
        .map_or(0, |first| u64::from_be_bytes(*first));
    (cursor >> (u64::BITS - f64::MANTISSA_DIGITS)).max(1)
}

/// The keys of recent cursors.
#[derive(Debug, Default)]
pub struct Cursors {
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    keys: BTreeMap<u64, Vec<u8>>,
    /// The cursors, the oldest first.
    order: VecDeque<u64>,
    bytes: usize,
}

impl Cursors {
    /// Remembers a key and returns its cursor. Forgets the oldest cursors beyond the memory limit.
    pub fn put(&self, key: Vec<u8>) -> u64 {
        let cursor = cursor_of(&key);
        let mut known = self.known.lock();
        known.bytes += key.len();
        // Two keys can have the same cursor; the latest iteration counts.
        if let Some(other) = known.keys.insert(cursor, key) {
            known.bytes -= other.len();
        } else {
            known.bytes += OVERHEAD_BYTES;
            known.order.push_back(cursor);
        }

        while known.bytes > BYTES_MAX {
            let Some(oldest) = known.order.pop_front() else {
                break;
            };
            if let Some(key) = known.keys.remove(&oldest) {
                known.bytes -= key.len() + OVERHEAD_BYTES;
            }
        }
        cursor
    }

    /// Returns the key of a cursor and keeps it, because a client may repeat a call.
    pub fn get(&self, cursor: u64) -> Option<Vec<u8>> {
        self.known.lock().keys.get(&cursor).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_cursors_are_dropped() {
        let cursors = Cursors::default();
        let first = cursors.put(b"first".to_vec());
        assert_eq!(cursors.get(first).unwrap(), b"first");
        assert_eq!(cursors.put(b"first".to_vec()), first);
        assert!(first < 1 << 53);

        // Twenty keys of 1 MiB exceed `BYTES_MAX`.
        let mut last = first;
        for byte in 0..20 {
            last = cursors.put(vec![byte; 1 << 20]);
        }

        assert_eq!(cursors.get(first), None);
        assert!(cursors.get(last).is_some());
        assert!(cursors.known.lock().bytes <= BYTES_MAX);
    }
}
