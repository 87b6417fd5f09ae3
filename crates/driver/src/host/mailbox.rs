//! The inputs of the raft task.
//!
//! Invariants:
//! 1. Messages of other nodes are bounded in number and bytes. Further ones are dropped and
//!    counted; raft repeats them.
//! 2. Events are never dropped: requests are bounded by their permits, and the others by the work
//!    of the node itself.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Instant;

use parking_lot::Mutex;
use raft::GetEntriesContext;
use raft::eraftpb::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::consensus::peer::{AppliedEntry, CanWait, Consistency, RaftStatus, SnapshotOutcome};
use crate::host::routes::Responder;
use crate::model::request::Request;
use crate::model::retention::Checkpoint;
use crate::protocol::transport::bytes_of;

/// Messages that wait at most.
const MESSAGES_MAX: usize = 4096;
/// Their bytes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Messages handled between two looks at the clock.
const MESSAGES_AT_ONCE: usize = 512;

/// Holds the place of a request and of its bytes until the request has a result.
pub(crate) type Permit = Arc<(OwnedSemaphorePermit, OwnedSemaphorePermit)>;

/// An input of the raft task, other than a message.
pub(crate) enum Event {
    /// The Ready with this number is durable, or lost.
    Persisted(u64, raft_rocks::Result<()>),
    Applied(Vec<AppliedEntry>),
    /// Entries for a follower can be read.
    Fetched(GetEntriesContext),
    /// The machine was restored and is at this index.
    Restored(u64),
    Request(Request, Responder),
    Read(Consistency, Responder),
    Campaign,
    CommitZones(BTreeMap<u64, u64>),
    Status(oneshot::Sender<RaftStatus>),
    Checkpoint(Checkpoint),
    /// The application asks for a snapshot.
    MakeSnapshot,
    SnapshotMade(SnapshotOutcome),
    /// The snapshot stream to a node has ended.
    SnapshotSent {
        to: u64,
        ok: bool,
    },
    /// A complete snapshot has arrived.
    SnapshotReceived,
    /// Another member reports that this node was removed.
    Removed,
    /// The state has diverged at this index.
    Diverged(u64),
    /// Another thread of the node failed.
    Failed(String),
    /// Stop in good order.
    Shutdown,
}

impl Event {
    fn can_wait(&self, can_wait: CanWait) -> bool {
        match self {
            Event::Applied(_) => can_wait.applied,
            Event::Persisted(_, Ok(())) => can_wait.persisted,
            _ => false,
        }
    }
}

/// The inputs of one turn of the raft task.
#[derive(Default)]
pub(crate) struct Mail {
    pub messages: Vec<Message>,
    pub events: Vec<Event>,
    pub unreachable: BTreeSet<u64>,
    pub closed: bool,
}

impl Mail {
    /// Returns whether all inputs can wait.
    fn can_wait(&self, can_wait: CanWait) -> bool {
        let mut messages = self.messages.iter();
        messages.all(|message| can_wait.includes(message))
            && self.events.iter().all(|event| event.can_wait(can_wait))
            && self.unreachable.is_empty()
            && !self.closed
    }
}

#[derive(Default)]
struct State {
    mail: Mail,
    message_bytes: usize,
    can_wait: CanWait,
    /// Of the raft task while it waits.
    waker: Option<Waker>,
}

#[derive(Default)]
pub(crate) struct Mailbox {
    state: Mutex<State>,
    pub messages_dropped: AtomicU64,
}

impl Mailbox {
    /// Passes an event to the raft task. Returns `false` if the node has stopped.
    pub(crate) fn send(&self, event: Event) -> bool {
        // The event must not be dropped within the lock: that may notify a waiting task.
        let mut state = self.state.lock();
        if !state.mail.closed {
            let wakes = !event.can_wait(state.can_wait);
            state.mail.events.push(event);
            let waker = state.waker.take_if(|_| wakes);
            drop(state);
            wake(waker);
            return true;
        }
        false
    }

