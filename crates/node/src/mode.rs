//! The way in which a node writes: by itself, or together with the other nodes of a host.

use raft_rocks::Batch;

use crate::error::Result;

/// The caller of a start, or of the work on the Readies.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    /// The application calls the node.
    Lone,
    /// A [`Host`](crate::Host) calls many nodes in a row, and then writes what they have deferred.
    Hosted,
}

impl Mode {
    /// Prepares a batch for a write that does not block.
    pub(crate) fn prepare(self, batch: Batch<'_>) -> Batch<'_> {
        match self {
            Mode::Lone => batch,
            Mode::Hosted => batch.deferred(),
        }
    }

    /// Makes the last write of a step of a [start](crate::start). A host syncs the store before the
    /// next step, which also reports a failure.
    pub(crate) fn end_step(self, batch: Batch<'_>) -> Result<()> {
        match self {
            Mode::Lone => batch.write()?,
            Mode::Hosted => batch.deferred().submit(drop)?,
        }
        Ok(())
    }
}
