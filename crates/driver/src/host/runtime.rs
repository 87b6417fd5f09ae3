//! Starts the raft task and the threads of a node, and waits for their end.
//!
//! ```text
//! transport -> TransportHandle -> Mailbox -> raft task -> LogStore::submit_ready -> Mailbox
//!                      |                          |            |-> transport (acknowledgements)
//!                      |                          |-> transport (messages)
//!                      |                          |-> ApplyQueue -> apply thread -> Mailbox
//!                      |                          |                     |-> snapshot thread (jobs)
//!                      |                          |-> a thread per outgoing snapshot
//!                      |-> FrameRouter -> receiving thread (snapshots) -> Mailbox
//! ```

use std::cell::Cell;
use std::convert::Infallible;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::Message;
use tokio::runtime::Handle;

use crate::apply::applier::Applier;
use crate::consensus::peer::Peer;
use crate::host::apply_queue::ApplyQueue;
use crate::host::apply_thread::{ApplyThread, run_jobs};
use crate::host::mailbox::Event;
use crate::host::raft_task::RaftTask;
use crate::host::shared::Shared;
use crate::host::streams::{Arrived, receive};
use crate::model::error::{Error, Result};
use crate::model::identity::Identity;
use crate::model::log_store::LogStore;
use crate::model::state_machine::StateMachine;

thread_local! {
    static IS_NODE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// How long the drop of a node waits for its threads.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

/// A running node. Its drop stops it.
pub(crate) struct Running<M: StateMachine> {
    pub shared: Arc<Shared>,
    pub queue: Arc<ApplyQueue<M>>,
    /// Disconnected once every thread has ended and released the store.
    ended: Mutex<mpsc::Receiver<Infallible>>,
}

impl<M: StateMachine> Drop for Running<M> {
    fn drop(&mut self) {
        self.shared.mailbox.close();
        let core = self.shared.options.runtime.as_ref().map(Handle::id);
        let is_on_core = core.is_some() && core == Handle::try_current().ok().map(|on| on.id());
        if IS_NODE_THREAD.get() || is_on_core {
            // It cannot wait for its own end.
            return;
        }
        let ended = self.ended.get_mut().recv_timeout(DROP_TIMEOUT);
        if ended == Err(mpsc::RecvTimeoutError::Timeout) {
            let id = self.shared.network.id();
            log::warn!("threads of node {id} still run {DROP_TIMEOUT:?} after its drop");
        }
    }
}

/// Starts the threads of a node whose machine has the state in the store.
pub(crate) fn start<S: LogStore, M: StateMachine>(
    shared: &Arc<Shared>,
    identity: Identity,
    mut applier: Applier<S, M>,
) -> Result<Running<M>> {
    let checkpoint = applier.configure(&shared.options);
    let store = applier.store().clone();
    let mut options = shared.options.peer.clone();
    (options.id, options.incarnation) = (identity.node_id, shared.incarnation);
    let apply_bytes_max = shared.options.apply_bytes_max as u64;
    options.committed_bytes_max = options.committed_bytes_max.min(apply_bytes_max);
    shared.removed.store(identity.removed, Ordering::Release);
    shared.network.set_identity(identity);
    let (applied, membership) = (applier.applied(), applier.membership().clone());
    shared.network.set_membership(membership.clone());
    let of = Arc::clone(shared);
    let on_persisted = Arc::new(move |number, result: raft_rocks::Result<Vec<Message>>| {
        let mut messages = Vec::new();
        let result = result.map(|acknowledgements| messages = acknowledgements);
        // Before the messages: the leader may commit the entries at once, and a client that learns
        // of that reads them here.
        of.mailbox.send(Event::Persisted(number, result));
        // The leader repeats what is lost.
        if let Err(cause) = of.network.send_messages(messages) {
            of.mailbox.send(Event::Failed(cause));
        }
    });
    let mut peer = Peer::new(options, store.clone(), applied, membership, on_persisted)?;
    peer.on_checkpoint(checkpoint);
    // The store may outlive the node.
    let of = Arc::downgrade(shared);
    store.set_async_fetch(Arc::new(move |context| {
        if let Some(of) = of.upgrade() {
            of.mailbox.send(Event::Fetched(context));
        }
    }))?;
    let preprocessor = applier.machine().preprocessor();
    let queue = Arc::new(ApplyQueue::new(shared.options.apply_bytes_max));
    let arrived: Arc<Arrived<S>> = Arc::default();
    let (jobs, received_jobs) = mpsc::channel();

    let mut apply = ApplyThread {
        applier,
        queue: Arc::clone(&queue),
        shared: Arc::clone(shared),
        jobs: jobs.clone(),
    };
    let (job_store, frame_store) = (store.clone(), store.clone());
    let (frames, frame_arrived) = (shared.frames.incoming(), Arc::clone(&arrived));
    let (streams_alive, streams_ended) = mpsc::channel();
    let raft = RaftTask::new(
        peer,
        Arc::clone(shared),
        Arc::clone(&queue),
        jobs,
        arrived,
        preprocessor,
        streams_alive,
    );
    let (alive, ended) = mpsc::channel();
    let (raft_shared, raft_queue) = (Arc::clone(shared), Arc::clone(&queue));
    let start_all = || {
        let helpers = [
            spawn("raft-apply", shared, move |_| apply.run())?,
            spawn("raft-snapshot", shared, move |shared| {
                run_jobs(&job_store, &received_jobs, shared)
            })?,
            spawn("raft-receive", shared, move |shared| {
                receive(frame_store, frames, shared, &frame_arrived);
                Ok(())
            })?,
        ];
        let thread = std::thread::Builder::new().name("raft-node".to_owned());
        let run = move || {
            IS_NODE_THREAD.set(true);
            run(
                raft,
                &streams_ended,
                &raft_shared,
                &raft_queue,
                store,
                helpers,
            );
            drop(alive);
        };
        thread.spawn(run).map_err(Error::thread("raft-node"))
    };
    if let Err(e) = start_all() {
        // Ends the threads that have started.
        queue.close();
        shared.frames.close();
        return Err(e);
    }
    Ok(Running {
        shared: Arc::clone(shared),
        queue,
        ended: Mutex::new(ended),
    })
}

/// Starts a thread whose failure, panics included, stops the node.
fn spawn(
    name: &'static str,
    shared: &Arc<Shared>,
    body: impl FnOnce(&Shared) -> Result<()> + Send + 'static,
) -> Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    let run = move || {
        IS_NODE_THREAD.set(true);
        let cause = match catch_unwind(AssertUnwindSafe(|| body(&shared))) {
            Ok(Ok(())) => return,
            Ok(Err(e)) => shared.cause_of(&e),
            Err(_) => format!("thread {name} panicked"),
        };
        shared.mailbox.send(Event::Failed(cause));
    };
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(run).map_err(Error::thread(name))
}

