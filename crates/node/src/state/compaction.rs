//! The compaction of the log, and the snapshots that it needs.
//!
//! The log can be compacted only up to the stored applied index, so a compaction first raises that
//! index, which may take a snapshot. If a job writes that snapshot, the compaction is completed
//! once the snapshot is stored. If the snapshot does not fit, the node meanwhile deletes only the
//! entries up to the applied index that is already stored.
//!
//! The [policy](crate::space::policy) decides when to compact, and how far.

use raft::Raft;
use raft_rocks::{BulkWrite, RaftMachineStorage};

use super::AppliedState;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::StateMachine;
use crate::machine::applier::snapshot_metadata;
use crate::replication::followers::Followers;
use crate::snapshot::producer::{EndedJob, WantedBy};
use crate::space::policy::{Compaction, Facts};
use crate::space::reclaim::Step;

impl<M: StateMachine> AppliedState<M> {
    /// Creates a snapshot if a follower, a backup or the application needs one, and compacts the
    /// log if due.
    pub(crate) fn snapshot_and_compact(
        &mut self,
        raft: &mut Raft<RaftMachineStorage>,
        followers: &mut Followers,
    ) -> Result<()> {
        // A snapshot that is being sent keeps its disk space, so a new snapshot may have to wait.
        self.snapshots
            .record_open_transfer(followers.has_open_snapshot());
        self.snapshots.end_served_request();

        // Skip the call after a requested job, because a compaction or a further job could discard
        // its snapshot.
        let ended_job = self.snapshots.take_ended_job();
        if ended_job != Some(EndedJob::Unseen) {
            self.begin_wanted_snapshot()?;

            let has_job_ended = ended_job.is_some();
            self.compact_if_due(has_job_ended, || followers.first_needed_index(raft))?;
        }
        followers.notice_compaction(raft);

        // A stalled transfer must not hold the disk space that a new snapshot needs.
        if self.snapshots.is_postponed_for_transfer() {
            followers.close_stalled_snapshots(raft);
        }

        self.discard_expired_snapshot()?;
        let is_job_running = self.snapshots.job_index().is_some();
        let is_working = || is_job_running || followers.has_progressing_transfer(raft);
        self.snapshots.permit.return_if_idle(is_working);
        Ok(())
    }

    fn begin_wanted_snapshot(&mut self) -> Result<()> {
        let Some(wanted_by) = self.snapshots.take_demand() else {
            return Ok(());
        };
        let state_bytes = self.applier.size.bytes;
        if !self.may_snapshot() || self.snapshots.postpone_for_transfer(state_bytes) {
            return Ok(());
        }

        if self.try_begin_snapshot()? && wanted_by == WantedBy::Follower {
            self.snapshots.permit.await_transfer();
        }
        Ok(())
    }

    /// Deletes a snapshot of data in the store that nobody has [used](crate::snapshot::unused) for a
    /// while. That takes a sync, so it needs a permit.
    fn discard_expired_snapshot(&mut self) -> Result<()> {
        if let Some(index) = self.unused_snapshot.expired_index(self.election_ticks)
            && self.snapshots.permit.take()
        {
            self.unused_snapshot = Default::default();
            self.storage.discard_snapshot(index)?;
        }
        Ok(())
    }

    /// Makes the compaction that the policy asks for, if any.
    ///
    /// `first_needed` returns the index of the first entry that a follower still needs.
    fn compact_if_due(
        &mut self,
        has_job_ended: bool,
        first_needed: impl Fn() -> Option<u64>,
    ) -> Result<()> {
        let store = self.storage.store();

        // Data in the store may have grown since its last snapshot.
        let mut snapshot_bytes = self.applier.size.bytes;
        if self.applier.is_in_store() {
            snapshot_bytes = snapshot_bytes.max(self.row_sizes.equal_share(store));
        }

        let facts = Facts {
            first_index: self.storage.log_range().start,
            state: self.applier.size,
            snapshot_bytes,
            is_job_running: self.snapshots.job_index().is_some(),
            has_job_ended,
            has_backups: self.snapshots.has_backups(),
        };
        let snapshot_fits = |bytes| store.check_space(BulkWrite::Snapshot, bytes).is_ok();

        match self.policy.take_due(facts, first_needed, snapshot_fits) {
            Some(Compaction::Begin { first_index }) => self.compact(first_index),
            Some(Compaction::Complete { first_index }) => self.delete_entries(first_index),
            None => Ok(()),
        }
    }

    /// Checks that a write of `bytes` fits on the disk. If not, compacts the log as far as the
    /// [reclaim](crate::space::reclaim) allows, so that a later attempt can succeed.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`] if the write does not fit, and the errors of a compaction.
    pub(crate) fn check_space_or_reclaim(&mut self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.check_space_or_step(write, bytes, Step::Half)
    }

