//! Rows in memory.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft_rocks_driver::{DataLocation, Writes};

use super::rows::{RowChanges, Rows, RowsView, Visit};

type Map = BTreeMap<Bytes, Bytes>;

/// Rows that are lost at shutdown: the node restores its last snapshot and replays the log.
#[derive(Clone, Debug, Default)]
pub struct MemoryRows {
    /// The first change after a call of `view` copies the map, but not the bytes.
    map: Arc<Map>,
}

impl MemoryRows {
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

impl RowsView for MemoryRows {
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

impl Rows for MemoryRows {
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.map.get(row).map(|value| value.to_vec()))
    }

    fn view(&self) -> Box<dyn RowsView> {
        Box::new(self.clone())
    }

    fn stage(&mut self, changes: RowChanges, _writes: &mut Writes) {
        self.change(changes);
    }

    fn write(&mut self, changes: RowChanges) -> io::Result<()> {
        self.change(changes);
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Memory
    }
}
