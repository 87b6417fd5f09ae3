//! The task of a group: it passes inputs and ticks to the replica, and carries out its outputs. It
//! waits only for its mailbox, its timer, capacity in the host's memory limit, and the turns that
//! it passes to a pool.
//!
//! A *turn* is one round of this work: it handles the waiting inputs and at most one tick.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep_until;

use super::group::{Group, Queue};
use super::mailbox::{Event, Mail, Responder};
use super::state::{Registration, clock};
use super::worker::catch;
use crate::apply::Applier;
use crate::model::{BatchMachine, Error, Identity, LogStore, Result};
use crate::protocol::{Envelope, Incoming};
use crate::replica::{Input, NodeStatus, Replica, ReplicaConfig};

/// A function that reads the state machine.
type Query<M> = Box<dyn FnOnce(&M) + Send>;

/// Passes a query to a machine, or drops it if the group has ended. It hides the type of the store.
pub(crate) type Queries<M> = Box<dyn Fn(Query<M>) + Send + Sync>;

/// Starts the task of a node whose machine has the state in the store.
pub(crate) fn start<S: LogStore, M: BatchMachine>(
    mut applier: Applier<S, M>,
    identity: Identity,
    registration: Registration,
) -> Result<Queries<M>> {
    let host = registration.host.clone();
    let mailbox = Arc::clone(&registration.mailbox);
    mailbox
        .cluster_id
        .get_or_init(|| identity.cluster_id.clone());
    mailbox
        .membership
        .send_replace(applier.membership().clone());

    // The callback has only a weak handle, because the store may outlive the node.
    let store = applier.store().clone();
    let weak_mailbox = Arc::downgrade(&mailbox);
    store.set_async_fetch(Arc::new(move |context| {
        if let Some(mailbox) = weak_mailbox.upgrade() {
            mailbox.input(Input::Fetched(context));
        }
    }))?;

    let config = ReplicaConfig {
        group: registration.group,
        identity,
        incarnation: registration.incarnation,
        address: host.options().address.clone(),
        options: registration.options.clone(),
        memory: host.state.memory.clone(),
        on_persisted: Arc::new(move |number, result: raft_rocks::Result<Vec<Envelope>>| {
            match result {
                Ok(acknowledgements) => {
                    // Notify the replica before the leader. The leader may commit the entries at
                    // once, and a client that learns of the commit may read them here.
                    mailbox.input(Input::Persisted(number, Ok(())));
                    for envelope in acknowledgements {
                        host.send_for(&mailbox, envelope);
                    }
                }
                Err(error) => {
                    mailbox.input(Input::Persisted(number, Err(error)));
                }
            }
        }),
    };
    let mut replica = Replica::new(config, &mut applier)?;
    replica.compare_with(registration.listed.clone());

    let mut incoming = Incoming::new(store.clone());
    incoming.restores_to_store = applier.is_in_store();
    let group = Arc::new(Group {
        replica: Mutex::new(replica),
        applier: Mutex::new(applier),
        incoming: Mutex::new(incoming),
        queues: Default::default(),
        outgoing: Mutex::default(),
        #[cfg(feature = "metrics")]
        sample: Mutex::default(),
        store,
        registration,
    });

    let weak_group = Arc::downgrade(&group);
    let host = group.registration.host.clone();
    host.state.executor.handle.spawn(Task(Some(group)).run());

    Ok(Box::new(move |query| {
        let Some(group) = weak_group.upgrade() else {
            return;
        };
        group.call(Queue::Machine, |group| {
            query(group.applier.lock().machine());
            Ok(())
        });
        group.release();
    }))
}

/// The wait of a task between two turns. An input or a tick always ends it.
struct Pause {
    /// The time until the replica has work without another input.
    duration_max: Duration,
    /// Whether inputs wait for capacity in the host's limit of entries that are not durable.
    awaits_capacity: bool,
}

/// Stops its group when it is dropped, which also happens if the runtime ends first.
struct Task<S: LogStore, M: BatchMachine>(Option<Arc<Group<S, M>>>);

