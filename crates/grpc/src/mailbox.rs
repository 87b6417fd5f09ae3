//! The inputs of the node's thread.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Wake;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use raft_rocks_node::{Backup, Envelope};
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::{Contact, LocalRecord};
use crate::net::budget::Reservation;
use crate::query::Query;

/// The number in [`Action::HandOver`] that lets the leader choose its successor.
pub(crate) const BEST_SUCCESSOR: u64 = 0;

/// How recent the state is that a query sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The query sees every command that was acknowledged before it began. It runs on any member,
    /// and costs a round of messages to a majority.
    Linearizable,
    /// The query runs only on the leader, and sends no message. A leader that is cut off can return
    /// old data for two election timeouts, and so can one whose process was paused.
    Leader,
    /// The query sees the commands that this node has applied, and needs no leader. They include
    /// each command whose proposal has returned on this node since its start. After a crash, the
    /// latest earlier ones can be missing until the node has heard from a leader.
    Local,
}

/// The index and the output of a command. The type is erased, so that only the thread and the
/// handle are generic.
pub(crate) type AnyOutput = Box<dyn Any + Send>;

/// The events that a node can wait for before it runs.
pub(crate) enum Start {
    Init,
    Join {
        cluster: String,
        record: LocalRecord,
    },
    ConfirmMove,
}

/// A request to the node's thread, with the way back to its caller.
pub(crate) enum Task {
    /// The guard is that of `FirstStart::attempt`, which must outlast a caller that gives up.
    Start {
        start: Start,
        _guard: OwnedMutexGuard<()>,
        reply: Reply<()>,
    },
    Propose(Proposal),
    /// An action that only the leader can run. `sender` is the node that has requested it. The
    /// reply has the encoded table after an edit.
    Lead {
        action: Action,
        sender: Arc<Contact>,
        reply: Reply<Vec<u8>>,
    },
    Query {
        consistency: Consistency,
        query: Weak<dyn Query>,
        reply: Reply<()>,
    },
    /// The reply has the index of the snapshot.
    Snapshot {
        reply: Reply<u64>,
    },
    BeginBackup {
        reply: Reply<Backup>,
    },
    /// Deletes the applied entries.
    #[cfg(feature = "testing")]
    Compact {
        reply: Reply<()>,
    },
}

impl Task {
    pub(crate) fn fail(self, error: Error) {
        match self {
            Task::Start { reply, .. } | Task::Query { reply, .. } => reply.send(Err(error)),
            Task::Propose(Proposal { reply, .. }) => reply.send(Err(error)),
            Task::Lead { reply, .. } => reply.send(Err(error)),
            Task::Snapshot { reply } => reply.send(Err(error)),
            Task::BeginBackup { reply } => reply.send(Err(error)),
            #[cfg(feature = "testing")]
            Task::Compact { reply } => reply.send(Err(error)),
        }
    }

    fn is_abandoned(&self) -> bool {
        match self {
            Task::Start { reply, .. } | Task::Query { reply, .. } => reply.is_abandoned(),
            Task::Propose(Proposal { reply, .. }) => reply.is_abandoned(),
            Task::Lead { reply, .. } => reply.is_abandoned(),
            Task::Snapshot { reply } => reply.is_abandoned(),
            Task::BeginBackup { reply } => reply.is_abandoned(),
            #[cfg(feature = "testing")]
            Task::Compact { reply } => reply.is_abandoned(),
        }
    }
}

/// A command on its way to the log.
pub(crate) struct Proposal {
    pub command: Bytes,
    pub route: Route,
    /// The moment at which the command has waited for half of its time.
    pub halftime: Instant,
    pub deadline: Instant,
    /// The thread takes this to propose the command, and the caller to withdraw it.
    pub claim: Claim,
    pub reply: Reply<AnyOutput>,
}

/// The right to decide on a command, which one of its clones has at a time.
#[derive(Clone, Default)]
pub(crate) struct Claim(Arc<AtomicBool>);

impl Claim {
    /// Takes the right, and returns whether no clone has had it.
    pub(crate) fn take(&self) -> bool {
        !self.0.swap(true, Ordering::SeqCst)
    }

