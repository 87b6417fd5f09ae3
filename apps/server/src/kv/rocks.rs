//! Rows in a column family of the store that has the node's log.

use std::error::Error;
use std::io;

use raft_rocks::node::{Context, MachineResult, RowMachine};
use raft_rocks::{PinnedReader, RaftStore};

use super::reader::CurrentRows;
use super::rows::{FAMILY, Rows, Visit};
use super::state::State;

/// A machine whose rows the node writes, together with the applied index.
///
/// Invariant: a command reads only through its [`Context`]. The database lacks the changes of the
/// earlier commands in the same batch.
#[derive(Default)]
pub(super) struct RocksMachine {
    pub state: State,
}

impl RowMachine for RocksMachine {
    type Output = Vec<u8>;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Vec<u8>> {
        let effects = self
            .state
            .apply(command, context)
            .map_err(unwrap_store_error)?;

        for (row, value) in effects.rows {
            match value {
                Some(value) => context.put(FAMILY, row, value),
                None => context.delete(FAMILY, row),
            }
        }
        for (low, high) in effects.obsolete_ranges {
            context.delete_range(FAMILY, low..high);
        }
        Ok(effects.output)
    }

    fn reload(&mut self, context: &Context<'_>) -> MachineResult<()> {
        self.state.load(context).map_err(unwrap_store_error)
    }
}

/// Lets the node see the kind of an error of the store, such as corruption.
fn unwrap_store_error(error: io::Error) -> Box<dyn Error + Send + Sync> {
    match error.downcast::<raft_rocks::Error>() {
        Ok(error) => error.into(),
        Err(error) => error.into(),
    }
}

impl Rows for Context<'_> {
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Context::get(self, FAMILY, row).map_err(io::Error::other)
    }

    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()> {
        let stored = self.stored().map_err(io::Error::other)?;
        visit_all(stored.scan(FAMILY, low..high), visit)
    }
}

impl Rows for PinnedReader {
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>> {
        PinnedReader::get(self, FAMILY, row).map_err(io::Error::other)
    }

    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()> {
        visit_all(PinnedReader::scan(self, FAMILY, low..high), visit)
    }
}

impl Rows for RaftStore {
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.database().get(FAMILY, row).map_err(io::Error::other)
    }

    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()> {
        visit_all(self.database().scan(FAMILY, low..high), visit)
    }
}

impl CurrentRows for RaftStore {
    fn pinned(&self) -> Box<dyn Rows + Send> {
        Box::new(self.pinned_reader())
    }
}

type Row = (Box<[u8]>, Box<[u8]>);

fn visit_all(
    rows: raft_rocks::Result<impl Iterator<Item = raft_rocks::Result<Row>>>,
    visit: Visit<'_>,
) -> io::Result<()> {
    for row in rows.map_err(io::Error::other)? {
        let (row, value) = row.map_err(io::Error::other)?;
        if visit(&row, &value)?.is_break() {
            break;
        }
    }
    Ok(())
}
