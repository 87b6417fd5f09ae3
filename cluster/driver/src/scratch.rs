//! Equipment of the unit tests: a durable store in a temporary directory, and a small machine.

use std::io;

use raft_rocks::{RaftMachineStorage, StoreOptions};
use tempfile::TempDir;

use crate::model::state_machine::MemoryMachine;
use crate::options::store_options;

/// A column family for state machines.
pub const MACHINE_FAMILY: &str = "machine";

pub struct Scratch {
    pub store: RaftMachineStorage,
    _dir: TempDir,
}

impl Scratch {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut options = StoreOptions::default();
        options.column_families = vec![MACHINE_FAMILY.to_owned()];
        options.reserve_bytes = Some(0);
        let store = RaftMachineStorage::open_or_create(dir.path(), store_options(options)).unwrap();
        Scratch { store, _dir: dir }
    }
}

/// Counts the applied commands.
pub struct Count(pub u64);

impl MemoryMachine for Count {
    fn apply(&mut self, _index: u64, _command: &[u8]) -> Vec<u8> {
        self.0 += 1;
        self.0.to_be_bytes().to_vec()
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }

    fn restore(&mut self, _snapshot: &[u8]) -> io::Result<()> {
        Ok(())
    }
}
