//! The conduct of a node whose disk is full.
//!
//! raft-rs cannot continue without the write of a Ready, so the node asks for disk space before
//! entries or a snapshot reach it. The node also measures its space at each tick, and reports the
//! result in its messages.

use raft::eraftpb::{Message, MessageType};
use raft::{Raft, StateRole};

use super::envelope::SpaceFor;
use super::machine::StateMachine;
use super::shortage::Shortage;
use super::state::{AppliedState, is_full};
use crate::error::Result;
use crate::log::batch::{are_bulk, entries_len};
use crate::rocks::space::rule::BulkWrite;
use crate::storage::RaftMachineStorage;

/// The most that an entry takes in a write besides its data.
const ENTRY_OVERHEAD_BYTES: usize = 80;

/// The bytes of proposals for which a node needs space in order to lead.
const LEAD_BYTES_MIN: u64 = 1 << 20;
/// The same after a refusal. A command that fits on no disk must not disqualify every node.
const LEAD_BYTES_MAX: u64 = 16 << 20;

/// The copies of a received snapshot with data in the store: its file, the restored data, and
/// RocksDB's compaction of that data.
const RESTORE_COPIES: u64 = 3;

/// The free disk space of this node.
///
/// Invariant: after a refusal, the node reports space only once a write of that size fits. The lead
/// therefore does not return to it, and its leader does not send the same entries over and over.
#[derive(Default)]
pub(super) struct Space {
    free: SpaceFor,
    /// The report in the last heartbeat.
    pub of_leader: SpaceFor,
    refused_proposal_bytes: u64,
    refused_entry_bytes: u64,
    /// The space that the last received snapshot has lacked.
    shortage: Shortage,
    is_measured: bool,
    /// The ticks in a row without space for proposals.
    short_ticks: usize,
}

impl Space {
    pub(super) fn free(&self) -> SpaceFor {
        self.free
    }

    /// Returns whether compactions have made no space for proposals within an election timeout.
    pub(super) fn stays_short(&self, raft: &Raft<RaftMachineStorage>) -> bool {
        self.short_ticks >= raft.election_timeout()
    }

    pub(super) fn tick(&mut self, raft: &Raft<RaftMachineStorage>) {
        self.shortage
            .tick(raft.store().store(), raft.election_timeout());
        self.is_measured = false;
        if self.free < SpaceFor::Proposals {
            self.short_ticks += 1;
        }
    }

    /// Measures the space once per tick, and compacts the log if the node's role needs more.
    pub(super) fn measure(
        &mut self,
        raft: &Raft<RaftMachineStorage>,
        state: &mut AppliedState<impl StateMachine>,
    ) -> Result<()> {
        if std::mem::replace(&mut self.is_measured, true) {
            return Ok(());
        }

        let refused = self
            .refused_proposal_bytes
            .clamp(LEAD_BYTES_MIN, LEAD_BYTES_MAX);
        let bytes = refused.max(self.refused_entry_bytes);
        let to_lead = if raft.state == StateRole::Leader || self.of_leader < SpaceFor::Proposals {
            state.make_space(BulkWrite::Proposal, bytes)
        } else {
            raft.store().store().check_space(BulkWrite::Proposal, bytes)
        };

        // A leader also has to create the snapshots for its followers.
        let can_lead = fits(to_lead)? && !state.shortage.exists();
        if self.shortage.is_paused() {
            self.free = SpaceFor::Votes;
        } else if can_lead {
            self.free = SpaceFor::Proposals;
            self.refused_proposal_bytes = 0;
            self.refused_entry_bytes = 0;
            self.short_ticks = 0;
        } else if fits(state.make_space(BulkWrite::Entries, self.refused_entry_bytes))? {
            self.free = SpaceFor::Entries;
            self.refused_entry_bytes = 0;
        } else {
            self.free = SpaceFor::Votes;
        }
        Ok(())
    }

    /// Makes space for `bytes` after the unwritten log.
    ///
    /// # Errors
    /// As [`AppliedState::make_space`].
    pub(super) fn admit(
        &mut self,
        raft: &Raft<RaftMachineStorage>,
        state: &mut AppliedState<impl StateMachine>,
        write: BulkWrite,
        bytes: u64,
    ) -> Result<()> {
        let made = state.make_space(write, bytes + unwritten_bytes(raft));
        if let Err(error) = &made {
            match write {
                BulkWrite::Proposal => self.refused_proposal_bytes = bytes,
                BulkWrite::Entries => {
                    self.refused_entry_bytes = self.refused_entry_bytes.max(bytes);
                    self.free = SpaceFor::Votes;
                }
                BulkWrite::Snapshot => {
                    log::warn!("node {} drops a snapshot: {error}", raft.id);
                    self.shortage.record(bytes);
                }
            }
        }
        made
    }

    /// Returns whether the store has space for the contents of a message.
    pub(super) fn admit_message(
        &mut self,
        raft: &Raft<RaftMachineStorage>,
        state: &mut AppliedState<impl StateMachine>,
        message: &Message,
    ) -> Result<bool> {
        let entries = &message.entries;
        let (write, bytes) = match message.get_msg_type() {
            MessageType::MsgAppend if are_bulk(entries) => {
                (BulkWrite::Entries, entries_len(entries) as u64)
            }
            MessageType::MsgPropose if are_bulk(entries) => {
                (BulkWrite::Proposal, entries_len(entries) as u64)
            }
            // raft-rs ignores a further copy of a snapshot.
            MessageType::MsgSnapshot
                if message.get_snapshot().get_metadata().index > raft.raft_log.committed =>
            {
                let copies = if state.applier.is_in_store() {
                    RESTORE_COPIES
                } else {
                    1
                };
                (
                    BulkWrite::Snapshot,
                    copies * message.get_snapshot().data.len() as u64,
                )
            }
            _ => return Ok(true),
        };
        fits(self.admit(raft, state, write, bytes))
    }
}

/// Returns false after a refusal for lack of space, which has changed nothing.
fn fits(result: Result<()>) -> Result<bool> {
    if is_full(&result) {
        return Ok(false);
    }
    result.map(|()| true)
}

fn unwritten_bytes(raft: &Raft<RaftMachineStorage>) -> u64 {
    let unwritten = &raft.raft_log.unstable;
    let entries = unwritten.entries_size + ENTRY_OVERHEAD_BYTES * unwritten.entries.len();
    let snapshot = raft.snap().map_or(0, |snapshot| snapshot.data.len());
    (entries + snapshot) as u64
}
