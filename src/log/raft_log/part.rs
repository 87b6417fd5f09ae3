//! The parts of an atomic write, each of which changes or destroys one group.

use std::sync::Arc;

use super::RaftLog;
use crate::commit::demand::Demand;
use crate::log::batch::encode::DESTROY_BYTES;
use crate::log::batch::request::Write;
use crate::snapshots::SnapshotDir;

/// The change of one group. A group may have several parts in one write.
pub(crate) enum Part<'a> {
    Write(&'a RaftLog, Write<'a>),
    /// No record is read for a destruction, so that a corrupt group can be destroyed.
    Destroy {
        group: u64,
        /// The log of the group, if it is open.
        log: Option<&'a RaftLog>,
        snapshots: &'a Arc<SnapshotDir>,
    },
}

impl<'a> Part<'a> {
    pub(super) fn group(&self) -> u64 {
        match self {
            Part::Write(log, _) => log.group,
            Part::Destroy { group, .. } => *group,
        }
    }

    /// Returns the log of the group, unless the part destroys a group that is not open.
    #[inline]
    pub(super) fn log(&self) -> Option<&'a RaftLog> {
        match self {
            Part::Write(log, _) => Some(log),
            Part::Destroy { log, .. } => *log,
        }
    }

    /// Returns whether the caller has asked for a sync, or relies on one for rows or metadata.
    pub(super) fn expects_sync(&self) -> bool {
        match self {
            Part::Write(_, write) => write.must_sync || write.has_durable_data(),
            Part::Destroy { .. } => true,
        }
    }
}

/// Returns the demand of all parts together. It is unchecked if the parts include a write, and all
/// of their writes are unchecked.
#[inline(always)]
pub(super) fn total_demand(parts: &[Part<'_>]) -> Demand {
    let mut total = Demand {
        bytes: 0,
        entries: 0,
        bulk: None,
        data_bytes: 0,
        is_unchecked: true,
    };
    let mut has_write = false;

    for part in parts {
        match part {
            Part::Write(_, write) => {
                total = total.plus(write.demand());
                has_write = true;
            }
            Part::Destroy { .. } => total.bytes += DESTROY_BYTES,
        }
    }

    total.is_unchecked &= has_write;
    total
}
