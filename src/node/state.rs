//! The applied state of a node: its machine and members, their snapshots, and the compactions that
//! these allow. A lack of disk space postpones a snapshot, and never stops the node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft::eraftpb::{ConfState, Entry};

use super::applier::Applier;
use super::machine::StateMachine;
use super::options::NodeConfig;
use super::retention::{RUNS_PER_FLOOR, Retention};
use super::shortage::Shortage;
use crate::error::{ErrorKind, Result};
use crate::log::batch::entries_len;
use crate::rocks::space::rule::BulkWrite;
use crate::storage::{RaftMachineStorage, SnapshotRequest};

/// The bytes of applied entries between two looks at the free disk space.
const CHECK_BYTES: u64 = 1 << 20;

/// The result of the entries up to `index`.
///
/// Invariant: the stored configuration is the one at the stored applied index, and a restart can
/// bring the machine to that index.
pub(super) struct AppliedState<M> {
    storage: RaftMachineStorage,
    pub applier: Applier<M>,
    /// The stored configuration can be older.
    pub members: ConfState,
    index: u64,
    retention: Retention,
    /// Set by the store when a follower needs a newer snapshot, as each new node does.
    needs_snapshot: Arc<AtomicBool>,
    election_ticks: usize,
    /// The space that the last snapshot of this node has lacked.
    pub shortage: Shortage,
    /// The bytes of the entries that were applied since the last compaction.
    new_bytes: u64,
    /// The value of `new_bytes` at the last look at the free disk space.
    checked_bytes: u64,
}

impl<M: StateMachine> AppliedState<M> {
    /// Begins at the stored applied index, which the machine has reached.
    pub(super) fn new(
        storage: &RaftMachineStorage,
        config: &NodeConfig,
        applier: Applier<M>,
    ) -> Result<Self> {
        let needs_snapshot = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&needs_snapshot);
        let producer = move |_: SnapshotRequest| flag.store(true, Ordering::Relaxed);
        storage.set_snapshot_producer(Some(Arc::new(producer)));
        storage.trust_conf_states();

