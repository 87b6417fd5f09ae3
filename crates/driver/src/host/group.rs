//! A running group: its replica, its machine, and the work that waits for the host's pools.
//!
//! Invariants:
//! 1. The task, each pool thread that works for the group, and each stream hold the [`Group`]. The last one
//!    syncs and releases the store, on a thread that may block, and then reports the end.
//! 2. The replica is locked only while it computes. Its outputs are carried out afterwards.
//! 3. After a stop the machine gets no further work, but the identity and finished snapshots are stored.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::mailbox::{Permit, Responder};
use super::state::Registration;
use super::worker::{Queue, Threads, catch};
use crate::apply::applier::Applier;
use crate::apply::applier::snapshots::SnapshotJob;
use crate::consensus::peer::Committed;
use crate::model::error::{Error, Result};
use crate::model::identity::Identity;
use crate::model::ids::NodeId;
use crate::model::log_store::LogStore;
use crate::model::state_machine::StateMachine;
use crate::protocol::snapshot_stream::Incoming;
use crate::protocol::transport::{Envelope, SnapshotFrame};
use crate::replica::Replica;

/// The time after which a group lets others have its pool thread.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Reads the machine.
pub(crate) type Query<M> = Box<dyn FnOnce(&M) + Send>;

/// Work for the machine.
pub(super) enum ApplyTask<M> {
    Entries(Committed),
    Restore,
    Query(Query<M>, Permit),
    Snapshot,
}

/// Work for the store.
pub(super) enum StoreTask {
    Snapshot(Box<SnapshotJob>),
    Compact(u64),
}

/// A frame of a received snapshot with its stream, and the packet for the reply.
pub(super) type ReceivedFrame = (u64, SnapshotFrame, Envelope);

pub(super) struct Group<S: LogStore, M: StateMachine> {
    pub replica: Mutex<Replica<S, Responder>>,
    pub applier: Mutex<Applier<S, M>>,
    pub incoming: Mutex<Incoming<S>>,
    pub apply_tasks: Queue<ApplyTask<M>>,
    pub store_tasks: Queue<StoreTask>,
    pub identities: Queue<Identity>,
    pub frames: Queue<ReceivedFrame>,
    /// The outgoing streams by receiver, with their ids.
    pub outgoing: Mutex<HashMap<NodeId, (u64, mpsc::Sender<SnapshotFrame>)>>,
    pub snapshot_timeout: Duration,
    pub store: S,
    /// The last field: it is dropped after all handles of the store.
    pub place: Registration,
}

/// A queue of a group, its pool, and the function that runs its tasks.
pub(super) struct Worker<G, T> {
    pub name: &'static str,
    pub parts: fn(&G) -> (&Queue<T>, &Threads),
    pub run: fn(&Arc<G>, T) -> Result<()>,
}

impl<S: LogStore, M: StateMachine> Group<S, M> {
    /// Changes the tasks of a worker, and starts it if it is idle.
    pub(super) fn push<T: 'static>(
        self: &Arc<Self>,
        worker: Worker<Self, T>,
        add: impl FnOnce(&mut VecDeque<T>),
    ) {
        if (worker.parts)(self).0.push(add) {
            self.spawn(worker);
        }
    }

    fn spawn<T: 'static>(self: &Arc<Self>, worker: Worker<Self, T>) {
        let group = Arc::clone(self);
        (worker.parts)(self).1.handle.spawn_blocking(move || {
            let begun = Instant::now();
            while let Some(task) = (worker.parts)(&group).0.next() {
                if let Err(cause) = catch(worker.name, || (worker.run)(&group, task)) {
                    group.place.mailbox.close(cause);
                }
                if begun.elapsed() > TIME_SLICE {
                    return group.spawn(worker);
                }
            }
        });
    }

    /// Drops the handle of a task, which must not block.
    pub(super) fn release(self: Arc<Self>) {
        let pool = self.place.host.0.control_pool.handle.clone();
        if let Some(last) = Arc::into_inner(self) {
            pool.spawn_blocking(move || drop(last));
        }
    }

    /// Logs the failure of a snapshot, and lets the store know if the cause is damage.
    pub(super) fn snapshot_failed(&self, what: &str, error: &Error) {
        log::warn!("group {} cannot {what}: {error}", self.place.group);
        if error.is_damage() {
            self.store.report_damage();
        }
    }
}

impl<S: LogStore, M: StateMachine> Drop for Group<S, M> {
    fn drop(&mut self) {
        let cause = self.place.mailbox.stopped.borrow().clone();
        if matches!(cause.as_deref(), Some(Error::ShutDown))
            && let Err(e) = self.store.sync()
        {
            log::error!("group {}: {e}", self.place.group);
        }
    }
}
