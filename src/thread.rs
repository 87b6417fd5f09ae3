//! Starts and joins the threads of the store.

use std::thread::{Builder, JoinHandle, current};

use crate::error::{Error, Reason, Result};
use crate::fork;

/// Starts a thread that the system shows under `name`.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    fork::watch();
    let started = Builder::new().name(name.to_owned()).spawn(run);
    started.map_err(|source| Error(Reason::Thread { name, source }))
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
