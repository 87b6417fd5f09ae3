//! A running group: its replica, its machine, and the work that waits for the host's pools.
//!
//! Invariants:
//! 1. The task, each pool thread that works for the group, and each stream hold the [`Group`]. The last one
//!    syncs and releases the store, on a thread that may block, and then reports the end.
//! 2. The replica is locked only while it computes or reads. Its outputs are carried out afterwards.
//! 3. The jobs of a queue run one at a time and in order. So a query sees every entry that was output before it.
//! 4. Waiting entries are applied together: each batch costs a write, and a slow node would fall behind with
//!    one write per entry.
//! 5. After a stop the machine gets no further work, but the identity and finished snapshots are stored.
//! 6. A restore keeps its place in the machine's queue, but runs in a pool of its own: it cannot yield its thread.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::mailbox::{Event, Responder};
use super::state::Registration;
use super::worker::{Threads, catch};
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
    Machine,
    /// The frames of a received snapshot.
    Frames,
    /// Snapshots of the machine, and compactions.
    Store,
    Identity,
}

pub(super) enum Job<G> {
    Apply(Committed),
    Restore,
    Call(Call<G>),
}

type Call<G> = Box<dyn FnOnce(&Arc<G>) -> Result<()> + Send>;

/// The jobs of a queue; `None` unless a thread has been asked to run them.
pub(super) type Jobs<G> = Mutex<Option<VecDeque<Job<G>>>>;

pub(super) struct Group<S: LogStore, M: BatchMachine> {
    pub replica: Mutex<Replica<S, Responder>>,
    pub applier: Mutex<Applier<S, M>>,
    pub incoming: Mutex<Incoming<S>>,
    pub queues: [Jobs<Self>; 4],
    /// The outgoing streams by receiver, with their ids.
    pub outgoing: Mutex<HashMap<RaftId, (u64, mpsc::Sender<SnapshotFrame>)>>,
    /// The last contribution to the metrics of the host.
    #[cfg(feature = "metrics")]
    pub sample: Mutex<crate::metrics::Sample>,
    pub store: S,
    /// The last field: it is dropped after all handles of the store.
    pub place: Registration,
}

impl<S: LogStore, M: BatchMachine> Group<S, M> {
    pub(super) fn carry_out(self: &Arc<Self>, actions: Vec<Action<Responder>>) {
        let (host, mailbox) = (&self.place.host, &self.place.mailbox);
        // Receivers with a full queue. They would reject the appends after the refused one.
        let mut full = Vec::new();
        for action in actions {
            match action {
                Action::Send(mut envelope) => {
                    if (!full.contains(&envelope.packet.to) || envelope.packet.remove_appends())
                        && let Some(Refusal::Entries { to, .. }) = host.send_for(mailbox, envelope)
                    {
                        full.push(NodeId(to));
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
                    // A stream to a removed member would keep its place until its timeout.
                    self.outgoing.lock().retain(|id, _| !new.is_retired(*id));
                    mailbox.membership.send_replace(new);
                }
                Action::Respond((sender, permit), result) => {
                    // First the place: the caller may need it at once. It may also have given up.
                    drop(permit);
                    drop(sender.send(result));
                }
            }
        }
    }

    /// Returns the jobs of a queue, their pool, and their name for a panic.
    pub(super) fn queue(&self, queue: Queue) -> (&Jobs<Self>, &Threads, &'static str) {
        let ([machine, frames, store, identity], host) = (&self.queues, &self.place.host.0);
        match queue {
            Queue::Machine => (machine, &host.apply_pool, "the state machine"),
            Queue::Frames => (frames, &host.snapshot_pool, "the receiver of a snapshot"),
            Queue::Store => (store, &host.snapshot_pool, "a snapshot or compaction"),
            Queue::Identity => (identity, &host.control_pool, "the write of the identity"),
        }
    }

    pub(super) fn call(
        self: &Arc<Self>,
        queue: Queue,
        job: impl FnOnce(&Arc<Self>) -> Result<()> + Send + 'static,
    ) {
        self.enqueue(queue, |jobs| jobs.push_back(Job::Call(Box::new(job))));
    }

    /// Changes the jobs of a queue, and finds a thread for them.
    fn enqueue(self: &Arc<Self>, queue: Queue, add: impl FnOnce(&mut VecDeque<Job<Self>>)) {
        let mut jobs = self.queue(queue).0.lock();
        let is_idle = jobs.is_none();
        add(jobs.get_or_insert_default());
        drop(jobs);
        if is_idle {
            self.spawn(queue);
        }
    }

    fn spawn(self: &Arc<Self>, queue: Queue) {
        let group = Arc::clone(self);
        let (jobs, pool, _) = self.queue(queue);
        let restores = matches!(
            jobs.lock().as_ref().and_then(VecDeque::front),
            Some(Job::Restore)
        );
        let pool = if restores {
            &self.place.host.0.restore_pool
        } else {
            pool
        };
        pool.handle.spawn_blocking(move || {
            let ((jobs, _, name), begun) = (group.queue(queue), Instant::now());
            let next = || {
                let mut jobs = jobs.lock();
                jobs.take_if(|jobs| jobs.is_empty());
                jobs.as_mut()?.pop_front()
            };
            while let Some(job) = next() {
                if matches!(job, Job::Restore) != restores {
                    jobs.lock().get_or_insert_default().push_front(job);
                    return group.spawn(queue);
                }
                let is_closed = group.place.mailbox.is_closed();
                let ended = catch(name, || match job {
                    _ if is_closed && matches!(queue, Queue::Machine | Queue::Frames) => Ok(()),
                    Job::Apply(committed) => group.apply(committed),
                    Job::Restore => group.restore(),
                    Job::Call(job) => job(&group),
                });
                ended.unwrap_or_else(|cause| group.place.mailbox.close(cause));
                if begun.elapsed() > TIME_SLICE {
                    return group.spawn(queue);
                }
            }
        });
    }

    /// Applies one batch. Other groups may have the thread before the next one.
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
        self.place
            .host
            .metrics()
            .record(|m| m.snapshots_restored.increment(1));
        self.report(progress)
    }

