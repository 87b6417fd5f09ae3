//! Clusters without unplanned elections, and the means to hold a request at a known step.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::mpsc;
use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks_grpc::{Consistency, Error, ErrorKind, Machine, Node, Options, Result};
use raft_rocks_testkit::DEADLINE;
use tokio::sync::watch;

use crate::cluster::{Cluster, customize, prepared_of, wait_for};
use crate::machine::Counter;

/// The timeout of a request that cannot succeed.
pub const SHORT: Duration = Duration::from_millis(100);
pub const COMMAND_BYTES_MAX: usize = (4 << 20) - 1280;

/// Sets an election timeout of 20 s, so that node 1 leads until it hands over.
pub fn without_elections(options: Options) -> Options {
    options.node_config(|config| config.raft.election_tick = 800)
}

/// Prepares a cluster of counters [`without_elections`].
pub fn steady(size: u64) -> Cluster<Counter> {
    steady_of(size)
}

pub fn steady_of<M: Machine + Default>(size: u64) -> Cluster<M> {
    let mut cluster = prepared_of(size);
    customize(&mut cluster, without_elections);
    cluster
}

/// Forms a cluster from the nodes that the test has started.
pub async fn form<M: Machine + Default>(cluster: &Cluster<M>) {
    cluster.node(1).init().await.unwrap();
    let numbers = Vec::from_iter(cluster.nodes().keys().copied());
    cluster.wait_for_voters(&numbers).await;
}

/// Starts a cluster of one, and waits until its node leads.
pub async fn single() -> (Cluster, Node<Counter>) {
    let cluster = steady(1).formed().await;
    let node = cluster.node(1).clone();
    wait_for(&node, |status| status.leading_term.is_some()).await;
    (cluster, node)
}

/// Asserts the kind of an error, and a part of its text.
#[track_caller]
pub fn assert_fails<T: Debug>(result: Result<T>, kind: ErrorKind, reason: &str) -> Error {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(reason), "{error}");
    error
}

pub async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap()
}

/// Runs a request up to its first wait, and returns the rest of it.
pub fn begin<'a, T: 'a>(
    request: impl Future<Output = T> + 'a,
) -> Pin<Box<dyn Future<Output = T> + 'a>> {
    let mut request = Box::pin(tokio::task::unconstrained(request));
    match request
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
    {
        std::task::Poll::Ready(output) => Box::pin(std::future::ready(output)),
        std::task::Poll::Pending => request,
    }
}

/// Holds threads until it is dropped.
pub struct Gate {
    is_reached: watch::Receiver<bool>,
    _closed: mpsc::Sender<()>,
}

impl Gate {
    /// Returns a gate, and a function that blocks at it.
    pub fn new() -> (Gate, impl Fn() + Send + Sync + 'static) {
        let (arrival, is_reached) = watch::channel(false);
        let (_closed, opening) = mpsc::channel();
        let opening = Mutex::new(opening);

        let pass = move || {
            arrival.send_replace(true);
            let _ = opening.lock().recv();
        };
        (
            Gate {
                is_reached,
                _closed,
            },
            pass,
        )
    }

    pub async fn reached(&mut self) {
        in_time(self.is_reached.wait_for(|is_reached| *is_reached))
            .await
            .unwrap();
    }
}

/// Blocks the thread of a node, as a hanging disk does, until the result is dropped.
pub async fn hang<M: Machine>(node: &Node<M>) -> Gate {
    let (mut gate, pass) = Gate::new();
    let _query = begin(node.query(Consistency::Local, move |_, _| pass()));
    gate.reached().await;
    gate
}
