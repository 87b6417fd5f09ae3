//! The state machines of the tests.

use std::io::{Read, Write};
use std::path::Path;

use raft_rocks::RaftMachineStorage;
use raft_rocks_node::{Context, MachineResult, RowMachine, StateMachine};
use raft_rocks_testkit::small_files;

const FAMILY: &str = "rows";
const KEY: &str = "text";

/// Appends each command to one row.
#[derive(Default)]
pub struct Appender;

impl RowMachine for Appender {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        let mut text = context.get(FAMILY, KEY)?.unwrap_or_default();
        text.extend(command);
        context.put(FAMILY, KEY, text);
        Ok(())
    }
}

/// Changes the row in the closed store of an [`Appender`], as a fault of the memory would: all
/// checksums are right.
pub fn change_row(dir: &Path) {
    let mut options = small_files();
    options.column_families = vec![FAMILY.to_owned()];
    let storage = RaftMachineStorage::open_or_create(dir, options).unwrap();

    let row = storage.store().database().get(FAMILY, KEY).unwrap();
    let mut text = row.unwrap();
    text[0] += 1;
    storage.batch().put(FAMILY, KEY, text).write().unwrap();
}

/// Has no data in the store, so that each start needs all entries after the last snapshot. An
/// [`Appender`] would not miss an entry that it has applied.
#[derive(Default)]
pub struct InMemory;

impl StateMachine for InMemory {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}
