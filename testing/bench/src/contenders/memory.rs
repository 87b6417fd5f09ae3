//! `MemStorage` of raft-rs, the lower bound for reads.

use anyhow::Result;
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::raft::storage::MemStorage;

/// A log in memory.
pub struct Memory {
    storage: MemStorage,
}

impl Memory {
    /// Creates an empty log.
    pub fn new() -> Self {
        Memory {
            storage: MemStorage::new(),
        }
    }

    /// Appends entries.
    pub fn append(&self, entries: &[Entry]) -> Result<()> {
        Ok(self.storage.wl().append(entries)?)
    }

    /// Returns the storage for calls of `raft::Storage`.
    pub fn storage(&self) -> &MemStorage {
        &self.storage
    }
}