/// Waits for the end of the raft task, and ends the other threads. Then only the handles of the
/// node are left.
fn run<S: LogStore, M: StateMachine>(
    raft: RaftTask<S, M>,
    streams_ended: &mpsc::Receiver<Infallible>,
    shared: &Shared,
    queue: &ApplyQueue<M>,
    store: S,
    helpers: [JoinHandle<()>; 3],
) {
    let ended = run_on(shared.options.runtime.as_ref(), raft.run());
    let id = shared.network.id();
    match &ended {
        Ok(()) => log::info!("node {id} stops"),
        Err(cause) => log::error!("node {id} stops, and must be opened again: {cause}"),
    }
    let cause = ended.as_ref().err();
    shared.stop(Arc::from(cause.map_or("it was shut down", String::as_str)));
    // The streams end with the frame router, which is closed now.
    let _ = streams_ended.recv();
    queue.close();
    for thread in helpers {
        let _ = thread.join();
    }
    if ended.is_ok()
        && let Err(e) = store.sync()
    {
        log::error!("node {id}: {e}");
    }
    drop(store);
    shared.finished.send_replace(true);
}

/// Runs the raft task on this runtime, or on this thread, and waits for its end.
fn run_on(
    runtime: Option<&Handle>,
    raft: impl Future<Output = Result<(), String>> + Send + 'static,
) -> Result<(), String> {
    let Some(runtime) = runtime else {
        let own = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        return own.map_err(|e| e.to_string())?.block_on(raft);
    };
    let ended = runtime.block_on(runtime.spawn(raft));
    ended.unwrap_or_else(|_| Err("its runtime was shut down".to_owned()))
}
