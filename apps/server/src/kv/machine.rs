//! The state machine, with either backend.

use std::io::{Read, Write};

use raft_rocks::RaftStore;
use raft_rocks::node::{Context, DataLocation, FrozenState, MachineResult, StateMachine};

use super::memory::MemoryMachine;
use super::reader::Reader;
use super::rocks::RocksMachine;
use super::state::{NextPurge, State};

/// Keys with values that can expire. All members of a cluster need the same backend, because the
/// snapshots differ.
pub struct Machine(Backend);

enum Backend {
    Rocks(RocksMachine),
    Memory(MemoryMachine),
}

impl Machine {
    /// Creates a machine whose rows are in the family [`FAMILY`](super::FAMILY) of the store.
    pub fn in_store() -> Self {
        Machine(Backend::Rocks(RocksMachine::default()))
    }

    /// Creates a machine whose rows are in memory.
    pub fn in_memory() -> Self {
        Machine(Backend::Memory(MemoryMachine::default()))
    }

    /// Returns a handle that shows when an [`Operation::Purge`](super::Operation::Purge) is due.
    pub fn next_purge(&self) -> NextPurge {
        self.state().next_purge.clone()
    }

    /// Returns the latest time stamp of a command, in milliseconds since the epoch.
    pub fn time(&self) -> u64 {
        self.state().meta.time
    }

    /// Returns the number of keys, including expired ones that are not purged yet.
    pub fn len(&self) -> u64 {
        self.state().meta.count
    }

    /// Returns whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a reader of the state. `store` is that of the machine's node.
    pub fn reader<'a>(&'a self, store: &'a RaftStore) -> Reader<'a> {
        match &self.0 {
            Backend::Rocks(machine) => Reader::new(&machine.state, store),
            Backend::Memory(machine) => Reader::new(&machine.state, &machine.rows),
        }
    }

    fn state(&self) -> &State {
        match &self.0 {
            Backend::Rocks(machine) => &machine.state,
            Backend::Memory(machine) => &machine.state,
        }
    }

    fn backend(&self) -> &dyn StateMachine<Output = Vec<u8>> {
        match &self.0 {
            Backend::Rocks(machine) => machine,
            Backend::Memory(machine) => machine,
        }
    }

    fn backend_mut(&mut self) -> &mut dyn StateMachine<Output = Vec<u8>> {
        match &mut self.0 {
            Backend::Rocks(machine) => machine,
            Backend::Memory(machine) => machine,
        }
    }
}

impl StateMachine for Machine {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Vec<u8>> {
        self.backend_mut().apply(command, context)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context<'_>) -> MachineResult<()> {
        self.backend().snapshot(out, context)
    }

    fn freeze(&mut self, context: &Context<'_>) -> MachineResult<Option<FrozenState>> {
        self.backend_mut().freeze(context)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context<'_>) -> MachineResult<()> {
        self.backend_mut().restore(snapshot, context)
    }

    fn reload(&mut self, context: &Context<'_>) -> MachineResult<()> {
        self.backend_mut().reload(context)
    }

    fn location(&self) -> DataLocation {
        self.backend().location()
    }

    fn row_families(&self) -> Option<Vec<&str>> {
        self.backend().row_families()
    }
}
