//! The task of a server.

use std::pin::Pin;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

/// A running server with its shutdown signal.
pub(super) struct ServerTask<T> {
    shutdown: watch::Sender<bool>,
    task: JoinHandle<T>,
}

impl<T: Send + 'static> ServerTask<T> {
    /// Spawns a server, which gets a future that completes at shutdown.
    pub(super) fn spawn<F>(
        serve: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> F,
    ) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let shutdown = watch::Sender::new(false);
        let mut signal = shutdown.subscribe();
        let signalled = async move {
            // An error means that the sender was dropped.
            let _ = signal.wait_for(|signal| *signal).await;
        };

        let task = tokio::spawn(serve(Box::pin(signalled)));
        ServerTask { shutdown, task }
    }

    /// Asks the server to shut down, without waiting for it.
    pub(super) fn signal(&self) {
        self.shutdown.send_replace(true);
    }

    /// Shuts the server down, and returns its result.
    pub(super) async fn stop(self) -> Result<T, JoinError> {
        self.signal();
        self.task.await
    }

    pub(super) async fn abort(self) {
        self.task.abort();
        // The result is the error of the aborted task.
        let _ = self.task.await;
    }
}