impl<S: LogStore, M: BatchMachine> Task<S, M> {
    /// Runs turns until the node stops.
    async fn run(self) {
        let Some(group) = &self.0 else { return };
        let Registration { host, mailbox, .. } = &group.registration;
        let mut next_tick = host.tick_after(Instant::now());
        let mut timer = pin!(sleep_until(next_tick.into()));

        while let Some(mail) = mailbox.take() {
            // Missed ticks are skipped.
            let now = Instant::now();
            let is_tick_due = now >= next_tick;
            if is_tick_due {
                next_tick = host.tick_after(now);
            }

            // A read from the disk would block the tasks of other groups, so such a turn runs in a
            // pool.
            let pause = if group.replica.lock().peer().may_read_disk() {
                let group = Arc::clone(group);
                let turn = move || group.turn(mail, is_tick_due);
                match host.state.read_pool.run(turn).await {
                    Ok(pause) => pause,
                    Err(panic) => return mailbox.close(panic),
                }
            } else {
                group.turn(mail, is_tick_due)
            };
            let Some(pause) = pause else { return };

            // Keep a timer that fires too early: an extra turn costs less than a reset in every
            // turn.
            let wake_at = now + pause.duration_max.min(next_tick - now);
            let deadline = timer.deadline().into_std();
            if wake_at < deadline || deadline <= now {
                timer.as_mut().reset(wake_at.into());
            }

            if !pause.duration_max.is_zero() {
                tokio::select! {
                    biased;
                    () = mailbox.wait() => {}
                    () = &mut timer => {}
                    () = host.wait_for_write_capacity(), if pause.awaits_capacity => {}
                }
            }
            yield_once().await;
        }
    }
}

impl<S: LogStore, M: BatchMachine> Drop for Task<S, M> {
    fn drop(&mut self) {
        let Some(group) = self.0.take() else { return };
        let mailbox = &group.registration.mailbox;
        let id = group.registration.group;

        // If the node has stopped for another reason, the mailbox keeps that one.
        mailbox.close(Error::RuntimeEnded);
        match mailbox.stopped.borrow().as_deref() {
            None | Some(Error::ShutDown) => log::info!("the node of group {id} stops"),
            Some(cause) => log::error!("the node of group {id} stops: {cause}"),
        }

        // Dropping the channels of the outgoing streams ends their tasks.
        group.outgoing.lock().clear();
        let output = group.replica.lock().stop();
        // Remove the group from the metrics. No turn can add it again, because the mailbox is
        // closed.
        #[cfg(feature = "metrics")]
        group.update_metrics(Default::default());

        group.carry_out(output);
        group.release();
    }
}

/// Lets the ready tasks of the runtime run first: they may add inputs, and must not starve. Unlike
/// `yield_now`, this polls no sockets, which would cost a system call.
async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl<S: LogStore, M: BatchMachine> Group<S, M> {
    /// Handles the inputs of one turn. Returns the pause after it, or `None` if the node stops.
    fn turn(self: &Arc<Self>, mail: Mail, is_tick_due: bool) -> Option<Pause> {
        let mut replica = self.replica.lock();
        let now = clock();
        if self.registration.mailbox.is_closed() {
            return None;
        }

        let mut statuses = Vec::new();
        let output = catch("the raft core", || {
            for event in mail.events {
                match event {
                    Event::Input(input) => replica.handle(input, now),
                    Event::Status(sender) => statuses.push((sender, self.status(&replica))),
                    Event::Wake => {}
                }
            }

            // The tick follows the events, so that a write that has become durable no longer
            // prevents a campaign. It precedes the packets, because a promise in a response has to
            // count from the next tick.
            if is_tick_due {
                replica.handle(Input::Tick, now);
            }
            for (packet, _) in mail.packets {
                replica.handle(Input::Packet(packet), now);
            }
            replica.drain(now)
        });
        let output = match output {
            Ok(output) => output,
            Err(cause) => {
                self.registration.mailbox.close(cause);
                return None;
            }
        };

        let due_at = if replica.has_more() {
            now
        } else {
            replica.deadline().unwrap_or(Duration::MAX)
        };
        let pause = Pause {
            duration_max: due_at.saturating_sub(now),
            awaits_capacity: replica.is_holding(),
        };
        #[cfg(feature = "metrics")]
        self.update_metrics((&*replica).into());
        drop(replica);

        self.carry_out(output);
        for (sender, status) in statuses {
            // The send fails if the caller has given up.
            drop(sender.send(status));
        }
        Some(pause)
    }

    #[cfg(feature = "metrics")]
    fn update_metrics(&self, mut sample: crate::metrics::Sample) {
        let Registration { host, mailbox, .. } = &self.registration;
        sample.messages_dropped += mailbox.messages_dropped.load(Ordering::Relaxed);
        host.metrics().update(&mut self.sample.lock(), sample);
    }

    /// Returns the replica's status, completed with the values that only the host knows.
    fn status(&self, replica: &Replica<S, Responder>) -> NodeStatus {
        let Registration { host, mailbox, .. } = &self.registration;
        let mut status = replica.status();
        let stalled_ticks = u32::try_from(status.raft.stalled_ticks).unwrap_or(u32::MAX);
        status.disk_stall = host.options().tick.saturating_mul(stalled_ticks);
        status.messages_dropped += mailbox.messages_dropped.load(Ordering::Relaxed);
        status
    }
}
