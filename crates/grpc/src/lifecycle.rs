//! The start and the end of a node's thread, port and background task.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinError, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::calls::maintenance;
use crate::error::{Error, Result};
use crate::machine::Machine;
use crate::members::callers::Callers;
use crate::net::address::Address;
use crate::net::{renewal, server};
use crate::options::Options;
use crate::service::routes;
use crate::shared::Shared;
use crate::worker::Worker;

/// A started node.
///
/// Invariants:
/// 1. The node stops when this value or the tokio runtime is dropped. The runtime then waits for
///    the thread, so that no process exits while RocksDB is closing.
/// 2. The end is announced after the store and the port are closed.
pub(crate) struct Lifecycle {
    node: StopOnDrop,
    exit_result: watch::Receiver<Option<Result<()>>>,
}

struct StopOnDrop(Arc<Shared>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop(Ok(()));
    }
}

impl Lifecycle {
    /// Checks the options, opens the port and the store, and spawns the task that runs the node.
    pub(crate) async fn start(
        dir: PathBuf,
        machine: impl Machine,
        options: Options,
    ) -> Result<Self> {
        let mut options = options.checked()?;
        let is_port_new = Address::parse(&options.address)?.port == 0;
        let listener = bind(&mut options).await?;

        // If the caller gives up, its runtime would otherwise wait for a whole restore and replay.
        let stopping = CancellationToken::new();
        let interrupt = stopping.clone().drop_guard();
        let store_dir = dir.clone();
        let opening = spawn_blocking(move || Worker::open(&store_dir, machine, options, stopping));
        let worker = opening.await.unwrap_or_else(thread_failure)?;
        interrupt.disarm();

        let node = StopOnDrop(Arc::clone(&worker.shared));
        if is_port_new {
            *worker.shared.first_start.callers.lock() = Callers::NewAddress;
        }

        // A runtime that shuts down drops the task, which must stop the node. That can happen
        // before the task's first poll, so the guard is created here.
        let stop = StopOnDrop(Arc::clone(&worker.shared));
        let (announcer, exit_result) = watch::channel(None);
        tokio::spawn(async move {
            let _stop = stop;
            announcer.send(Some(run(worker, listener, dir).await))
        });
        Ok(Lifecycle { node, exit_result })
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.node.0
    }

    /// Waits until the store and the port are closed, and returns the cause of the stop.
    pub(crate) async fn ended(&self) -> Result<()> {
        // The announcer is dropped without a value if the runtime shuts down.
        let mut exit_result = self.exit_result.clone();
        let _ = exit_result.wait_for(Option::is_some).await;
        self.exit_result.borrow().clone().unwrap_or(Ok(()))
    }
}

/// Runs all parts of a node until it has stopped, and returns the cause.
async fn run(
    worker: Worker<impl Machine>,
    listener: Option<TcpListener>,
    #[cfg_attr(
        not(feature = "metrics"),
        expect(unused_variables, reason = "only the metrics measure the directory")
    )]
    dir: PathBuf,
) -> Result<()> {
    let shared = Arc::clone(&worker.shared);

    let thread = spawn_blocking(|| worker.run());
    let background = async {
        if let Some(removal) = shared
            .tasks
            .stopping
            .run_until_cancelled(maintenance::run(&shared))
            .await
        {
            shared.stop(Err(removal));
        }
    };
    let certificates = async {
        let options = &shared.options;
        if let Some(tls) = &options.tls {
            let renewing = renewal::run(tls, &options.address, options.election_timeout());
            shared.tasks.stopping.run_until_cancelled(renewing).await;
        }
    };
    let port = async {
        if let Some(listener) = listener {
            server::serve(
                server::builder(shared.options.node.in_flight_bytes),
                listener,
                routes(&shared),
                shared.options.tls.clone(),
                shared.tasks.stopping.clone(),
            )
            .await;
        }
    };

    let gauges = async {
        #[cfg(feature = "metrics")]
        shared
            .tasks
            .stopping
            .run_until_cancelled(crate::metrics::run(&shared, dir))
            .await;
    };

    let (close_result, ..) = tokio::join!(thread, background, certificates, port, gauges);
    shared.store.backups.wait_until_idle().await;

    // The cause of the stop takes precedence over a failure to close the store.
    let exit_result = shared
        .mailbox
        .exit_result()
        .unwrap_or(Ok(()))
        .and(close_result.unwrap_or_else(thread_failure));
    exit_result.inspect_err(|cause| {
        log::error!(
            "the node at {} has stopped: {cause}",
            shared.options.address
        )
    })
}

/// Opens the node's port, or returns `None` if the application serves the routes. Replaces port 0
/// in `options.address` with the port that the system has chosen.
async fn bind(options: &mut Options) -> Result<Option<TcpListener>> {
    let Some(listen) = &options.listen else {
        return Ok(None);
    };
    let failure = |error| {
        Error::failed(format!(
            "cannot listen on {listen}: {error}; pass a free port of this machine"
        ))
    };
    let listener = TcpListener::bind(listen).await.map_err(failure)?;

    let announced = Address::parse(&options.address)?;
    if announced.port == 0 {
        let port = listener.local_addr().map_err(failure)?.port();
        options.address = format!("{}:{port}", announced.host);
    }
    Ok(Some(listener))
}

fn thread_failure<T>(error: JoinError) -> Result<T> {
    Err(Error::failed(format!(
        "the node's thread has failed: {error}"
    )))
}
