//! `raft-engine` as in TiKV: one writer thread merges the queued appends of all groups into one
//! batch, syncs it, and notifies the groups.
//!
//! TiKV's writer may wait 20 us for more appends when a batch is small. This one does not, because
//! the wait helps only if syncs take longer.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use ::raft_engine::{Engine, LogBatch};
use anyhow::{Context as _, Result, anyhow};
use parking_lot::{Condvar, Mutex};
use raft_rocks::raft::eraftpb::{Entry, HardState};

use super::contender::{Contender, Done, Setup};
use super::raft_engine;

/// `raft-engine` with a writer thread.
pub struct RaftEngineWriter {
    engine: Arc<Engine>,
    /// The drop of the sender ends the writer.
    queue: Option<Sender<Task>>,
    writer: Option<JoinHandle<()>>,
    waiters: Vec<Arc<Waiter>>,
}

struct Task {
    group: u64,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    notification: Notification,
}

/// The way to report that an append is durable.
enum Notification {
    Call(Done),
    Wake(Arc<Waiter>),
}

/// A blocked thread of a group.
#[derive(Default)]
struct Waiter {
    result: Mutex<Option<Written>>,
    ready: Condvar,
}

/// The result of an append, and its buffer for reuse.
struct Written {
    result: Result<()>,
    entries: Vec<Entry>,
}

impl RaftEngineWriter {
    /// Opens the engine in `dir` and starts the writer.
    pub fn open(dir: &Path, setup: Setup) -> Result<Self> {
        let engine = Arc::new(raft_engine::open(dir, setup)?);
        let (queue, tasks) = mpsc::channel();
        let writer_engine = Arc::clone(&engine);
        let writer = thread::Builder::new()
            .name("store-writer".to_owned())
            .spawn(move || write_all(&writer_engine, &tasks, setup.synced))?;

        Ok(RaftEngineWriter {
            engine,
            queue: Some(queue),
            writer: Some(writer),
            waiters: (0..setup.groups).map(|_| Arc::default()).collect(),
        })
    }

    fn send(&self, task: Task) -> Result<()> {
        let queue = self.queue.as_ref().context("the writer thread has ended")?;
        queue
            .send(task)
            .map_err(|_| anyhow!("the writer thread has ended"))
    }
}

impl Drop for RaftEngineWriter {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            eprintln!("the writer of raft-engine-writer panicked");
        }
    }
}

/// Runs the writer: one batch and one sync for all queued appends.
fn write_all(engine: &Engine, tasks: &Receiver<Task>, synced: bool) {
    let mut batch = LogBatch::default();
    let mut batched_tasks = Vec::new();
    while let Ok(first) = tasks.recv() {
        let mut result = Ok(());
        for task in std::iter::once(first).chain(tasks.try_iter()) {
            let hard_state = task.hard_state.as_ref();
            let added = raft_engine::add(&mut batch, task.group, &task.entries, hard_state);
            result = result.and(added);
            batched_tasks.push(task);
        }

        let result = result.and_then(|()| Ok(engine.write(&mut batch, synced)?));
        let failure = result.err().map(|error| format!("{error:#}"));

        for task in batched_tasks.drain(..) {
            let result = match &failure {
                None => Ok(()),
                Some(failure) => Err(anyhow!("{failure}")),
            };
            task.notification.send(result, task.entries);
        }
    }
}

impl Notification {
    fn send(self, result: Result<()>, entries: Vec<Entry>) {
        match self {
            Notification::Call(done) => done(result),
            Notification::Wake(waiter) => {
                *waiter.result.lock() = Some(Written { result, entries });
                waiter.ready.notify_one();
            }
        }
    }
}

impl Waiter {
    fn wait(&self) -> Written {
        let mut result = self.result.lock();
        loop {
            match result.take() {
                Some(written) => return written,
                None => self.ready.wait(&mut result),
            }
        }
    }
}

impl Contender for RaftEngineWriter {
    fn append(
        &self,
        group: u64,
        entries: &mut Vec<Entry>,
        hard_state: Option<&HardState>,
    ) -> Result<()> {
        let waiter = self.waiters.get(group as usize).context("unknown group")?;
        self.send(Task {
            group,
            entries: std::mem::take(entries),
            hard_state: hard_state.cloned(),
            notification: Notification::Wake(Arc::clone(waiter)),
        })?;

        let written = waiter.wait();
        *entries = written.entries;
        written.result
    }

    fn submit(
        &self,
        group: u64,
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        done: Done,
    ) -> Result<()> {
        self.send(Task {
            group,
            entries,
            hard_state,
            notification: Notification::Call(done),
        })
    }

    fn compact(&self, group: u64, first: u64) -> Result<()> {
        self.engine.compact_to(group, first);
        Ok(())
    }

    fn purge(&self) -> Result<()> {
        self.engine.purge_expired_files()?;
        Ok(())
    }

    fn fetch(&self, group: u64, low: u64, high: u64, max_size: Option<u64>) -> Result<Vec<Entry>> {
        raft_engine::fetch(&self.engine, group, low, high, max_size)
    }
}