    /// Like [`check_space_or_reclaim`](Self::check_space_or_reclaim), with the step that begins a
    /// series.
    fn check_space_or_step(
        &mut self,
        write: BulkWrite,
        bytes: u64,
        first_step: Step,
    ) -> Result<()> {
        let store = self.storage.store();
        let space_check = store.check_space(write, bytes).map_err(Error::from);
        if is_storage_full(&space_check)
            && let Some(step) = self.reclaim.record_refusal(first_step)
        {
            self.compact(self.policy.first_index_after(step, self.index))?;
            self.reclaim
                .record_step(self.storage.store(), write, bytes, step);
        }
        space_check
    }

    /// Compacts the log before the disk is full enough to refuse a proposal, if entries are kept
    /// only for members that are not [essential](crate::replication::catch_up): members that lag,
    /// and that no majority needs. The space of a compaction takes a while to return, and such a
    /// member must not hold up the group.
    pub(crate) fn reclaim_ahead(&mut self) -> Result<()> {
        let drop_bytes = self.storage.store().recent_space().proposal_drop_bytes;
        let Some(bytes) = self.policy.lookahead_bytes(drop_bytes) else {
            return Ok(());
        };
        if self.is_known_to_fit(bytes) {
            return Ok(());
        }

        // Check the space for an imagined proposal, whose refusal is no error.
        let first_step = self.policy.first_step_ahead(self.applier.size.bytes);
        match self.check_space_or_step(BulkWrite::Proposal, bytes, first_step) {
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
            result => result,
        }
    }

    /// Returns whether a lack of space may end once RocksDB has compacted the machine's rows.
    ///
    /// That can take several election timeouts. A handover would not help meanwhile, because the
    /// other members are about to need such a compaction too.
    pub(crate) fn awaits_compaction_of_rows(&self) -> bool {
        self.applier.is_in_store() && self.reclaim.is_under_way()
    }

    /// Deletes all applied entries, whether a follower needs them or not.
    #[cfg(feature = "internal")]
    pub(crate) fn compact_all(&mut self) -> Result<()> {
        // An earlier job would prevent a snapshot at the current index.
        self.wait_for_job()?;
        self.compact(self.index + 1)?;

        self.wait_for_job()?;
        self.delete_entries(self.index + 1)
    }

    /// Deletes the entries before the index `first`.
    ///
    /// A restart needs all entries after the stored applied index, so the call first tries to raise
    /// that index. If that is impossible now, it deletes only the entries up to that index.
    fn compact(&mut self, first: u64) -> Result<()> {
        self.policy.record_attempt();

        if self.may_snapshot() {
            let is_raised = self
                .applier
                .try_store_applied_index(&self.storage, &self.members)?;
            if !is_raised {
                // Only a snapshot can raise the index. If this compaction can do without that, the
                // snapshot should not compete for disk space with one that is being sent.
                let is_snapshot_required = first > self.storage.applied_index() + 1;
                let state_bytes = self.applier.size.bytes;
                if is_snapshot_required || !self.snapshots.postpone_for_transfer(state_bytes) {
                    self.try_begin_snapshot()?;
                }
            }
        }
        self.delete_entries(first)
    }

    /// Deletes the entries before the index `first` that neither a restart nor the snapshot of a
    /// running job needs. Also discards the stored snapshot if the entry after it is deleted.
    fn delete_entries(&mut self, first: u64) -> Result<()> {
        let mut first = first.min(self.storage.applied_index() + 1);
        if let Some(job_index) = self.snapshots.job_index() {
            first = first.min(job_index + 1);
        }

        if first > self.storage.log_range().start {
            log::debug!("the log is compacted to index {first}");

            // No follower and no backup can use a snapshot that the log no longer continues. This
            // happens only with durable data, which a restart need not restore.
            let mut outdated = self.storage.snapshot_metadata();
            outdated = outdated.filter(|snapshot| snapshot.index + 1 < first);
            if outdated.is_some() {
                self.snapshots.give_up_ready_backups();
            }

            // This does not wait for the pending syncs, which a host would do once per group.
            self.storage.batch().compact(first).write_unsynced()?;
            if let Some(snapshot) = outdated {
                self.storage.discard_snapshot(snapshot.index)?;
            }
        }

        self.policy
            .record_compaction(self.storage.log_range().start);
        Ok(())
    }

    /// Returns whether the node can begin a snapshot now: it has an applied state, and neither a
    /// back-off nor a job is running. After a start, external data can be ahead of the applied
    /// entries. That prevents a snapshot too, because the configuration at its index is unknown.
    fn may_snapshot(&self) -> bool {
        self.index > 0 && self.applier.index <= self.index && self.snapshots.may_begin()
    }

    /// Begins a snapshot of the current state, unless the node's host has too many in progress.
    /// Returns whether it has begun. The caller must have checked `may_snapshot`.
    fn try_begin_snapshot(&mut self) -> Result<bool> {
        if !self.snapshots.permit.take() {
            return Ok(false);
        }

        let term = self.storage.term_at(self.index)?;
        let metadata = snapshot_metadata(self.index, term, &self.members);
        self.snapshots
            .begin(metadata, &mut self.applier, &mut self.metrics)?;
        Ok(true)
    }
}

/// Returns whether a call was refused for lack of space, and has changed nothing.
pub(crate) fn is_storage_full(result: &Result<()>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::StorageFull)
}
