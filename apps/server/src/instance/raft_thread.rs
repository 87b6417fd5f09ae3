//! The runtime for the connections between nodes.

use std::io;

use tokio::runtime::{Handle, Runtime};

/// One thread for the connections between nodes. A message passes through several tasks,
/// and on one thread none of them has to wake another thread. Clients have other threads, so that
/// their requests cannot delay a heartbeat.
pub(super) struct RaftThread(Option<Runtime>);

impl RaftThread {
    pub(super) fn start() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("raft")
            .enable_all()
            .build()?;
        Ok(RaftThread(Some(runtime)))
    }

    pub(super) fn handle(&self) -> Handle {
        self.0
            .as_ref()
            .map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        // A runtime must not be dropped in an asynchronous function.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