        Ok(AppliedState {
            storage: storage.clone(),
            applier,
            members: storage.conf_state(),
            index: storage.applied_index(),
            retention: measure_log(storage, config)?,
            needs_snapshot,
            election_ticks: config.raft.election_tick,
            shortage: Shortage::default(),
            new_bytes: 0,
            checked_bytes: 0,
        })
    }

    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) fn tick(&mut self) {
        self.shortage
            .tick(self.storage.store(), self.election_ticks);
    }

    /// Applies the next entries. Only the last may be a change, which `members` already includes.
    pub(super) fn apply(
        &mut self,
        entries: &[Entry],
        on_output: impl FnMut(&Entry, M::Output),
    ) -> Result<()> {
        self.applier
            .apply(&self.storage, entries, &self.members, on_output)?;

        for entry in entries {
            let bytes = entries_len(std::slice::from_ref(entry)) as u64;
            self.retention.add(entry.index + 1, bytes);
            self.new_bytes += bytes;
            self.index = entry.index;
        }
        Ok(())
    }

    /// Continues from a received snapshot, which the store has installed.
    pub(super) fn restore(&mut self) -> Result<()> {
        self.applier.restore(&self.storage)?;
        self.members = self.storage.conf_state();
        self.index = self.storage.applied_index();
        self.retention.compacted(self.index + 1);
        Ok(())
    }

    /// Creates a snapshot and compacts the log, as far as these are due. `needed` returns the first
    /// entry that a follower needs.
    pub(super) fn maintain(&mut self, needed: impl Fn() -> Option<u64>) -> Result<()> {
        // raft-rs asks again as long as a follower needs one.
        if self.needs_snapshot.swap(false, Ordering::Relaxed) && self.may_snapshot() {
            let created = self.applier.create_snapshot(&self.storage, &self.members);
            self.pause_if_full(created)?;
        }

        if let Some(first) = self.retention.due(self.applier.size, &needed) {
            self.compact(first)?;
        } else if self.may_outgrow_disk() {
            // A follower that lost its entries would need the snapshot that hardly fits.
            let half = self.retention.first_within(self.retention.bytes() / 2);
            self.compact(half.min(needed().unwrap_or(half)))?;
        } else if self.storage.log_range().start == 1 {
            // An imported log can begin at index 1. A joining node would then get entries in place
            // of the snapshot that names the members.
            self.compact(2)?;
        }
        Ok(())
    }

    /// Compacts the log until a write fits. Followers may still need the applied entries, so these
    /// go in several steps.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`] if the write does not fit, and the errors of a compaction.
    pub(super) fn make_space(&mut self, write: BulkWrite, bytes: u64) -> Result<()> {
        let mut checked = self.storage.store().check_space(write, bytes);
        for kept_quarters in [2, 1, 0] {
            if !is_full(&checked) {
                break;
            }

            let kept_bytes = self.retention.bytes() * kept_quarters / 4;
            if self.compact(self.retention.first_within(kept_bytes))? {
                checked = self.storage.store().wait_for_space(write, bytes);
            }
        }
        checked
    }

    fn may_outgrow_disk(&mut self) -> bool {
        if self.new_bytes < self.checked_bytes + CHECK_BYTES {
            return false;
        }
        self.checked_bytes = self.new_bytes;
        self.storage.store().may_outgrow_disk(self.new_bytes)
    }

    /// Returns whether the node can create a snapshot now. It cannot while the machine's data is
    /// ahead of the applied entries, because the configuration at that index is unknown.
    fn may_snapshot(&self) -> bool {
        self.index > 0 && self.applier.index <= self.index && !self.shortage.is_paused()
    }

    /// Records the result of an attempt to store the state.
    fn pause_if_full(&mut self, result: Result<()>) -> Result<()> {
        match result {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                log::warn!(
                    "the state at index {} cannot be stored: {error}",
                    self.index
                );
                // The rest of the state has an unknown size.
                self.shortage.record(self.applier.encoded_bytes / 8 * 9);
                Ok(())
            }
            Err(error) => Err(error),
            Ok(()) => {
                self.shortage = Shortage::default();
                Ok(())
            }
        }
    }

    /// Deletes the entries before `first`, or those that the last snapshot covers if no new one
    /// fits. Returns whether the log is shorter.
    fn compact(&mut self, first: u64) -> Result<bool> {
        self.new_bytes = 0;
        self.checked_bytes = 0;
        if self.may_snapshot() && self.storage.applied_index() < self.index {
            let recorded = self.applier.record_applied(&self.storage, &self.members);
            self.pause_if_full(recorded)?;
        }

        let first = first.min(self.storage.applied_index() + 1);
        let is_shorter = first > self.storage.log_range().start;
        if is_shorter {
            log::debug!("the log is compacted to index {first}");
            self.storage.compact(first)?;

            // Durable data needs no snapshot, and no follower can continue from one before the log.
            if let Some(stored) = self.storage.snapshot_metadata()
                && stored.index + 1 < first
            {
                self.storage.discard_snapshot(stored.index)?;
            }
        }
        self.retention.compacted(self.storage.log_range().start);
        Ok(is_shorter)
    }
}

/// Returns whether a call was refused for lack of space, and has changed nothing.
pub(super) fn is_full(result: &Result<()>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::StorageFull)
}

/// Counts the entries that earlier starts have applied, by the store's estimates of their sizes.
fn measure_log(storage: &RaftMachineStorage, config: &NodeConfig) -> Result<Retention> {
    let mut first = storage.log_range().start;
    let end = storage.applied_index() + 1;
    let run_len = end.saturating_sub(first).div_ceil(RUNS_PER_FLOOR);

    let mut retention = Retention::new(config.kept_bytes, config.kept_entries, first);
    while first < end {
        let run_end = end.min(first + run_len);
        let bytes = storage
            .store()
            .entry_bytes(storage.group_id(), first..run_end)?;
        retention.add(run_end, bytes.max(1));
        first = run_end;
    }
    Ok(retention)
}
