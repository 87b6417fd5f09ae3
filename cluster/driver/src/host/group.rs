//! A running group: its replica, its machine, and the work that waits for the host's pools.
//!
//! Invariants:
//! 1. The task, each pool thread that works for the group, and each stream hold the [`Group`]. The
//!    last one syncs and releases the store, on a thread that may block, and then reports the end.
//! 2. The replica is locked only while it computes or reads. Its outputs are carried out
//!    afterwards.
//! 3. The jobs of a queue run one at a time and in order. So a query sees every entry that was
//!    output before it.
//! 4. Waiting entries are applied together: each batch costs a write, and a slow node would fall
//!    behind with one write per entry.
//! 5. After a stop the machine gets no further work, but the identity and finished snapshots are
//!    stored.
//! 6. A restore keeps its place in the machine's queue, but runs in a pool of its own: it cannot
//!    yield its thread.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::mailbox::{Event, Responder};
use super::state::Registration;
use super::worker::catch;
use crate::apply::{Applier, Progress};
use crate::consensus::peer::{Committed, SnapshotOutcome};
use crate::model::{BatchMachine, Error, LogStore, NodeId, RaftId, Result, identity};
use crate::protocol::{Incoming, SnapshotFrame};
use crate::replica::{Action, Input, Refusal, Replica};

/// The time after which a group lets others have its pool thread.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// The queues in which the work of a group waits for the host's pools.
#[derive(Clone, Copy)]
pub(super) enum Queue {
    /// All calls of the state machine: entries, restores, queries, and the starts of snapshots.
    Machine,
    /// The frames of a received snapshot.
    Frames,
    /// Snapshots of the machine, and compactions.
    Store,
    /// Writes of the node's identity.
    Identity,
}

impl Queue {
    /// Returns the name under which a panic of one of its jobs is reported.
    fn name(self) -> &'static str {
        match self {
            Queue::Machine => "the state machine",
            Queue::Frames => "the receiver of a snapshot",
            Queue::Store => "a snapshot or compaction",
            Queue::Identity => "the write of the identity",
        }
    }
}

/// A piece of work in a [`Queue`] of the group `G`.
pub(super) enum Job<G> {
    Apply(Committed),
    Restore,
    Call(Call<G>),
}

type Call<G> = Box<dyn FnOnce(&Arc<G>) -> Result<()> + Send>;

/// The jobs of a queue; `None` unless a thread has been asked to run them.
pub(super) type Jobs<G> = Mutex<Option<VecDeque<Job<G>>>>;

/// A snapshot stream that this node is sending.
pub(super) struct OutgoingStream {
    pub id: u64,
    /// Passes the receiver's responses to the task of the stream. Dropping it ends that task.
    pub responses: mpsc::Sender<SnapshotFrame>,
}

pub(super) struct Group<S: LogStore, M: BatchMachine> {
    pub replica: Mutex<Replica<S, Responder>>,
    pub applier: Mutex<Applier<S, M>>,
    pub incoming: Mutex<Incoming<S>>,
    /// The jobs of each [`Queue`].
    pub queues: [Jobs<Self>; 4],
    /// The outgoing streams, by receiver.
    pub outgoing: Mutex<HashMap<RaftId, OutgoingStream>>,
    /// The last contribution to the metrics of the host.
    #[cfg(feature = "metrics")]
    pub sample: Mutex<crate::metrics::Sample>,
    pub store: S,
    /// This field must be the last one, so that it is dropped after all handles of the store.
    pub registration: Registration,
}

