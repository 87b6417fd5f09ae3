//! The commands that read the map.

use bytes::Bytes;
use raft_rocks::PinnedReader;

use super::glob;
use super::reply::Reply;
use crate::kv::FAMILY;

/// The most memory for the reply to `KEYS`.
const KEYS_BYTES_MAX: usize = 8 << 20;

#[derive(Debug)]
pub enum Read {
    Get(Bytes),
    Exists(Vec<Bytes>),
    /// Scans all keys for those that match a pattern.
    Keys(Bytes),
}

impl Read {
    /// Returns the reply. Blocks on the disk.
    pub fn execute(&self, rows: &PinnedReader) -> raft_rocks::Result<Reply> {
        match self {
            Read::Get(key) => Ok(match rows.get(FAMILY, key)? {
                Some(value) => Reply::Bulk(value.into()),
                None => Reply::Null,
            }),
            Read::Exists(keys) => count_existing(rows, keys),
            Read::Keys(pattern) => find_keys(rows, pattern),
        }
    }
}

fn count_existing(rows: &PinnedReader, keys: &[Bytes]) -> raft_rocks::Result<Reply> {
    let mut count = 0;
    for key in keys {
        if rows.get(FAMILY, key)?.is_some() {
            count += 1;
        }
    }
    Ok(Reply::count(count))
}

fn find_keys(rows: &PinnedReader, pattern: &[u8]) -> raft_rocks::Result<Reply> {
    let mut keys = Vec::new();
    let mut bytes = 0;

    for row in rows.scan(FAMILY, ..)? {
        let (key, _) = row?;
        if !glob::matches(pattern, &key) {
            continue;
        }

        bytes += key.len() + size_of::<Reply>();
        if bytes > KEYS_BYTES_MAX {
            return Ok(Reply::error("too many keys match; give a narrower pattern"));
        }
        keys.push(Reply::Bulk(key.into()));
    }
    Ok(Reply::Array(keys))
}
