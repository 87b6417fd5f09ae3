//! The thread of the state machine, and the thread that writes its snapshots.

use std::sync::{Arc, mpsc};

use raft::GetEntriesContext;

use crate::apply::applier::Applier;
use crate::apply::applier::snapshots::SnapshotJob;
use crate::consensus::peer::{Committed, SnapshotOutcome};
use crate::host::apply_queue::{ApplyQueue, Task};
use crate::host::mailbox::Event;
use crate::host::shared::Shared;
use crate::model::error::{Error, Result};
use crate::model::identity;
use crate::model::log_store::LogStore;
use crate::model::state_machine::StateMachine;

/// Bytes of entries read from the log at once.
pub(crate) const READ_BYTES: u64 = 4 << 20;

/// Work for the snapshot thread.
pub(crate) enum Job {
    Snapshot(SnapshotJob),
    /// Remove the entries before this index.
    Compact(u64),
    /// Record that this node is no longer a member.
    Removed,
    /// Record that the state has diverged at this index.
    Diverged(u64),
}

pub(crate) struct ApplyThread<S: LogStore, M: StateMachine> {
    pub applier: Applier<S, M>,
    pub queue: Arc<ApplyQueue<M>>,
    pub shared: Arc<Shared>,
    pub jobs: mpsc::Sender<Job>,
}

impl<S: LogStore, M: StateMachine> ApplyThread<S, M> {
    /// Runs until the queue is closed.
    ///
    /// # Errors
    /// The node must stop.
    pub(crate) fn run(&mut self) -> Result<()> {
        while let Some(task) = self.queue.next() {
            match task {
                Task::Apply(committed) => self.apply(&committed)?,
                Task::Reread { low, high, rest } => self.apply_range(low, high, rest)?,
                Task::Restore => {
                    self.applier.restore()?;
                    self.shared.forwarder.restored();
                    self.send(Event::Restored(self.applier.applied()));
                }
                Task::Query(query, permit) => {
                    query(self.applier.machine());
                    drop(permit);
                }
                Task::Snapshot => self.snapshot(),
            }
        }
        Ok(())
    }

    fn apply(&mut self, committed: &Committed) -> Result<()> {
        let mut applied = self.applier.apply(committed)?;
        let mut ended = self
            .shared
            .pending
            .remove_applied(&committed.requests, &mut applied);
        ended.extend(self.shared.forwarder.find(committed, &applied));
        // Before the responses: a read that follows one must find its index applied.
        self.send(Event::Applied(applied));
        for (respond, result) in ended {
            respond(result);
        }
        for digest in self.applier.take_digests() {
            self.shared.report_digest(digest);
        }
        if let Some(checkpoint) = self.applier.take_checkpoint()? {
            self.send(Event::Checkpoint(checkpoint));
        }
        Ok(())
    }

    /// Applies the entries `[low, high)` from the log, with the changes and requests in `rest`.
    fn apply_range(&mut self, mut low: u64, high: u64, mut rest: Committed) -> Result<()> {
        while low < high && !self.applier.is_overtaken() {
            let (store, context) = (self.applier.store(), GetEntriesContext::empty(false));
            let read = store.entries(low, high, READ_BYTES, context);
            if store.first_index()? > low {
                self.applier.overtake();
                return Ok(());
            }
            let entries = read?;
            let Some(last) = entries.last() else {
                return Err(Error::format("log", format!("no entry {low}")));
            };
            low = last.index + 1;
            let count = rest.requests.partition_point(|(index, _)| *index < low);
            let later = Committed {
                changes: rest.changes.split_off(&low),
                requests: rest.requests.split_off(count),
                ..Committed::default()
            };
            let mut next = std::mem::replace(&mut rest, later);
            next.entries = entries;
            self.apply(&next)?;
        }
        Ok(())
    }

    /// Freezes the state for a snapshot.
    fn snapshot(&mut self) {
        match self.applier.snapshot() {
            // Refused once the snapshot thread has stopped the node.
            Ok(Some(job)) => drop(self.jobs.send(Job::Snapshot(job))),
            Ok(None) => self.send(Event::SnapshotMade(SnapshotOutcome::Skipped)),
            Err(e) => {
                log::warn!("snapshot postponed: {e}");
                self.send(Event::SnapshotMade(SnapshotOutcome::Failed));
            }
        }
    }

    fn send(&self, event: Event) {
        // Refused once the node has stopped.
        self.shared.mailbox.send(event);
    }
}

/// Writes snapshots and compacts the log until all senders of jobs are gone.
pub(crate) fn run_jobs<S: LogStore>(
    store: &S,
    jobs: &mpsc::Receiver<Job>,
    shared: &Shared,
) -> Result<()> {
    for job in jobs {
        match job {
            Job::Compact(to) => match store.compact(to) {
                Err(e) if e.is_fatal() => return Err(e.into()),
                Err(e) => log::warn!("log not compacted to {to}: {e}"),
                Ok(()) => {}
            },
            Job::Removed => identity::update(store, |of| of.removed = true)?,
            Job::Diverged(index) => identity::update(store, |of| of.diverged = index)?,
            Job::Snapshot(job) => {
                let index = job.index();
                let made = job.run(store);
                if let Err(e) = &made {
                    log::warn!("no snapshot at {index}: {e}");
                }
                let made = made.map_or(SnapshotOutcome::Failed, |()| SnapshotOutcome::Stored);
                shared.mailbox.send(Event::SnapshotMade(made));
            }
        }
    }
    Ok(())
}
