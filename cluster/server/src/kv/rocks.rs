//! Rows in a column family of the store that has the node's log.

use std::io;

use raft_rocks::{DatabaseReader, RaftMachineStorage};
use raft_rocks_driver::{DataLocation, Writes};
use self_cell::self_cell;

use super::rows::{FAMILY, RowChanges, Rows, RowsView, Visit};

/// Rows that are written in one batch with the applied index.
pub struct RocksRows {
    storage: RaftMachineStorage,
}

impl RocksRows {
    /// Uses the column family [`FAMILY`] of this store.
    ///
    /// # Errors
    /// The store has no such column family.
    pub fn new(storage: RaftMachineStorage) -> io::Result<Self> {
        let probe = storage.store().database().get(FAMILY, b"");
        probe.map_err(io::Error::other)?;
        Ok(RocksRows { storage })
    }
}

self_cell!(
    struct SnapshotView {
        owner: RaftMachineStorage,
        #[covariant]
        dependent: DatabaseReader,
    }
);

impl RowsView for RocksRows {
    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()> {
        scan(&self.storage.store().database(), low, high, visit)
    }
}

impl Rows for RocksRows {
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let value = self.storage.store().database().get(FAMILY, row);
        value.map_err(io::Error::other)
    }

    fn view(&self) -> Box<dyn RowsView> {
        Box::new(SnapshotView::new(self.storage.clone(), |storage| {
            storage.store().database().pinned()
        }))
    }

    fn stage(&mut self, changes: RowChanges, writes: &mut Writes) {
        for (row, value) in changes {
            match value {
                Some(value) => writes.put(FAMILY, row, value),
                None => writes.delete(FAMILY, row),
            }
        }
    }

    fn write(&mut self, changes: RowChanges) -> io::Result<()> {
        let mut batch = self.storage.batch();
        for (row, value) in changes {
            batch = match value {
                Some(value) => batch.put(FAMILY, row, value),
                None => batch.delete(FAMILY, row),
            };
        }
        batch.write().map_err(io::Error::other)
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }
}

impl RowsView for SnapshotView {
    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()> {
        scan(self.borrow_dependent(), low, high, visit)
    }
}

fn scan(
    database: &DatabaseReader<'_>,
    low: &[u8],
    high: &[u8],
    visit: Visit<'_>,
) -> io::Result<()> {
    if low >= high {
        return Ok(());
    }
    let rows = database.scan(FAMILY, low..high);
    for row in rows.map_err(io::Error::other)? {
        let (row, value) = row.map_err(io::Error::other)?;
        if visit(&row, &value)?.is_break() {
            break;
        }
    }
    Ok(())
}
