//! A map by group id. Pure.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

pub(crate) type GroupMap<T> = HashMap<u64, T, BuildHasherDefault<IdHasher>>;

/// Fibonacci hashing of group ids. Each append looks one up, and the standard hash takes longer
/// than a tree.
#[derive(Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn write_u64(&mut self, id: u64) {
        let product = u128::from(self.0 ^ id) * 0x9e37_79b9_7f4a_7c15;
        // The table uses the lowest bits, in which ids such as `n << 32` are equal.
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
