//! The snapshots that a node creates of its own state.
//!
//! If the machine can freeze its state, a [`SnapshotJob`] writes the snapshot, and the node stores
//! it once the job has finished. Any other machine writes its snapshot at once.
//!
//! A snapshot that does not fit never stops the node. It is postponed by a [`SnapshotBackoff`].

use raft::eraftpb::SnapshotMetadata;
use raft_rocks::{BulkWrite, RaftMachineStorage};

use super::backup::{Backup, Holds, has_usable_snapshot};
use super::demand::SnapshotDemand;
use super::job::SnapshotJob;
use super::permit::SnapshotPermit;
use super::streams::{Attempt, NewSnapshot};
use crate::error::{Error, ErrorKind, Result};
use crate::machine::StateMachine;
use crate::machine::applier::Applier;
use crate::metrics::handles::NodeMetrics;
use crate::space::backoff::SnapshotBackoff;

/// The demand for new snapshots, and the work on the next one.
///
/// Invariant: at most one job runs, and no compaction deletes an entry after
/// [its index](Self::job_index).
pub(crate) struct Producer {
    storage: RaftMachineStorage,
    demand: SnapshotDemand,
    holds: Holds,
    job: Option<SnapshotJob>,
    /// The job that has ended, until the work that waited for it is due.
    ended_job: Option<EndedJob>,
    /// The back-off after a snapshot of this node that did not fit on the disk.
    backoff: SnapshotBackoff,
    transfers: Transfers,
    pub permit: SnapshotPermit,
}

/// The effect that a job has after its snapshot is stored.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum EndedJob {
    /// The application has asked for the snapshot, and has yet to see it in the status.
    Unseen,
    /// The compaction that has waited for the snapshot is due.
    Seen,
}

/// The reason for a snapshot, apart from a compaction.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum WantedBy {
    Follower,
    /// The application has requested it, or has begun a backup.
    Application,
}

/// The effect of a leader's transfers on its next snapshot.
#[derive(Default)]
struct Transfers {
    /// Whether one is reading a snapshot, whose replacement would free no disk space.
    has_open_snapshot: bool,
    /// Whether a second snapshot has been found not to fit since the last tick.
    lacks_space: bool,
}

impl Producer {
    /// Creates the producer, and registers it with the storage.
    pub(crate) fn register(storage: &RaftMachineStorage) -> Self {
        Producer {
            storage: storage.clone(),
            demand: SnapshotDemand::register(storage),
            holds: Holds::default(),
            job: None,
            ended_job: None,
            backoff: SnapshotBackoff::default(),
            transfers: Transfers::default(),
            permit: SnapshotPermit::default(),
        }
    }

    /// Advances the back-off, and gives up the backups whose snapshot has to wait for space.
    pub(crate) fn tick(&mut self, election_ticks: usize) {
        self.transfers.lacks_space = false;
        self.backoff.tick(self.storage.store(), election_ticks);
        if self.job.is_none() {
            self.permit.tick();
        }

        if self.backoff.is_waiting() && self.backup_awaits_snapshot() {
            self.holds.give_up();
        }
    }

    /// Returns the index of the stored snapshot, or 0.
    pub(crate) fn stored_index(&self) -> u64 {
        self.storage
            .snapshot_metadata()
            .map_or(0, |snapshot| snapshot.index)
    }

    /// Notes the application's request for a snapshot at `index` or later.
    pub(crate) fn request(&mut self, index: u64) {
        self.demand.request(index);
    }

    /// Ends the application's request if the stored snapshot serves it.
    pub(crate) fn end_served_request(&mut self) {
        if self.demand.is_requested() {
            self.demand.end_served_request(self.stored_index());
        }
    }

    /// Asks for a new snapshot, because the stored one cannot be sent. The machine still has the
    /// state, so the node need not stop.
    pub(crate) fn replace_unreadable(&self, error: &Error) {
        log::error!("the stored snapshot cannot be sent, and will be replaced: {error}");
        self.demand.set_needed_by_follower(true);
    }

    /// Returns who wants a snapshot, and forgets the need of a follower.
    pub(crate) fn take_demand(&mut self) -> Option<WantedBy> {
        if self.demand.take_need_of_follower() {
            Some(WantedBy::Follower)
        } else if self.demand.is_requested() || self.backup_awaits_snapshot() {
            Some(WantedBy::Application)
        } else {
            None
        }
    }

    /// Returns whether the application waits for a snapshot, or has a backup that needs one.
    pub(crate) fn is_wanted_by_application(&self) -> bool {
        self.demand.is_requested() || self.holds.exist()
    }

    pub(crate) fn begin_backup(&mut self, is_external: bool) -> Backup {
        self.holds.begin(&self.storage, is_external)
    }

    /// Returns whether a backup needs the stored snapshot or the next one, and the log after it.
    pub(crate) fn has_backups(&self) -> bool {
        self.holds.exist()
    }

    fn backup_awaits_snapshot(&self) -> bool {
        self.holds.exist() && !has_usable_snapshot(&self.storage)
    }

    /// Makes the backups fail that rely on the stored snapshot. Call it before a compaction deletes
    /// the entry after that snapshot.
    pub(crate) fn give_up_ready_backups(&mut self) {
        if has_usable_snapshot(&self.storage) {
            self.holds.give_up();
        }
    }

    /// Records whether a transfer to a follower is reading a snapshot.
    pub(crate) fn record_open_transfer(&mut self, has_open_snapshot: bool) {
        self.transfers.has_open_snapshot = has_open_snapshot;
    }

