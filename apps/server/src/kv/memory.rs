//! Rows in memory.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft_rocks::node::{Context, FrozenState, MachineResult, StateMachine};

use super::reader::CurrentRows;
use super::rows::{RowChanges, Rows, Visit};
use super::snapshot;
use super::state::State;

type Map = BTreeMap<Bytes, Bytes>;

/// A machine with its own rows and snapshots.
#[derive(Default)]
pub(super) struct MemoryMachine {
    pub state: State,
    pub rows: MemoryRows,
}

impl StateMachine for MemoryMachine {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], _: &mut Context<'_>) -> MachineResult<Vec<u8>> {
        let effects = self.state.apply(command, &self.rows)?;

        self.rows.change(effects.rows);
        for (low, high) in effects.obsolete_ranges {
            self.rows.delete_range(&low, &high);
        }
        Ok(effects.output)
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context<'_>) -> MachineResult<()> {
        Ok(snapshot::write(self.state.meta, &self.rows, out)?)
    }

    fn freeze(&mut self, _: &Context<'_>) -> MachineResult<Option<FrozenState>> {
        let meta = self.state.meta;
        let rows = self.rows.clone();
        Ok(Some(Box::new(move |out| {
            Ok(snapshot::write(meta, &rows, out)?)
        })))
    }

    fn restore(&mut self, source: &mut dyn Read, _: &mut Context<'_>) -> MachineResult<()> {
        let rows = snapshot::read(source)?;
        self.rows = MemoryRows::default();
        self.rows.change(rows);
        Ok(())
    }

    fn reload(&mut self, _: &Context<'_>) -> MachineResult<()> {
        Ok(self.state.load(&self.rows)?)
    }
}

/// Rows that are lost at shutdown: the node restores its last snapshot and replays the log.
#[derive(Clone, Debug, Default)]
pub(super) struct MemoryRows {
    /// The first change after a call of `pinned` copies the map, but not the bytes.
    map: Arc<Map>,
}

impl MemoryRows {
    fn delete_range(&mut self, low: &[u8], high: &[u8]) {
        Arc::make_mut(&mut self.map).retain(|row, _| !(low..high).contains(&row.as_ref()));
    }

    fn change(&mut self, changes: RowChanges) {
        let map = Arc::make_mut(&mut self.map);
        for (row, value) in changes {
            match value {
                Some(value) => map.insert(row.into(), value.into()),
                None => map.remove(&row[..]),
            };
        }
    }
}

impl Rows for MemoryRows {
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.map.get(row).map(|value| value.to_vec()))
    }

    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()> {
        if low >= high {
            return Ok(());
        }

        let range = (Bound::Included(low), Bound::Excluded(high));
        for (row, value) in self.map.range::<[u8], _>(range) {
            if visit(row, value)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl CurrentRows for MemoryRows {
    fn pinned(&self) -> Box<dyn Rows + Send> {
        Box::new(self.clone())
    }
}