impl<S: LogStore, M: BatchMachine> Group<S, M> {
    /// Carries out the replica's actions in order. Work that may block is only queued.
    pub(super) fn carry_out(self: &Arc<Self>, actions: Vec<Action<Responder>>) {
        let Registration { host, mailbox, .. } = &self.registration;
        let mut congested_receivers = Vec::new();

        for action in actions {
            match action {
                Action::Send(mut envelope) => {
                    // Once a full queue has refused an append, its receiver would reject the later
                    // ones.
                    if congested_receivers.contains(&envelope.packet.to) {
                        let has_content = envelope.packet.remove_appends();
                        if !has_content {
                            continue;
                        }
                    }

                    if let Some(Refusal::Entries { to, .. }) = host.send_for(mailbox, envelope) {
                        congested_receivers.push(NodeId(to));
                    }
                }
                Action::Apply(committed) => {
                    self.enqueue(Queue::Machine, |jobs| match jobs.back_mut() {
                        Some(Job::Apply(earlier)) => earlier.append(committed),
                        _ => jobs.push_back(Job::Apply(committed)),
                    })
                }
                Action::Restore => {
                    self.enqueue(Queue::Machine, |jobs| jobs.push_back(Job::Restore))
                }
                Action::MakeSnapshot => self.call(Queue::Machine, Self::make_snapshot),
                Action::Compact(to) => self.call(Queue::Store, move |group| group.compact(to)),
                Action::DiscardSnapshot(index) => self.call(Queue::Store, move |group| {
                    Ok(group.store.discard_snapshot(index)?)
                }),
                Action::SendSnapshot(message, envelope) => self.send_snapshot(*message, envelope),
                Action::SnapshotFrame(stream, frame, reply) => self.on_frame(stream, frame, reply),
                Action::SaveIdentity(new) => self.call(Queue::Identity, move |group| {
                    identity::save(&group.store, &new)
                }),
                Action::Leadership(leadership) => drop(mailbox.leadership.send_replace(leadership)),
                Action::Membership(new) => {
                    // A stream to a removed member would keep its permit until its timeout.
                    self.outgoing.lock().retain(|id, _| !new.is_retired(*id));
                    mailbox.membership.send_replace(new);
                }
                Action::Respond((sender, permit), result) => {
                    // Release the permit first, because the caller may send its next request at
                    // once.
                    drop(permit);
                    // The send fails if the caller has given up.
                    drop(sender.send(result));
                }
            }
        }
    }

    pub(super) fn jobs(&self, queue: Queue) -> &Jobs<Self> {
        let [machine, frames, store, identity] = &self.queues;
        match queue {
            Queue::Machine => machine,
            Queue::Frames => frames,
            Queue::Store => store,
            Queue::Identity => identity,
        }
    }

    /// Appends a function to a queue. If the function fails or panics, the node stops.
    pub(super) fn call(
        self: &Arc<Self>,
        queue: Queue,
        job: impl FnOnce(&Arc<Self>) -> Result<()> + Send + 'static,
    ) {
        self.enqueue(queue, |jobs| jobs.push_back(Job::Call(Box::new(job))));
    }

    /// Changes the jobs of a queue, and finds a thread for them.
    fn enqueue(self: &Arc<Self>, queue: Queue, add: impl FnOnce(&mut VecDeque<Job<Self>>)) {
        let mut jobs = self.jobs(queue).lock();
        let is_idle = jobs.is_none();
        add(jobs.get_or_insert_default());
        drop(jobs);
        if is_idle {
            self.spawn(queue);
        }
    }

    /// Asks a pool for a thread that runs the jobs of a queue, until its time slice is used up.
    fn spawn(self: &Arc<Self>, queue: Queue) {
        let group = Arc::clone(self);
        let host = &self.registration.host.state;
        let uses_restore_pool = matches!(
            self.jobs(queue).lock().as_ref().and_then(VecDeque::front),
            Some(Job::Restore)
        );
        let pool = match queue {
            _ if uses_restore_pool => &host.restore_pool,
            Queue::Machine => &host.apply_pool,
            Queue::Frames | Queue::Store => &host.snapshot_pool,
            Queue::Identity => &host.control_pool,
        };

        pool.handle.spawn_blocking(move || {
            let started_at = Instant::now();
            while let Some(job) = group.take_job(queue) {
                let needs_other_pool = matches!(job, Job::Restore) != uses_restore_pool;
                if needs_other_pool {
                    let jobs = group.jobs(queue);
                    jobs.lock().get_or_insert_default().push_front(job);
                    return group.spawn(queue);
                }

                group.run_job(queue, job);
                if started_at.elapsed() > TIME_SLICE {
                    return group.spawn(queue);
                }
            }
        });
    }

    /// Removes the first job of a queue, or marks the queue as idle if it has none.
    fn take_job(&self, queue: Queue) -> Option<Job<Self>> {
        let mut jobs = self.jobs(queue).lock();
        jobs.take_if(|jobs| jobs.is_empty());
        jobs.as_mut()?.pop_front()
    }

