//! The inputs of a group's task, and the state that it publishes.
//!
//! Invariants:
//! 1. Packets are bounded in number by the group, and in bytes by the host. Further ones are dropped and
//!    counted; raft repeats them. Heartbeats and votes need no room in bytes, and a request that does
//!    not fit gets a response.
//! 2. Events are never dropped: requests are bounded by their permits, and the others by the work
//!    of the node itself.
//! 3. Nothing is dropped within the lock: that may notify a waiting task.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};

use crate::model::{Budget, Error, Membership, RequestResult, Reservation};
use crate::protocol::{Body, Packet, has_entries};
use crate::replica::{Input, Leadership, NodeStatus};

/// Packets that wait at most: more than the requests that two other members forward by default.
const PACKETS_MAX: usize = 16 << 10;
/// The size up to which a packet without entries is accepted beyond the host's limit.
const SMALL_BYTES: usize = 2 << 10;
/// Packets handled between two looks at the clock.
const PACKETS_AT_ONCE: usize = 256;

/// Holds the place of a request until it has a result.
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
    /// `None` once the node has stopped.
    mail: Mutex<Option<Mail>>,
    arrived: Notify,
    pub messages_dropped: AtomicU64,
    /// The places of this node's requests.
    pub permits: Arc<Semaphore>,
    /// Unset until the node has joined.
    pub cluster_id: OnceLock<Vec<u8>>,
    pub membership: watch::Sender<Membership>,
    pub leadership: watch::Sender<Leadership>,
    /// The reason why the node has stopped.
    pub stopped: watch::Sender<Option<Arc<Error>>>,
    /// Whether all its work has ended and released the store.
    pub finished: watch::Sender<bool>,
    /// For threads that wait for that.
    pub finishing: (Mutex<()>, Condvar),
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
            finishing: Default::default(),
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

    pub(crate) fn input(&self, input: Input<Responder>) -> bool {
        self.send(Event::Input(input))
    }

    /// Passes a packet to the task, as far as it fits into `budget`.
    pub(crate) fn deliver(&self, mut packet: Packet, budget: &Arc<Budget>) {
        let reservation = budget.try_reserve(packet.bytes());
        match &mut packet.body {
            _ if reservation.is_some() => {}
            Body::Raft(messages) => {
                let dropped = messages.extract_if(.., |message| has_entries(message));
                self.messages_dropped
                    .fetch_add(dropped.count() as u64, Ordering::Relaxed);
            }
            // Its sender would otherwise wait for a timeout, and not know the outcome.
            Body::Request(key, _) => packet.body = Body::Shed(*key),
            _ => {}
        }
        let fits = reservation.is_some() || packet.bytes() <= SMALL_BYTES;
        match &mut *self.mail.lock() {
            Some(Mail { packets, .. }) if fits && packets.len() < PACKETS_MAX => {
                packets.push_back((packet, reservation));
            }
            _ => drop(self.messages_dropped.fetch_add(1, Ordering::Relaxed)),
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

    /// Stops the node: drops all inputs, and refuses later ones. The first cause stays, unless a later one
    /// reveals corruption.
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

    /// Returns a packet with a heartbeat, and an entry of these bytes.
    fn packet(bytes: Option<usize>) -> Packet {
        let mut messages = vec![Message::default()];
        messages.extend(bytes.map(|bytes| {
            let (mut entry, mut message) = (Entry::default(), Message::default());
            entry.data = vec![0; bytes].into();
            message.set_msg_type(MessageType::MsgAppend);
            message.set_entries(vec![entry].into());
            message
        }));
        AddressBook::default()
            .envelope(&NodeInfo::default(), Body::Raft(messages))
            .packet
    }

    #[test]
    fn entries_beyond_the_budget_are_dropped_but_not_heartbeats() {
        let (mailbox, other, budget) = (Mailbox::new(1), Mailbox::new(1), Budget::new(1000));
        // An empty budget accepts a packet of any size.
        other.deliver(packet(Some(2000)), &budget);
        mailbox.deliver(packet(Some(1)), &budget);
        assert_eq!(mailbox.take().unwrap().packets[0].0, packet(None));
        drop(other);
        mailbox.deliver(packet(Some(1)), &budget);
        assert_eq!(mailbox.take().unwrap().packets[0].0, packet(Some(1)));
        assert_eq!(
            (mailbox.messages_dropped.into_inner(), budget.used()),
            (1, 0)
        );
    }

    /// Only entries, commands and chunks were counted.
    #[test]
    fn large_packets_of_any_kind_need_room() {
        let (mailbox, budget) = (Mailbox::new(1), Budget::new(0));
        let _used = budget.reserve(1);
        let (mut large, mut node) = (packet(None), NodeInfo::default());
        node.context = vec![0; SMALL_BYTES];
        large.body = Body::Members(vec![node]);
        mailbox.deliver(large, &budget);
        assert!(mailbox.take().unwrap().packets.is_empty());
    }

    #[test]
    fn packets_beyond_their_number_are_dropped_but_not_events() {
        let (mailbox, budget) = (Mailbox::new(1), Budget::new(0));
        for _ in 0..=PACKETS_MAX {
            mailbox.deliver(packet(None), &budget);
            assert!(mailbox.input(Input::Campaign));
        }
        let mail = mailbox.take().unwrap();
        assert_eq!(
            (mail.packets.len(), mail.events.len()),
            (PACKETS_AT_ONCE, PACKETS_MAX + 1)
        );
        let rest =
            std::iter::from_fn(|| Some(mailbox.take()?.packets.len()).filter(|len| *len > 0));
        assert_eq!(rest.sum::<usize>(), PACKETS_MAX - PACKETS_AT_ONCE);
        assert_eq!(mailbox.messages_dropped.into_inner(), 1);
    }

    /// Each operation holds the lock once, so that the orders of operations are all thread schedules.
    #[test]
    fn wait_ends_exactly_while_inputs_wait() {
        const LEN: u32 = 7;
        for order in 0..4_u64.pow(LEN) {
            let (mailbox, budget) = (Mailbox::new(1), Budget::new(0));
            let (mut wait, mut has_mail) = (Box::pin(mailbox.wait()), false);
            for step in 0..=LEN {
                match order / 4_u64.pow(step) % 4 {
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
