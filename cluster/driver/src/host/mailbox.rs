//! The inputs of a group's task, and the state that it publishes.
//!
//! Invariants:
//! 1. Packets are bounded in number by the group, and in bytes by the host. Further ones are
//!    dropped and counted; raft repeats them. Heartbeats and votes are exempt from the limit in
//!    bytes, and a request that does not fit gets a response.
//! 2. Events are never dropped: requests are bounded by their permits, and the others by the work
//!    of the node itself.
//! 3. No input is dropped while the lock is held, because its drop may notify a waiting task.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};

use crate::model::{Budget, Error, Membership, RequestResult, Reservation};
use crate::protocol::{Body, Packet, has_entries};
use crate::replica::{Input, Leadership, NodeStatus};

/// The maximum number of waiting packets. It exceeds the number of requests that two other members
/// can forward by default.
const PACKETS_MAX: usize = 16 << 10;
/// The size up to which a packet without entries is accepted beyond the host's limit.
const SMALL_BYTES: usize = 2 << 10;
/// The maximum number of packets in one turn. The task reads the clock only between turns.
const PACKETS_AT_ONCE: usize = 256;

/// Counts a request against `NodeOptions::requests_max` until the request has a result.
pub(crate) type Permit = Arc<OwnedSemaphorePermit>;
/// Receives the result of a request.
pub(crate) type Responder = (oneshot::Sender<RequestResult>, Permit);

/// An input of a group's task, other than a packet.
#[allow(clippy::large_enum_variant, reason = "most events are inputs")]
pub(crate) enum Event {
    Input(Input<Responder>),
    Status(oneshot::Sender<NodeStatus>),
    /// Another thread has left work in the replica.
    Wake,
}

/// The inputs of one turn.
#[derive(Default)]
pub(crate) struct Mail {
    pub events: Vec<Event>,
    pub packets: VecDeque<(Packet, Option<Reservation>)>,
}

/// The part of a group that its host and its handles know.
pub(crate) struct Mailbox {
    /// The waiting inputs, or `None` once the node has stopped.
    mail: Mutex<Option<Mail>>,
    arrived: Notify,
    pub messages_dropped: AtomicU64,
    /// The source of each [`Permit`]. It is closed when the node stops.
    pub permits: Arc<Semaphore>,
    /// The id of the cluster, which is set when the group's task starts.
    pub cluster_id: OnceLock<Vec<u8>>,
    pub membership: watch::Sender<Membership>,
    pub leadership: watch::Sender<Leadership>,
    /// The reason why the node has stopped.
    pub stopped: watch::Sender<Option<Arc<Error>>>,
    /// Whether all work of the node has ended and released the store.
    pub finished: watch::Sender<bool>,
    /// Wakes the threads that block until `finished` is true.
    pub finished_signal: Condvar,
    /// The mutex of `finished_signal`.
    pub finished_lock: Mutex<()>,
}

impl Mailbox {
    pub(crate) fn new(requests_max: usize) -> Self {
        Mailbox {
            mail: Mutex::new(Some(Mail::default())),
            arrived: Notify::new(),
            messages_dropped: AtomicU64::new(0),
            permits: Arc::new(Semaphore::new(requests_max.min(Semaphore::MAX_PERMITS))),
            cluster_id: OnceLock::new(),
            membership: watch::Sender::default(),
            leadership: watch::Sender::default(),
            stopped: watch::Sender::default(),
            finished: watch::Sender::default(),
            finished_signal: Condvar::new(),
            finished_lock: Mutex::new(()),
        }
    }

    /// Passes an event to the task. Returns `false` if the node has stopped.
    pub(crate) fn send(&self, event: Event) -> bool {
        match &mut *self.mail.lock() {
            Some(mail) => mail.events.push(event),
            None => return false,
        }

        self.arrived.notify_one();
        true
    }

    /// Passes an input to the replica. Returns `false` if the node has stopped.
    pub(crate) fn input(&self, input: Input<Responder>) -> bool {
        self.send(Event::Input(input))
    }

    /// Removes the entries or the request from a packet that exceeds the host's limit.
    fn shed_load(&self, packet: &mut Packet) {
        match &mut packet.body {
            Body::Raft(messages) => {
                let dropped = messages.extract_if(.., |message| has_entries(message));
                self.messages_dropped
                    .fetch_add(dropped.count() as u64, Ordering::Relaxed);
            }
            // Keep the key for a response. The sender would otherwise wait for a timeout, and not
            // know the outcome.
            Body::Request(key, _) => packet.body = Body::Shed(*key),
            _ => {}
        }
    }