    /// Reports the progress to the replica, and responds from this thread.
    fn report(self: &Arc<Self>, progress: Progress) -> Result<()> {
        let (output, has_more) = catch("the raft core", || {
            let mut replica = self.replica.lock();
            // A failed turn may have left outputs that must not leave.
            let output = (!self.place.mailbox.is_closed()).then(|| replica.on_applied(progress));
            Ok((output.unwrap_or_default(), replica.has_more()))
        })?;
        self.carry_out(output);
        if has_more {
            self.place.mailbox.send(Event::Wake);
        }
        Ok(())
    }

    /// Freezes the machine, which continues while the snapshot is written.
    fn make_snapshot(self: &Arc<Self>) -> Result<()> {
        let frozen = self.applier.lock().snapshot();
        self.call(Queue::Store, |group| {
            let outcome = frozen.and_then(|job| match job {
                Some(job) => job.run(&group.store).map(|()| SnapshotOutcome::Stored),
                None => Ok(SnapshotOutcome::Skipped),
            });
            let outcome = outcome.inspect_err(|e| group.snapshot_failed("make a snapshot", e));
            let outcome = outcome.unwrap_or(SnapshotOutcome::Failed);
            #[cfg(feature = "metrics")]
            if outcome == SnapshotOutcome::Stored {
                let metrics = group.place.host.metrics();
                metrics.record(|m| m.snapshots_made.increment(1));
            }
            group.place.mailbox.input(Input::SnapshotMade(outcome));
            Ok(())
        });
        Ok(())
    }

    fn compact(&self, to: u64) -> Result<()> {
        match self.store.compact(to) {
            Err(e) if e.is_fatal() => return Err(e.into()),
            Err(e) => log::warn!("log of group {} not compacted: {e}", self.place.group),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Drops the handle of a task, which must not block.
    pub(super) fn release(self: Arc<Self>) {
        let pool = self.place.host.0.control_pool.handle.clone();
        if let Some(last) = Arc::into_inner(self) {
            pool.spawn_blocking(move || drop(last));
        }
    }

    /// Logs the failure of a snapshot, and lets the store know if the cause is corruption.
    pub(super) fn snapshot_failed(&self, what: &str, error: &Error) {
        log::warn!("group {} cannot {what}: {error}", self.place.group);
        if error.is_corruption() {
            self.store.report_corruption();
        }
    }
}

impl<S: LogStore, M: BatchMachine> Drop for Group<S, M> {
    fn drop(&mut self) {
        let cause = self.place.mailbox.stopped.borrow().clone();
        if matches!(cause.as_deref(), Some(Error::ShutDown))
            && let Err(e) = self.store.sync()
        {
            log::error!("group {}: {e}", self.place.group);
        }
    }
}
