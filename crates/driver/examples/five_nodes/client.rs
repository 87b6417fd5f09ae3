//! The client: puts pairs through any running node, repeats puts without a response, and remembers
//! the acknowledged ones.
//!
//! A put without a response may have been applied. It is repeated with the same session and
//! sequence number, and so applied once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_rocks_driver::{Node, RequestError, Session};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Nodes;
use crate::machine::{Machine, put_command};

/// The puts in progress.
pub const WINDOW: u64 = 16;
/// Longer than a proposal, and shorter than an election.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
/// The pause before a retry at another node. An election takes ten times as long.
const PAUSE: Duration = Duration::from_millis(100);

pub fn put_key(number: u64) -> String {
    format!("key-{number:06}")
}

pub fn put_value(number: u64) -> String {
    format!("value-of-{number}")
}

/// The responses to the client.
#[derive(Clone, Debug, Default)]
pub struct Responses {
    /// The acknowledged puts, with their indexes.
    pub acknowledged: BTreeMap<u64, u64>,
    /// The repetitions of puts.
    pub retries: u64,
    /// An error that makes repetitions useless.
    pub refusal: Option<String>,
}

pub struct Client {
    end: watch::Sender<u64>,
    pub responses: watch::Receiver<Responses>,
    /// The tasks end with the client.
    _workers: JoinSet<()>,
}

impl Client {
    /// Starts a client for `puts` pairs, which waits for [`allow_until`](Client::allow_until).
    pub fn new(nodes: &Nodes, puts: u64) -> Self {
        let (end, to_do) = watch::channel(0);
        let (sender, responses) = watch::channel(Responses::default());
        let next = Arc::new(AtomicU64::new(0));
        let workers = (1..=WINDOW).map(|id| Worker {
            // Unique in the cluster. Other clients would use a random number.
            client: id,
            nodes: Arc::clone(nodes),
            next: Arc::clone(&next),
            to_do: to_do.clone(),
            sender: sender.clone(),
        });
        Client {
            end,
            responses,
            _workers: workers.map(|worker| worker.put_all(puts)).collect(),
        }
    }

    /// Allows the puts before `end`.
    pub fn allow_until(&self, end: u64) {
        self.end.send_replace(end);
    }

    pub fn acknowledged(&self) -> u64 {
        self.responses.borrow().acknowledged.len() as u64
    }
}

/// Puts pairs in sequence.
struct Worker {
    client: u64,
    nodes: Nodes,
    next: Arc<AtomicU64>,
    to_do: watch::Receiver<u64>,
    sender: watch::Sender<Responses>,
}

impl Worker {
    async fn put_all(mut self, puts: u64) {
        loop {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let is_allow_until = self.to_do.wait_for(|end| *end > number).await.is_ok();
            if number >= puts || !is_allow_until {
                return;
            }
            let put = self.put(number).await;
            self.sender.send_modify(|responses| match put {
                Ok(index) => drop(responses.acknowledged.insert(number, index)),
                Err(e) => responses.refusal = Some(format!("put {number}: {e}")),
            });
        }
    }

    /// Repeats a put until it is acknowledged, and returns its index.
    async fn put(&self, number: u64) -> Result<u64, RequestError> {
        let session = Session {
            client: self.client,
            sequence: number,
            // Enough for fewer than 10,000 clients; otherwise use `Node::open_session`.
            since: 0,
        };
        let command = put_command(&put_key(number), &put_value(number));
        let mut attempt = number;
        loop {
            if let Some(node) = self.node(attempt) {
                let proposed = node.propose_in(session, command.clone());
                match timeout(ANSWER_TIME_MAX, proposed).await {
                    Ok(Ok(proposed)) => return Ok(proposed.index),
                    Ok(Err(e)) if !is_to_be_repeated(&e) => return Err(e),
                    Ok(Err(_)) | Err(_) => {
                        self.sender.send_modify(|responses| responses.retries += 1)
                    }
                }
            }
            attempt += 1;
            sleep(PAUSE).await;
        }
    }

    /// Each attempt uses another node, which forwards the command to the leader.
    fn node(&self, attempt: u64) -> Option<Node<Machine>> {
        let nodes = self.nodes.lock();
        let place = attempt.checked_rem(nodes.len() as u64)?;
        nodes.values().nth(place as usize).cloned()
    }
}

fn is_to_be_repeated(error: &RequestError) -> bool {
    let elsewhere = matches!(error, RequestError::Stopped { .. });
    // Safe because of the session.
    let is_unknown = *error == RequestError::OutcomeUnknown;
    error.is_retryable() || is_unknown || elsewhere
}
