//! The way in which a node works: by itself, or together with the other nodes of a host.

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

/// The time for the work on snapshots, disk space and compactions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Upkeep {
    /// The node's only inputs were Raft messages without snapshots, and the ends of its writes. Most
    /// calls of a host are of this kind, and the memory of each node is then no longer in the CPU's
    /// cache, so even checks that find nothing to do are costly.
    AtNextTick,
    Now,
}
