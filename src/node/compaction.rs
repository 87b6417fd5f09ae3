//! Snapshots and compactions, and the node's conduct on a full disk.
//!
//! A refused Ready blocks the node, so it asks for disk space before entries or a snapshot reach
//! raft-rs. A refusal for lack of space never stops the node.

use std::sync::atomic::Ordering;

use raft::eraftpb::{Message, MessageType};

use super::machine::StateMachine;
use super::{DurableNode, unless_full};
use crate::error::{ErrorKind, Result};
use crate::log::batch::{are_bulk, entries_len};
use crate::rocks::db::space::rule::BulkWrite;

/// The most that an entry takes in a write besides its data.
const ENTRY_OVERHEAD_BYTES: usize = 80;

/// The fewest bytes of applied entries between two looks at the free disk space.
const CHECK_BYTES_MIN: u64 = 1 << 20;

impl<M: StateMachine> DurableNode<M> {
    /// Returns whether the store has space for the contents of a message.
    pub(super) fn has_space_for(&mut self, message: &Message) -> Result<bool> {
        let entries = &message.entries;
        let (write, bytes) = match message.get_msg_type() {
            MessageType::MsgSnapshot => (BulkWrite::Snapshot, message.get_snapshot().data.len()),
            MessageType::MsgAppend if are_bulk(entries) => {
                (BulkWrite::Entries, entries_len(entries))
            }
            MessageType::MsgPropose if are_bulk(entries) => {
                (BulkWrite::Proposal, entries_len(entries))
            }
            _ => return Ok(true),
        };
        unless_full(self.make_space(write, bytes))
    }

    /// Returns whether the store has space for the Ready that it has refused.
    pub(super) fn has_space_for_ready(&mut self) -> Result<bool> {
        let write = match self.raw.snap() {
            Some(_) => BulkWrite::Snapshot,
            None => BulkWrite::Entries,
        };
        unless_full(self.make_space(write, 0))
    }

    /// Checks that `bytes` fit after the unwritten log, and compacts the log until they do.
    /// Followers may still need the applied entries, so these go in several steps.
    pub(super) fn make_space(&mut self, write: BulkWrite, bytes: usize) -> Result<()> {
        let unwritten = &self.raw.raft.raft_log.unstable;
        let entries = unwritten.entries_size + ENTRY_OVERHEAD_BYTES * unwritten.entries.len();
        let snapshot = unwritten
            .snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.data.len());
        let bytes = (bytes + entries + snapshot) as u64;
        let mut checked = self.storage().store().check_space(write, bytes);
        for kept_eighths in [4, 2, 0] {
            if !checked
                .as_ref()
                .is_err_and(|e| e.kind() == ErrorKind::StorageFull)
            {
                break;
            }
            let compacted = self.compact(self.applied_entries() * kept_eighths / 8);
            if compacted.inspect_err(|e| self.fuse.stop(e))? {
                checked = self.storage().store().wait_for_space(write, bytes);
            }
        }
        checked
    }

    pub(super) fn snapshot_and_compact(&mut self) -> Result<()> {
        if self.may_snapshot() && self.needs_snapshot.swap(false, Ordering::Relaxed) {
            let created = self
                .applier
                .create_snapshot(self.raw.store(), &self.members);
            self.pause_snapshots_if_full(created)?;
        }
        // An imported log can begin at index 1. A joining node would then get entries in place of
        // the snapshot that names the members.
        if self.storage().log_range().start == 1
            || self.applied_entries() > self.kept_entries.saturating_mul(2)
        {
            self.compact(self.kept_entries)?;
        } else if self.may_outgrow_disk() {
            self.compact(self.applied_entries() / 2)?;
        }
        Ok(())
    }

    fn may_outgrow_disk(&mut self) -> bool {
        if self.applied_bytes < self.next_space_check.max(CHECK_BYTES_MIN) {
            return false;
        }
        self.next_space_check = self.applied_bytes + CHECK_BYTES_MIN;
        self.storage().store().may_outgrow_disk(self.applied_bytes)
    }

    fn applied_entries(&self) -> u64 {
        (self.raw.raft.raft_log.applied + 1).saturating_sub(self.storage().log_range().start)
    }

    /// Returns whether the node can create a snapshot now. It cannot while the machine's data is
    /// ahead of the applied entries, because the configuration at that index is unknown.
    fn may_snapshot(&self) -> bool {
        let applied = self.raw.raft.raft_log.applied;
        applied > 0 && self.applier.index <= applied && self.ticks >= self.next_snapshot_tick
    }

    /// Postpones snapshots by an election timeout if the disk was full, because each attempt
    /// encodes the whole state.
    fn pause_snapshots_if_full(&mut self, result: Result<()>) -> Result<()> {
        let id = self.raw.raft.id;
        if !unless_full(
            result.inspect_err(|e| log::warn!("node {id} cannot store its state: {e}")),
        )? {
            self.next_snapshot_tick = self.ticks + self.raw.raft.election_timeout() as u64;
        }
        Ok(())
    }

    /// Deletes all but `kept` applied entries, or those that the last snapshot covers if no new one
    /// fits. Returns whether the log is shorter.
    fn compact(&mut self, kept: u64) -> Result<bool> {
        if self.may_snapshot() {
            (self.applied_bytes, self.next_space_check) = (0, 0);
            let recorded = self.applier.record_applied(self.raw.store(), &self.members);
            self.pause_snapshots_if_full(recorded)?;
        }
        let (storage, applied) = (self.raw.store(), self.raw.raft.raft_log.applied);
        let to = (applied + 1)
            .saturating_sub(kept)
            .max(2)
            .min(storage.applied_index() + 1);
        if to <= storage.log_range().start {
            return Ok(false);
        }
        log::debug!("node {} compacts its log to {to}", self.raw.raft.id);
        storage.compact(to).map(|()| true)
    }
}