    /// Passes messages of another node to the raft task.
    pub(crate) fn send_messages(&self, messages: impl IntoIterator<Item = Message>) {
        let mut state = self.state.lock();
        let mut wakes = false;
        for message in messages {
            let bytes = state.message_bytes;
            let added = bytes_of(&message);
            let is_full = state.mail.messages.len() >= MESSAGES_MAX
                || (bytes + added > MESSAGE_BYTES_MAX && bytes > 0);
            if is_full || state.mail.closed {
                self.messages_dropped.fetch_add(1, Ordering::Relaxed);
            } else {
                wakes |= !state.can_wait.includes(&message);
                state.message_bytes += added;
                state.mail.messages.push(message);
            }
        }
        let waker = state.waker.take_if(|_| wakes);
        drop(state);
        wake(waker);
    }

    pub(crate) fn unreachable(&self, id: u64) {
        let waker = {
            let mut state = self.state.lock();
            state.mail.unreachable.insert(id);
            state.waker.take()
        };
        wake(waker);
    }

    /// Waits for inputs until the deadline. Those that `can_wait` do not end the wait. The ready
    /// tasks of the runtime run first: they may add inputs, and must not starve.
    pub(crate) async fn take(&self, deadline: Instant, can_wait: CanWait) -> Mail {
        let mut at_deadline = pin!(tokio::time::sleep_until(deadline.into()));
        let mut has_yielded = false;
        poll_fn(|context| {
            let mut state = self.state.lock();
            // The timer rounds up to milliseconds.
            if state.mail.can_wait(can_wait)
                && Instant::now() < deadline
                && at_deadline.as_mut().poll(context).is_pending()
            {
                state.can_wait = can_wait;
                state.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            state.waker = None;
            if !std::mem::replace(&mut has_yielded, true) {
                // Unlike `yield_now`, this polls no sockets, which would cost a system call.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Ready(state.take())
        })
        .await
    }

    /// Drops all inputs, and refuses later ones.
    pub(crate) fn close(&self) {
        let closed = Mail {
            closed: true,
            ..Mail::default()
        };
        let (dropped, waker) = {
            let mut state = self.state.lock();
            state.message_bytes = 0;
            let dropped = std::mem::replace(&mut state.mail, closed);
            (dropped, state.waker.take())
        };
        wake(waker);
        // Outside of the lock, as above.
        drop(dropped);
    }

    /// Returns the number of waiting messages and their bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.mail.messages.len(), state.message_bytes)
    }
}

fn wake(waiting: Option<Waker>) {
    if let Some(waker) = waiting {
        waker.wake();
    }
}

impl State {
    fn take(&mut self) -> Mail {
        let count = self.mail.messages.len().min(MESSAGES_AT_ONCE);
        let later = self.mail.messages.split_off(count);
        self.message_bytes = later.iter().map(bytes_of).sum();
        let next = Mail {
            messages: later,
            closed: self.mail.closed,
            ..Mail::default()
        };
        std::mem::replace(&mut self.mail, next)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Context;
    use std::time::Duration;

    use super::*;
    use raft::eraftpb::{Entry, MessageType};

    fn message(bytes: usize) -> Message {
        let mut entry = Entry::default();
        entry.data = vec![0; bytes].into();
        let mut message = Message::default();
        message.set_entries(vec![entry].into());
        message
    }

    fn run<T>(future: impl Future<Output = T>) -> T {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().build().unwrap().block_on(future)
    }

    fn take_now(mailbox: &Mailbox) -> Mail {
        run(mailbox.take(Instant::now(), CanWait::default()))
    }

    #[test]
    fn messages_beyond_the_bounds_are_dropped_but_not_events() {
        let mailbox = Mailbox::default();
        mailbox.send_messages(vec![message(1); MESSAGES_MAX + 1]);
        for _ in 0..10 {
            assert!(mailbox.send(Event::Campaign));
        }
        let mail = take_now(&mailbox);
        assert_eq!(
            (mail.messages.len(), mail.events.len()),
            (MESSAGES_AT_ONCE, 10)
        );
        while !take_now(&mailbox).messages.is_empty() {}
        mailbox.send_messages(vec![message(MESSAGE_BYTES_MAX / 2); 2]);
        assert_eq!(take_now(&mailbox).messages.len(), 1);
        // An empty mailbox accepts a message of any size.
        mailbox.send_messages([message(MESSAGE_BYTES_MAX)]);
        assert_eq!(mailbox.depth().0, 1);
        assert_eq!(mailbox.messages_dropped.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn only_inputs_that_cannot_wait_end_the_wait() {
        let acknowledgement = |index| {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgAppendResponse);
            message.index = index;
            message
        };
        let (mailbox, later) = (Mailbox::default(), Instant::now() + Duration::from_secs(60));
        let can_wait = CanWait {
            applied: true,
            persisted: true,
            acknowledged: 5,
        };
        let mail = std::thread::scope(|scope| {
            let waiting = scope.spawn(|| run(mailbox.take(later, can_wait)));
            mailbox.send(Event::Applied(Vec::new()));
            mailbox.send(Event::Persisted(1, Ok(())));
            mailbox.send_messages([acknowledgement(5)]);
            mailbox.send_messages([acknowledgement(6)]);
            waiting.join().unwrap()
        });
        assert_eq!((mail.events.len(), mail.messages.len()), (2, 2));
        assert!(Instant::now() < later, "an input was overlooked");
    }

    /// Counts wake-ups.
    #[derive(Default)]
    struct Wakes(AtomicU64);

    impl std::task::Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Each operation holds the lock once, so that the orders of operations are all thread schedules.
    #[test]
    fn no_order_of_operations_loses_a_wakeup() {
        const LEN: u32 = 8;
        let can_wait = CanWait {
            applied: true,
            ..CanWait::default()
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().build().unwrap();
        let _entered = runtime.enter();
        for order in 0..3_u64.pow(LEN) {
            let (mailbox, wakes) = (Mailbox::default(), Arc::new(Wakes::default()));
            let waker = Waker::from(Arc::clone(&wakes));
            let mut context = Context::from_waker(&waker);
            let later = Instant::now() + Duration::from_secs(60);
            let mut take = pin!(mailbox.take(later, can_wait));
            let (mut mail, mut seen) = (None, None);
            let mut run_if_woken = || {
                let now = wakes.0.load(Ordering::Relaxed);
                if mail.is_none()
                    && seen.replace(now) != Some(now)
                    && let Poll::Ready(taken) = take.as_mut().poll(&mut context)
                {
                    mail = Some(taken);
                }
            };
            let (mut sent, mut is_urgent) = (0, false);
            for step in 0..LEN {
                let event = match order / 3_u64.pow(step) % 3 {
                    0 => {
                        run_if_woken();
                        continue;
                    }
                    1 => Event::Applied(Vec::new()),
                    _ => Event::Campaign,
                };
                is_urgent |= matches!(event, Event::Campaign);
                sent += 1;
                mailbox.send(event);
            }
            (0..LEN).for_each(|_| run_if_woken());
            assert_eq!(mail.is_some(), is_urgent, "order {order}");
            let taken = mail.map_or(0, |mail| mail.events.len());
            assert_eq!(
                taken + mailbox.state.lock().mail.events.len(),
                sent,
                "order {order}"
            );
        }
    }

    #[test]
    fn closed_mailbox_refuses_everything() {
        let mailbox = Mailbox::default();
        mailbox.close();
        assert!(!mailbox.send(Event::Campaign));
        mailbox.send_messages([message(1)]);
        assert!(take_now(&mailbox).closed);
        assert_eq!(mailbox.depth().0, 0);
    }
}
