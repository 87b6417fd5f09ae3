//! Equipment of the unit tests: a durable store in a temporary directory, and a small machine.

use std::io;

use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks::{RaftMachineStorage, StoreOptions};
use tempfile::TempDir;

use crate::options::store_options;

/// A column family for state machines.
pub const MACHINE_FAMILY: &str = "machine";

/// A store whose directory is deleted when this value is dropped.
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

impl StateMachine for Count {
    type Output = Vec<u8>;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        self.0 += 1;
        Ok(self.0.to_be_bytes().to_vec())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(write!(out, "{}", self.0)?)
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}