    /// Runs a job, and stops the node if the job fails or panics. A stopped node discards the jobs
    /// of its machine and the received frames.
    fn run_job(self: &Arc<Self>, queue: Queue, job: Job<Self>) {
        let mailbox = &self.registration.mailbox;
        let is_discarded = mailbox.is_closed() && matches!(queue, Queue::Machine | Queue::Frames);

        let result = catch(queue.name(), || match job {
            _ if is_discarded => Ok(()),
            Job::Apply(committed) => self.apply(committed),
            Job::Restore => self.restore(),
            Job::Call(call) => call(self),
        });
        if let Err(cause) = result {
            mailbox.close(cause);
        }
    }

    /// Applies one batch of entries, and queues the rest, so that other groups can get the thread.
    fn apply(self: &Arc<Self>, committed: Committed) -> Result<()> {
        let mut applier = self.applier.lock();
        let entries = applier.read(&committed)?;
        let progress = applier.apply(&entries, &committed)?;

        if applier.is_behind(&committed) {
            self.enqueue(Queue::Machine, |jobs| {
                jobs.push_front(Job::Apply(committed))
            });
        }
        self.report(progress)
    }

    fn restore(self: &Arc<Self>) -> Result<()> {
        let mut applier = self.applier.lock();
        let progress = applier.restore()?;
        #[cfg(feature = "metrics")]
        self.registration
            .host
            .metrics()
            .record(|metrics| metrics.snapshots_restored.increment(1));
        self.report(progress)
    }

    /// Reports the progress to the replica, and responds from this thread.
    fn report(self: &Arc<Self>, progress: Progress) -> Result<()> {
        let (output, has_more) = catch("the raft core", || {
            let mut replica = self.replica.lock();
            // A failed turn closes the mailbox, and may have left actions that must not be carried
            // out.
            let output = if self.registration.mailbox.is_closed() {
                Vec::new()
            } else {
                replica.on_applied(progress)
            };
            Ok((output, replica.has_more()))
        })?;

        self.carry_out(output);
        if has_more {
            self.registration.mailbox.send(Event::Wake);
        }
        Ok(())
    }

    /// Freezes the machine's state, and queues the write of the snapshot. The machine continues
    /// meanwhile.
    fn make_snapshot(self: &Arc<Self>) -> Result<()> {
        let frozen = self.applier.lock().snapshot();
        self.call(Queue::Store, |group| {
            let written = frozen.and_then(|job| match job {
                Some(job) => job.run(&group.store).map(|()| SnapshotOutcome::Stored),
                None => Ok(SnapshotOutcome::Skipped),
            });
            let outcome = written.unwrap_or_else(|error| {
                group.snapshot_failed("make a snapshot", &error);
                SnapshotOutcome::Failed
            });

            #[cfg(feature = "metrics")]
            if outcome == SnapshotOutcome::Stored {
                let metrics = group.registration.host.metrics();
                metrics.record(|metrics| metrics.snapshots_made.increment(1));
            }
            group
                .registration
                .mailbox
                .input(Input::SnapshotMade(outcome));
            Ok(())
        });
        Ok(())
    }

    /// Removes the entries before `to`. An error that is not fatal is only logged.
    fn compact(&self, to: u64) -> Result<()> {
        match self.store.compact(to) {
            Err(e) if e.is_fatal() => return Err(e.into()),
            Err(e) => log::warn!(
                "log of group {} not compacted: {e}",
                self.registration.group
            ),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Drops this handle without blocking. The last handle is dropped in a pool, because its drop
    /// may sync the store.
    pub(super) fn release(self: Arc<Self>) {
        let pool = self.registration.host.state.control_pool.handle.clone();
        if let Some(last) = Arc::into_inner(self) {
            pool.spawn_blocking(move || drop(last));
        }
    }

    /// Logs the failure of a snapshot, and lets the store know if the cause is corruption.
    pub(super) fn snapshot_failed(&self, what: &str, error: &Error) {
        log::warn!("group {} cannot {what}: {error}", self.registration.group);
        if error.is_corruption() {
            self.store.report_corruption();
        }
    }
}

impl<S: LogStore, M: BatchMachine> Drop for Group<S, M> {
    fn drop(&mut self) {
        let cause = self.registration.mailbox.stopped.borrow().clone();
        if matches!(cause.as_deref(), Some(Error::ShutDown))
            && let Err(e) = self.store.sync()
        {
            log::error!("group {}: {e}", self.registration.group);
        }
    }
}
