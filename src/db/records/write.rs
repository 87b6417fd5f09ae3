//! Passes encoded batches to the database.

use std::borrow::Borrow;

use super::Records;
use super::entries::load_map;
use crate::db::segments::Layout;
use crate::db::wal::Writer;
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::EncodedBatch;

impl Records {
    /// Writes all `batches` in order, atomically and without a sync, and updates the segment map.
    /// The errors are those of [`Writer::write`].
    pub(crate) fn write(
        &self,
        writer: &mut Writer<'_>,
        batches: &[impl Borrow<EncodedBatch>],
    ) -> Result<()> {
        let result = writer.write(batches, &self.layout);

        // The map changes before RocksDB gets the write, so it may be wrong after a failure. Load
        // it again, because a poisoned store still serves reads. A write that was refused as
        // poisoned has not changed the map.
        if let Err(e) = &result
            && let Layout::Own(segments) = &self.layout
            && !matches!(e, Error(Reason::Poisoned { .. }))
            && let Ok(states) = self.read_states()
            && let Ok(map) = load_map(self, &states)
        {
            *segments.map.lock() = map;
        }
        result
    }
}