    /// Gives the right up, after an attempt that has had no effect.
    pub(crate) fn release(&self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

/// Says what a node that does not lead does with a command.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Route {
    Forward,
    Redirect,
    /// Refuses it, as does a node that leads another term than this one.
    InTerm(u64),
}

/// The way back to the caller of a task. A drop tells the caller that the outcome is unknown.
pub(crate) struct Reply<T> {
    pub sender: oneshot::Sender<Result<T>>,
    pub _reservation: Reservation,
}

impl<T> Reply<T> {
    pub(crate) fn send(self, result: Result<T>) {
        // The caller may have given up.
        let _ = self.sender.send(result);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }
}

/// News from the network.
pub(crate) enum Arrival {
    Message(Box<Envelope>),
    /// The process of the node with this Raft id has ended.
    Dead(u64),
    /// A process of the node with this Raft id has opened its first stream to this node.
    Started(u64),
}

/// The queues of the node's thread.
///
/// Invariants:
/// 1. Each item has a reservation, which bounds the queues even while the thread hangs.
/// 2. A closed mailbox stays empty, and tells each task that it has had no effect.
/// 3. Arrivals keep their order. A message after the report of its sender's death would otherwise
///    make that node the leader again.
#[derive(Default)]
pub(crate) struct Mailbox {
    state: Mutex<State>,
    signal: Condvar,
}

#[derive(Default)]
struct State {
    arrivals: Vec<(Arrival, Reservation)>,
    tasks: VecDeque<Task>,
    /// Whether the `DurableNode` has called its waker since the last `wait` returned.
    is_woken: bool,
    /// `Ok` after a requested stop, and otherwise the cause of the stop.
    exit_result: Option<Result<()>>,
    /// The start of the thread's current step, unless it waits for an input.
    busy_since: Option<Instant>,
    /// The last refusal that has sent a command back to its queue, and its time.
    last_refusal: Option<(Instant, Error)>,
}

impl Mailbox {
    pub(crate) fn push_arrival(&self, arrival: Arrival, reservation: Reservation) {
        let mut state = self.state.lock();
        if state.exit_result.is_none() {
            state.arrivals.push((arrival, reservation));
            self.signal.notify_one();
        }
    }

    /// Queues a task, or fails it at once if the node has stopped.
    pub(crate) fn push_task(&self, task: Task) {
        let mut state = self.state.lock();
        if state.exit_result.is_some() {
            drop(state);
            return task.fail(self.stopped_error());
        }

        state.tasks.push_back(task);
        self.signal.notify_one();
    }

    /// Waits for any input or until `deadline`, and takes the queued arrivals. Tasks stay queued
    /// for `pop_task`. Returns `None` once the mailbox is closed.
    ///
    /// The thread counts as busy from the return of this call until its next call.
    pub(crate) fn wait(&self, deadline: Instant) -> Option<Vec<(Arrival, Reservation)>> {
        let is_idle = |state: &mut State| {
            state.arrivals.is_empty()
                && state.tasks.is_empty()
                && !state.is_woken
                && state.exit_result.is_none()
        };

        let mut state = self.state.lock();
        state.busy_since = None;
        self.signal.wait_while_until(&mut state, is_idle, deadline);
        if state.exit_result.is_some() {
            return None;
        }

        state.busy_since = Some(Instant::now());
        state.is_woken = false;
        Some(std::mem::take(&mut state.arrivals))
    }

    /// Takes the oldest task whose caller still waits, and discards the tasks before it.
    pub(crate) fn pop_task(&self) -> Option<Task> {
        loop {
            let task = self.state.lock().tasks.pop_front()?;
            if !task.is_abandoned() {
                return Some(task);
            }
        }
    }

    /// Returns how long the thread has been in its current step, or zero while it waits for input.
    pub(crate) fn busy_time(&self) -> Duration {
        let since = self.state.lock().busy_since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Keeps the reason for which commands wait, for the callers whose time runs out meanwhile.
    pub(crate) fn record_refusal(&self, refusal: Error) {
        self.state.lock().last_refusal = Some((Instant::now(), refusal));
    }

    pub(crate) fn refusal_since(&self, start: Instant) -> Option<Error> {
        let (time, refusal) = self.state.lock().last_refusal.clone()?;
        (time >= start).then_some(refusal)
    }

    /// Tells the thread to end, drops the queued arrivals and fails the queued tasks. The first
    /// call decides the exit result.
    pub(crate) fn close(&self, exit_result: Result<()>) {
        let mut state = self.state.lock();
        state.exit_result.get_or_insert(exit_result);
        state.arrivals.clear();
        let tasks = std::mem::take(&mut state.tasks);
        drop(state);

        self.signal.notify_one();
        for task in tasks {
            task.fail(self.stopped_error());
        }
    }

    pub(crate) fn exit_result(&self) -> Option<Result<()>> {
        self.state.lock().exit_result.clone()
    }

    pub(crate) fn stopped_error(&self) -> Error {
        let text = match self.exit_result() {
            Some(Err(cause)) => format!("the node has stopped: {cause}"),
            _ => "the node has stopped".to_owned(),
        };
        Error::new(ErrorKind::Stopped, text)
    }
}

impl Wake for Mailbox {
    fn wake(self: Arc<Self>) {
        self.state.lock().is_woken = true;
        self.signal.notify_one();
    }
}