    /// Postpones a snapshot of `state_bytes` until the next tick if it would leave too little space
    /// for proposals, next to the one that a transfer keeps open. Returns whether it is postponed.
    pub(crate) fn postpone_for_transfer(&mut self, state_bytes: u64) -> bool {
        if self.transfers.has_open_snapshot && !self.transfers.lacks_space {
            let store = self.storage.store();
            let fits = store.would_accept(BulkWrite::Proposal, state_bytes);
            self.transfers.lacks_space = !fits;
        }
        self.is_postponed_for_transfer()
    }

    /// Returns whether a transfer has held up a new snapshot since the last tick.
    pub(crate) fn is_postponed_for_transfer(&self) -> bool {
        self.transfers.has_open_snapshot && self.transfers.lacks_space
    }

    /// Returns whether the space for a refused snapshot was still missing at the last check.
    pub(crate) fn lacks_space(&self) -> bool {
        self.backoff.lacks_space()
    }

    /// Returns whether neither a back-off nor a job is running.
    pub(crate) fn may_begin(&self) -> bool {
        !self.backoff.is_waiting() && self.job.is_none()
    }

    /// Starts a job if the machine can freeze its state, and otherwise stores a snapshot at once.
    /// Discards a redundant snapshot first. The caller must have checked `may_begin`.
    pub(crate) fn begin(
        &mut self,
        metadata: SnapshotMetadata,
        applier: &mut Applier<impl StateMachine>,
        metrics: &mut NodeMetrics,
    ) -> Result<()> {
        self.discard_redundant(applier)?;

        // Start no job while the log has entry 1. That entry must be deleted at once, or a joining
        // node would get the log instead of a snapshot with the members.
        if self.storage.log_range().start > 1
            && let Some(state) = applier.freeze(&self.storage)?
        {
            self.job = Some(SnapshotJob::start(self.storage.clone(), metadata, state)?);
            return Ok(());
        }

        let attempt = Attempt::default();
        let staged = applier.stage_snapshot(&self.storage, &metadata, &attempt);
        self.store(staged, &attempt, applier, metrics)
    }

    /// Returns the index of the snapshot that a job is writing.
    pub(crate) fn job_index(&self) -> Option<u64> {
        self.job.as_ref().map(|job| job.index)
    }

    pub(crate) fn has_finished_job(&self) -> bool {
        self.job.as_ref().is_some_and(SnapshotJob::is_finished)
    }

    /// Makes the running job, if any, end at its next write without a snapshot.
    pub(crate) fn cancel_job(&self) {
        if let Some(job) = &self.job {
            job.attempt.cancel();
        }
    }

    /// Waits for the running job, if any, and stores its snapshot.
    pub(crate) fn wait_for_job(
        &mut self,
        applier: &mut Applier<impl StateMachine>,
        metrics: &mut NodeMetrics,
    ) -> Result<()> {
        let Some(mut job) = self.job.take() else {
            return Ok(());
        };
        let Some(staged) = job.join() else {
            // The job was cancelled.
            return Ok(());
        };

        self.ended_job = Some(if self.demand.is_requested() {
            EndedJob::Unseen
        } else {
            EndedJob::Seen
        });
        self.store(staged, &job.attempt, applier, metrics)
    }

    /// Takes the job that has ended. After an unseen one, the next call returns it again as seen.
    pub(crate) fn take_ended_job(&mut self) -> Option<EndedJob> {
        let ended_job = self.ended_job.take();
        if ended_job == Some(EndedJob::Unseen) {
            self.ended_job = Some(EndedJob::Seen);
        }
        ended_job
    }

    /// Stores the result of an attempt at a snapshot. A full disk is not an error here, but begins
    /// a back-off, which a success resets.
    fn store(
        &mut self,
        staged: Result<NewSnapshot>,
        attempt: &Attempt,
        applier: &mut Applier<impl StateMachine>,
        metrics: &mut NodeMetrics,
    ) -> Result<()> {
        let result = staged.and_then(|snapshot| applier.store_snapshot(&self.storage, snapshot));
        match result {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                log::warn!(
                    "the state at index {} cannot be stored: {error}",
                    applier.index
                );

                // The attempt may have ended before the machine had written its whole state, whose
                // size is unknown. Wait for an eighth more space than the attempt has used.
                let required_bytes = attempt.written_bytes() / 8 * 9;
                self.backoff.record_refusal(required_bytes);
                Ok(())
            }
            Err(error) => Err(error),
            Ok(()) => {
                // raft-rs asks again if this snapshot does not serve its follower.
                self.demand.set_needed_by_follower(false);
                self.backoff = SnapshotBackoff::default();
                metrics.count_snapshot("created");
                Ok(())
            }
        }
    }

    /// Deletes the stored snapshot to free its disk space, if the machine keeps its data in the
    /// store. A restart then does not need the snapshot, and the node can create another.
    pub(crate) fn discard_redundant(&self, applier: &Applier<impl StateMachine>) -> Result<()> {
        match self.storage.snapshot_metadata() {
            Some(snapshot) if applier.is_in_store() => {
                Ok(self.storage.discard_snapshot(snapshot.index)?)
            }
            _ => Ok(()),
        }
    }

    /// Frees the disk space of a redundant snapshot, unless the application still waits for it.
    pub(crate) fn discard_unrequested(
        &self,
        applier: &mut Applier<impl StateMachine>,
    ) -> Result<()> {
        if self.is_wanted_by_application() {
            return Ok(());
        }
        if applier.is_external() {
            return applier.discard_synced_snapshot(&self.storage);
        }
        self.discard_redundant(applier)
    }
}
