//! A hash map by group id, with a cheap hash function.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

pub(crate) type GroupMap<T> = HashMap<u64, T, BuildHasherDefault<IdHasher>>;

/// 2^64 divided by the golden ratio.
const FIBONACCI_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15;

/// Fibonacci hashing of group ids. Each append looks up its group, and with the standard hasher
/// that lookup would be slower than in a `BTreeMap`.
#[derive(Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, id: u64) {
        let product = u128::from(self.0 ^ id) * FIBONACCI_MULTIPLIER;
        // Fold the high half into the low half. The map picks a bucket by the lowest bits, which
        // would otherwise be equal for all ids of the form `n << 32`.
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
