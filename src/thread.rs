//! Starts and joins the threads of the store.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle, current, yield_now};
use std::time::{Duration, Instant};

use parking_lot::RwLock;

use crate::error::{Error, Reason, Result};
use crate::fork;

/// The longest wait for the system to remove the threads of [`check_available`].
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(1);

/// Starts a thread that the system shows under `name`.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    fork::watch();
    let started = Builder::new().name(name.to_owned()).spawn(run);
    started.map_err(|source| Error(Reason::Thread { name, source }))
}

/// Checks that the process can have `count` more threads, by starting them and letting them end.
/// No query could replace that trial, because users, control groups and memory all have limits.
pub(crate) fn check_available(name: &'static str, count: usize) -> Result<()> {
    let gate = Arc::new(RwLock::new(()));
    let closed_gate = gate.write();

    let mut threads = Vec::new();
    let started = (0..count).try_for_each(|_| {
        let gate = Arc::clone(&gate);
        threads.push(spawn(name, move || {
            drop(gate.read());
            entry_in_proc()
        })?);
        Ok(())
    });
    drop(closed_gate);

    // Linux counts a thread towards the limits until it removes its entry, which is after the join.
    // A debugger can delay that indefinitely.
    let deadline = Instant::now() + REMOVAL_WAIT_MAX;
    for entry in threads.into_iter().filter_map(|thread| thread.join().ok()?) {
        while entry.exists() && Instant::now() < deadline {
            yield_now();
        }
    }
    started
}

/// Returns the directory of the calling thread in `/proc`, if the system has one.
fn entry_in_proc() -> Option<PathBuf> {
    let entry = fs::read_link("/proc/thread-self").ok()?;
    Some(Path::new("/proc").join(entry))
}

/// Waits for the end of a thread, unless it is the calling thread.
pub(crate) fn join(handle: JoinHandle<()>) {
    let thread = handle.thread().clone();

    // A callback that drops the last handle closes the store on one of the store's own threads,
    // and a thread cannot join itself.
    if thread.id() == current().id() {
        return;
    }

    if handle.join().is_err() {
        log::error!("thread {} panicked", thread.name().unwrap_or_default());
    }
}
