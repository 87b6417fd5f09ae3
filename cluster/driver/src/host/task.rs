//! The task of a group: it passes inputs and ticks to the replica, and carries out its outputs. It waits only
//! for its mailbox, its timer, room in the host's limit, and the turns that it passes to a pool.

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

/// Reads the machine.
type Query<M> = Box<dyn FnOnce(&M) + Send>;

/// Passes a query to a machine, or drops it if the group has ended. It hides the type of the store.
pub(crate) type Queries<M> = Box<dyn Fn(Query<M>) + Send + Sync>;

/// Starts the task of a node whose machine has the state in the store.
pub(crate) fn start<S: LogStore, M: BatchMachine>(
    mut applier: Applier<S, M>,
    identity: Identity,
    place: Registration,
) -> Result<Queries<M>> {
    let (host, mailbox) = (place.host.clone(), Arc::clone(&place.mailbox));
    mailbox
        .cluster_id
        .get_or_init(|| identity.cluster_id.clone());
    mailbox
        .membership
        .send_replace(applier.membership().clone());
    // The store may outlive the node.
    let (store, fetched) = (applier.store().clone(), Arc::downgrade(&mailbox));
    store.set_async_fetch(Arc::new(move |context| {
        fetched
            .upgrade()
            .map(|mailbox| mailbox.input(Input::Fetched(context)));
    }))?;
    let config = ReplicaConfig {
        group: place.group,
        identity,
        incarnation: place.incarnation,
        address: host.options().address.clone(),
        options: place.options.clone(),
        memory: host.0.memory.clone(),
        on_persisted: Arc::new(move |number, result: raft_rocks::Result<Vec<Envelope>>| {
            let mut envelopes = Vec::new();
            let result = result.map(|acknowledgements| envelopes = acknowledgements);
            // Before the packets: the leader may commit the entries at once, and a client that learns
            // of that reads them here.
            mailbox.input(Input::Persisted(number, result));
            for envelope in envelopes {
                host.send_for(&mailbox, envelope);
            }
        }),
    };
    let mut replica = Replica::new(config, &mut applier)?;
    replica.compare_with(place.listed.clone());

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
        place,
    });
    let (weak, host) = (Arc::downgrade(&group), group.place.host.clone());
    host.0.executor.handle.spawn(Task(Some(group)).run());
    Ok(Box::new(move |query| {
        let Some(group) = weak.upgrade() else { return };
        group.call(Queue::Machine, |group| {
            query(group.applier.lock().machine());
            Ok(())
        });
        group.release();
    }))
}

/// Stops its group when it is dropped, which also happens if the runtime ends first.
struct Task<S: LogStore, M: BatchMachine>(Option<Arc<Group<S, M>>>);

impl<S: LogStore, M: BatchMachine> Task<S, M> {
    async fn run(self) {
        let Some(group) = &self.0 else { return };
        let (host, mailbox) = (&group.place.host, &group.place.mailbox);
        let mut next_tick = host.tick_after(Instant::now());
        let mut timer = pin!(sleep_until(next_tick.into()));
        while let Some(mail) = mailbox.take() {
            // Missed ticks are skipped.
            let now = Instant::now();
            let ticks = now >= next_tick;
            if ticks {
                next_tick = host.tick_after(now);
            }
            let turn = if group.replica.lock().peer().may_read_disk() {
                let group = Arc::clone(group);
                let turn = host.0.read_pool.run(move || group.turn(mail, ticks)).await;
                turn.map_err(|panic| mailbox.close(panic)).ok().flatten()
            } else {
                group.turn(mail, ticks)
            };
            let Some((pause, is_holding)) = turn else {
                return;
            };
            let wake_at = now + pause.min(next_tick - now);
            // An early turn costs less than a timer that is set again in each one.
            if wake_at < timer.deadline().into_std() || timer.deadline().into_std() <= now {
                timer.as_mut().reset(wake_at.into());
            }
            if !pause.is_zero() {
                tokio::select! {
                    biased;
                    () = mailbox.wait() => {}
                    () = &mut timer => {}
                    () = host.0.memory.unpersisted.room(), if is_holding => {}
                }
            }
            yield_once().await;
        }
    }
}

impl<S: LogStore, M: BatchMachine> Drop for Task<S, M> {
    fn drop(&mut self) {
        let Some(group) = self.0.take() else { return };
        let (mailbox, id) = (&group.place.mailbox, group.place.group);
        mailbox.close(Error::RuntimeEnded);
        match mailbox.stopped.borrow().as_deref() {
            None | Some(Error::ShutDown) => log::info!("the node of group {id} stops"),
            Some(cause) => log::error!("the node of group {id} stops: {cause}"),
        }
        // The streams end with their channels.
        group.outgoing.lock().clear();
        let output = group.replica.lock().stop();
        // No turn follows, because the mailbox is closed.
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
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl<S: LogStore, M: BatchMachine> Group<S, M> {
    /// Handles the inputs of one turn. Returns the longest pause after it, and whether room in the host's limit
    /// ends that; or `None` if the node stops.
    fn turn(self: &Arc<Self>, mail: Mail, ticks: bool) -> Option<(Duration, bool)> {
        let (mut replica, now, mut asked) = (self.replica.lock(), clock(), Vec::new());
        if self.place.mailbox.is_closed() {
            return None;
        }
        let output = catch("the raft core", || {
            for event in mail.events {
                match event {
                    Event::Input(input) => replica.handle(input, now),
                    Event::Status(sender) => asked.push((sender, self.status(&replica))),
                    Event::Wake => {}
                }
            }
            // After the events: a write that is durable no longer prevents a campaign. Before the packets: a
            // promise in a response lasts from the next tick on.
            if ticks {
                replica.handle(Input::Tick, now);
            }
            for (packet, _) in mail.packets {
                replica.handle(Input::Packet(packet), now);
            }
            replica.drain(now)
        });
        let output = output
            .map_err(|cause| self.place.mailbox.close(cause))
            .ok()?;
        let due = replica.has_more().then_some(now).or(replica.deadline());
        let (due, is_holding) = (due.unwrap_or(Duration::MAX), replica.is_holding());
        #[cfg(feature = "metrics")]
        self.update_metrics((&*replica).into());
        drop(replica);
        self.carry_out(output);
        // A caller may have given up.
        asked
            .into_iter()
            .for_each(|(sender, status)| drop(sender.send(status)));
        Some((due.saturating_sub(now), is_holding))
    }

    #[cfg(feature = "metrics")]
    fn update_metrics(&self, mut sample: crate::metrics::Sample) {
        let (host, mailbox) = (&self.place.host, &self.place.mailbox);
        sample.messages_dropped += mailbox.messages_dropped.load(Ordering::Relaxed);
        host.metrics().update(&mut self.sample.lock(), sample);
    }

    fn status(&self, replica: &Replica<S, Responder>) -> NodeStatus {
        let (mut status, mailbox) = (replica.status(), &self.place.mailbox);
        let ticks = u32::try_from(status.raft.stalled_ticks).unwrap_or(u32::MAX);
        status.disk_stall = self.place.host.options().tick.saturating_mul(ticks);
        status.messages_dropped += mailbox.messages_dropped.load(Ordering::Relaxed);
        status
    }
}