    /// Passes a packet to the task, as far as it fits into `budget`.
    pub(crate) fn deliver(&self, mut packet: Packet, budget: &Arc<Budget>) {
        let reservation = budget.try_reserve(packet.bytes());
        if reservation.is_none() {
            self.shed_load(&mut packet);
        }

        let fits = reservation.is_some() || packet.bytes() <= SMALL_BYTES;
        match &mut *self.mail.lock() {
            Some(Mail { packets, .. }) if fits && packets.len() < PACKETS_MAX => {
                packets.push_back((packet, reservation));
            }
            _ => {
                self.messages_dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.arrived.notify_one();
    }

    /// Waits for an input, or for the end of the node.
    pub(crate) async fn wait(&self) {
        let is_empty = |mail: &Mail| mail.events.is_empty() && mail.packets.is_empty();
        while self.mail.lock().as_ref().is_some_and(is_empty) {
            self.arrived.notified().await;
        }
    }

    /// Returns the inputs of the next turn, or `None` if the node has stopped.
    pub(crate) fn take(&self) -> Option<Mail> {
        let mut waiting = self.mail.lock();
        let mut mail = std::mem::take(waiting.as_mut()?);
        if mail.packets.len() > PACKETS_AT_ONCE {
            waiting.as_mut()?.packets = mail.packets.split_off(PACKETS_AT_ONCE);
        }
        Some(mail)
    }

    /// Stops the node: drops all inputs, and refuses later ones. The first cause stays, unless a
    /// later one reveals corruption.
    pub(crate) fn close(&self, cause: Error) {
        self.stopped.send_if_modified(|stopped| {
            let is_new = stopped
                .as_ref()
                .is_none_or(|first| cause.is_corruption() && !first.is_corruption());
            if is_new {
                *stopped = Some(Arc::new(cause));
            }
            is_new
        });

        self.permits.close();
        let _dropped = self.mail.lock().take();
        self.arrived.notify_one();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.permits.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use raft::eraftpb::{Entry, Message, MessageType};

    use super::*;
    use crate::model::membership::NodeInfo;
    use crate::protocol::address_book::AddressBook;

    /// Returns a packet with a message without entries, which stands for a heartbeat. With
    /// `entry_bytes`, an append of one such entry follows.
    fn packet(entry_bytes: Option<usize>) -> Packet {
        let mut messages = vec![Message::default()];
        if let Some(bytes) = entry_bytes {
            let mut entry = Entry::default();
            entry.data = vec![0; bytes].into();
            let mut append = Message::default();
            append.set_msg_type(MessageType::MsgAppend);
            append.set_entries(vec![entry].into());
            messages.push(append);
        }

        AddressBook::default()
            .envelope(&NodeInfo::default(), Body::Raft(messages))
            .packet
    }

    #[test]
    fn entries_beyond_the_budget_are_dropped_but_not_heartbeats() {
        let mailbox = Mailbox::new(1);
        let other = Mailbox::new(1);
        let budget = Budget::new(1000);

        // Another group exhausts the budget, which accepts a first packet of any size.
        other.deliver(packet(Some(2000)), &budget);
        mailbox.deliver(packet(Some(1)), &budget);
        assert_eq!(mailbox.take().unwrap().packets[0].0, packet(None));

        drop(other);
        mailbox.deliver(packet(Some(1)), &budget);
        assert_eq!(mailbox.take().unwrap().packets[0].0, packet(Some(1)));
        assert_eq!(mailbox.messages_dropped.into_inner(), 1);
        assert_eq!(budget.used(), 0);
    }

    /// Regression: only entries, commands and snapshot chunks counted against the budget.
    #[test]
    fn large_packets_of_any_kind_need_room() {
        let mailbox = Mailbox::new(1);
        let budget = Budget::new(0);
        let _used = budget.reserve(1);

        let mut node = NodeInfo::default();
        node.context = vec![0; SMALL_BYTES];
        let mut large = packet(None);
        large.body = Body::Members(vec![node]);

        mailbox.deliver(large, &budget);
        assert!(mailbox.take().unwrap().packets.is_empty());
    }

    #[test]
    fn packets_beyond_their_number_are_dropped_but_not_events() {
        let mailbox = Mailbox::new(1);
        let budget = Budget::new(0);
        for _ in 0..=PACKETS_MAX {
            mailbox.deliver(packet(None), &budget);
            assert!(mailbox.input(Input::Campaign));
        }

        let mail = mailbox.take().unwrap();
        assert_eq!(mail.packets.len(), PACKETS_AT_ONCE);
        assert_eq!(mail.events.len(), PACKETS_MAX + 1);

        let rest =
            std::iter::from_fn(|| Some(mailbox.take()?.packets.len()).filter(|len| *len > 0));
        assert_eq!(rest.sum::<usize>(), PACKETS_MAX - PACKETS_AT_ONCE);
        assert_eq!(mailbox.messages_dropped.into_inner(), 1);
    }

    /// Tries every sequence of four operations: poll, take, input and deliver. Each one holds the
    /// lock once, so the sequences cover all thread schedules.
    #[test]
    fn wait_ends_exactly_while_inputs_wait() {
        const OPERATIONS: u64 = 4;
        const STEPS: u32 = 7;
        for order in 0..OPERATIONS.pow(STEPS) {
            let mailbox = Mailbox::new(1);
            let budget = Budget::new(0);
            let mut wait = Box::pin(mailbox.wait());
            let mut has_mail = false;

            // Each digit of `order` selects an operation. The extra digit at the end is 0, a poll.
            for step in 0..=STEPS {
                match order / OPERATIONS.pow(step) % OPERATIONS {
                    0 => {
                        let polled = wait.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                        assert_eq!(polled.is_ready(), has_mail, "order {order}");
                        if has_mail {
                            wait = Box::pin(mailbox.wait());
                        }
                    }
                    1 => has_mail = mailbox.take().is_none(),
                    2 => has_mail = mailbox.input(Input::Campaign),
                    _ => {
                        mailbox.deliver(packet(None), &budget);
                        has_mail = true;
                    }
                }
            }
        }
    }

    #[test]
    fn closed_mailbox_refuses_everything_and_keeps_corruption_as_its_cause() {
        let mailbox = Mailbox::new(1);
        for cause in [
            Error::ShutDown,
            Error::StateDiverged { index: 1 },
            Error::RuntimeEnded,
        ] {
            mailbox.close(cause);
        }

        assert!(!mailbox.input(Input::Campaign));
        mailbox.deliver(packet(None), &Budget::new(0));
        assert!(mailbox.take().is_none());
        assert!(mailbox.stopped.borrow().as_ref().unwrap().is_corruption());
    }
}
