//! Fixed pools of threads.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::model::{Error, Result};

thread_local! {
    /// Whether this thread belongs to a host, and so must not wait for one.
    pub(crate) static IS_HOST_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The threads of a tokio runtime. Dropping this value ends its own threads, but does not wait for
/// them.
pub(crate) struct Threads {
    /// The runtime, unless it belongs to the application.
    runtime: Option<Runtime>,
    pub handle: Handle,
}

impl Threads {
    /// Creates a pool for `spawn_blocking`, which takes the work in the order of its arrival.
    pub(crate) fn pool(name: &'static str, threads: usize) -> Result<Self> {
        let mut builder = Builder::new_current_thread();
        Threads::start(name, builder.max_blocking_threads(threads))
    }

    /// Uses the caller's runtime for tasks, or starts one thread.
    pub(crate) fn executor(given: Option<&Handle>) -> Result<Self> {
        if let Some(handle) = given.cloned() {
            return Ok(Threads {
                runtime: None,
                handle,
            });
        }

        let mut builder = Builder::new_multi_thread();
        Threads::start("raft", builder.worker_threads(1).enable_time())
    }

    fn start(name: &'static str, builder: &mut Builder) -> Result<Self> {
        let runtime = builder
            .on_thread_start(|| IS_HOST_THREAD.set(true))
            .thread_name(name)
            .build()
            .map_err(|cause| Error::Thread { name, cause })?;
        Ok(Threads {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Runs a function in the pool, and returns its result.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let ended = self.handle.spawn_blocking(work).await;
        ended.map_err(|_| Error::Panicked("a thread of the pool"))
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs `work`, and turns its panic into an error that blames `what`.
pub(crate) fn catch<T>(what: &'static str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(Error::Panicked(what)))
}
