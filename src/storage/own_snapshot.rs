//! A snapshot of the node's own state, on its way into a write.

use raft::eraftpb::{ConfState, SnapshotMetadata};

use crate::error::{Error, Result};
use crate::log::batch::request::IncomingSnapshot;
use crate::log::raft_log::RaftLog;
use crate::snapshots::writer::StagedSnapshot;

/// A snapshot of this node's own state, as the caller has passed it. Unlike a received snapshot, it
/// keeps the log.
pub(super) enum OwnSnapshot<'a> {
    InMemory {
        index: u64,
        conf_state: ConfState,
        data: &'a [u8],
    },
    Staged(StagedSnapshot),
}

impl OwnSnapshot<'_> {
    /// Checks the snapshot against `log`, and writes large data to a file. `external_index` is the
    /// index that the group's external data had at the start, or 0.
    pub(super) fn prepare(self, log: &RaftLog, external_index: u64) -> Result<IncomingSnapshot> {
        let snapshot = match self {
            OwnSnapshot::InMemory {
                index,
                conf_state,
                data,
            } => {
                let metadata = metadata_at(log, index, conf_state)?;
                log.stage_incoming(&metadata, data)?
            }
            OwnSnapshot::Staged(staged) => {
                log.check_staged(&staged)?;
                IncomingSnapshot::staged(staged)
            }
        };

        let record = &snapshot.record;
        check_not_before(record.index, external_index)?;
        log.check_members_are_new(record.index, &record.conf_state)?;
        Ok(snapshot)
    }
}

/// Returns the metadata of a new snapshot at `index`, with the term that the log has there.
fn metadata_at(log: &RaftLog, index: u64, conf_state: ConfState) -> Result<SnapshotMetadata> {
    let term = log.state(|state| state.term_for_snapshot(index));
    let term = term.inspect_err(|error| {
        log::debug!("group {}: refused a snapshot: {error}", log.group());
    })?;

    let mut metadata = SnapshotMetadata::default();
    metadata.index = index;
    metadata.term = term;
    metadata.set_conf_state(conf_state);
    Ok(metadata)
}

/// Refuses a snapshot at `index` if the group's external data has already reached a later one.
fn check_not_before(index: u64, external: u64) -> Result<()> {
    if index < external {
        let reason = format!(
            "the external data has already reached index {external}, so it is not the state at \
             {index}; call set_applied_and_conf_state instead"
        );
        return Err(Error::invalid("index", reason));
    }
    Ok(())
}
