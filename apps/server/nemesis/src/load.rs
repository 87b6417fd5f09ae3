//! Clients that send operations during the faults.
//!
//! A client sends one operation at a time to one node. It moves to another node when that one fails
//! or names the leader. Commands are random; each kind has its own keys, so that no command fails
//! on the type of a value. New keys replace the old ones after a while, because the time to check a
//! key grows faster than its number of operations.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use fastrand::Rng;
use parking_lot::RwLock;
use raft_rocks_server::resp::LEADER_UNKNOWN;
use raft_rocks_server::service::frontend::FrontendError;
use raft_rocks_testkit::try_until;
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisError, Value};
use tokio::task::JoinSet;

use crate::admin;
use crate::expiry::Interval;
use crate::history::{Action, Outcome, Recorder, State};

/// The number of keys in use at a time. The first two are registers, the next two are sums, and the
/// last one is a list.
const KEYS: u64 = 5;
/// Operations after which new keys are used.
const OPERATIONS_PER_KEYS: u64 = 1_000;
/// Timeout of a request. Nodes wait longer for a leader, so clients try another node before.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Characters of an error that are counted; the rest may differ each time.
const ERROR_CHARS_MAX: usize = 100;

/// Parameters of the load.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Prefix of every key.
    pub prefix: String,
    /// Number of clients.
    pub clients: usize,
    /// Average pause between two requests of a client.
    pub think: Duration,
    /// Seed of all random choices.
    pub seed: u64,
}

/// Running clients.
pub struct Load {
    /// The parameters.
    pub plan: Plan,
    /// The history of the clients.
    pub recorder: Arc<Recorder>,
    addresses: Arc<RwLock<Vec<SocketAddr>>>,
    is_stopping: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl Load {
    /// Starts clients of the nodes at these addresses.
    pub fn start(plan: &Plan, addresses: Vec<SocketAddr>) -> Self {
        let addresses = Arc::new(RwLock::new(addresses));
        let recorder = Arc::<Recorder>::default();
        let is_stopping = Arc::<AtomicBool>::default();
        let mut clients = JoinSet::new();
        for number in 0..plan.clients {
            let client = Client {
                plan: plan.clone(),
                number,
                rng: Rng::with_seed(plan.seed ^ (number as u64) << 32),
                addresses: Arc::clone(&addresses),
                recorder: Arc::clone(&recorder),
                connection: None,
                node: number,
                unique_writes: 0,
            };
            clients.spawn(client.run(Arc::clone(&is_stopping)));
        }
        Load {
            plan: plan.clone(),
            recorder,
            addresses,
            is_stopping,
            clients,
        }
    }

    /// Replaces the addresses of the nodes.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        *self.addresses.write() = addresses;
    }

    /// Waits for `count` more acknowledged operations.
    ///
    /// # Errors
    /// They were not acknowledged in time.
    pub async fn wait_for_acknowledged(&self, count: u64) -> Result<()> {
        let goal = self.recorder.acknowledged() + count;
        let reached = || async { (self.recorder.acknowledged() >= goal).then_some(()) };
        let waited = try_until("the cluster acknowledges operations", reached).await;
        waited.with_context(|| format!("{:?}", self.recorder.counts()))
    }

    /// Returns the keys that are in use now.
    pub fn keys(&self) -> Vec<u64> {
        let first = self.recorder.started() / OPERATIONS_PER_KEYS * KEYS;
        (first..first + KEYS).collect()
    }

    /// Stops the clients after their current operations, and returns the history.
    pub async fn stop(mut self) -> Arc<Recorder> {
        self.is_stopping.store(true, Ordering::Relaxed);
        while self.clients.join_next().await.is_some() {}
        self.recorder
    }
}

/// Returns the name of a key.
pub fn key_name(prefix: &str, key: u64) -> String {
    format!("{prefix}:{key}")
}

/// Returns whether the value of a key only grows: it is a sum or a list.
pub fn is_cumulative(key: u64) -> bool {
    key % KEYS >= 2
}

struct Client {
    plan: Plan,
    number: usize,
    rng: Rng,
    addresses: Arc<RwLock<Vec<SocketAddr>>>,
    recorder: Arc<Recorder>,
    connection: Option<MultiplexedConnection>,
    /// The position of the node's address, modulo their number.
    node: usize,
    unique_writes: u64,
}

impl Client {
    async fn run(mut self, is_stopping: Arc<AtomicBool>) {
        while !is_stopping.load(Ordering::Relaxed) {
            if self.connection.is_none() && !self.connect().await {
                self.disconnect();
            } else {
                match self.rng.u8(..) {
                    0..25 => self.write_unique().await,
                    25..30 => self.write_expiring().await,
                    30..50 => self.read_expiring().await,
                    _ => self.operate().await,
                }
            }
            let think = self.plan.think.mul_f64(2.0 * self.rng.f64());
            tokio::time::sleep(think).await;
        }
    }

    async fn connect(&mut self) -> bool {
        let address = {
            let addresses = self.addresses.read();
            addresses.get(self.node % addresses.len().max(1)).copied()
        };
        self.connection = match address {
            Some(address) => admin::connect(address, REQUEST_TIMEOUT).await.ok(),
            None => None,
        };
        self.connection.is_some()
    }

    /// Closes the connection and chooses another node.
    fn disconnect(&mut self) {
        self.connection = None;
        self.node = self.rng.usize(..1_000);
    }

    /// Writes a key that no client writes again.
    async fn write_unique(&mut self) {
        self.unique_writes += 1;
        let prefix = &self.plan.prefix;
        let number = self.number;
        let key = format!("{prefix}:once:{number}:{}", self.unique_writes);
        let value = format!("{}", self.rng.u64(..));
        match self.request(&["SET", &key, &value]).await {
            Ok(_) => self.recorder.record_unique_write(key, value),
            Err(e) => self.fail(&e),
        }
    }

    /// Writes a key that expires, soon or in a day.
    async fn write_expiring(&mut self) {
        self.unique_writes += 1;
        let prefix = &self.plan.prefix;
        let number = self.number;
        let name = format!("{prefix}:expiring:{number}:{}", self.unique_writes);
        let time_to_live = if self.rng.bool() {
            Duration::from_millis(self.rng.u64(50..100) << self.rng.u8(..6))
        } else {
            Duration::from_secs(86_400)
        };

        let invoked = self.recorder.now();
        let milliseconds = time_to_live.as_millis().to_string();
        match self
            .request(&["SET", &name, "v", "PX", &milliseconds])
            .await
        {
            Ok(_) => {
                let returned = self.recorder.now();
                let written = Interval { invoked, returned };
                self.recorder.expiring.add(name, time_to_live, written);
            }
            Err(e) => self.fail(&e),
        }
    }

    async fn read_expiring(&mut self) {
        let Some((number, name)) = self.recorder.expiring.choose(&mut self.rng) else {
            return;
        };
        let invoked = self.recorder.now();
        match self.request(&["GET", &name]).await {
            Ok(value) => {
                let returned = self.recorder.now();
                let read = Interval { invoked, returned };
                let exists = value != Value::Nil;
                self.recorder.expiring.record_read(number, read, exists);
            }
            Err(e) => self.fail(&e),
        }
    }

    /// Sends a random command for one of the keys in use, and records its outcome.
    async fn operate(&mut self) {
        let number = self.recorder.start();
        let key = number / OPERATIONS_PER_KEYS * KEYS + self.rng.u64(..KEYS);
        let token: Arc<str> = format!("{}.{number},", self.number).into();
        let mut action = self.choose_action(key, token);
        let name = key_name(&self.plan.prefix, key);

        let invoked = self.recorder.now();
        let response = match &action {
            Action::Replace(_, value) => {
                let value = Arc::clone(value);
                match self.replace(&name, &value).await {
                    Ok((seen, response)) => {
                        action = Action::Replace(seen, value);
                        response
                    }
                    Err(e) => {
                        self.fail(&e);
                        return self.recorder.record(key, invoked, Outcome::NotExecuted);
                    }
                }
            }
            Action::Get(_) => self.request(&["GET", &name]).await,
            Action::Set(value) => self.request(&["SET", &name, value]).await,
            Action::Increment(_) => self.request(&["INCR", &name]).await,
            Action::Append(token, _) => self.request(&["APPEND", &name, token]).await,
            Action::Delete(_) => self.request(&["DEL", &name]).await,
        };

        let outcome = match response {
            Ok(Value::Nil) if matches!(action, Action::Replace(..)) => Outcome::NotExecuted,
            Ok(response) => match with_response(&action, &response) {
                Some(done) => Outcome::Done(done),
                None => {
                    let error = format!("unexpected response to {action:?}: {response:?}");
                    self.recorder.record_error(error);
                    Outcome::Unknown(action)
                }
            },
            Err(e) => {
                self.fail(&e);
                if was_not_executed(&e) {
                    Outcome::NotExecuted
                } else {
                    Outcome::Unknown(action)
                }
            }
        };
        self.recorder.record(key, invoked, outcome);
    }

    /// Replaces a value unless another client changes it meanwhile. Returns the old value and the
    /// response to EXEC; or the error if that was not sent.
    async fn replace(
        &mut self,
        name: &str,
        value: &str,
    ) -> Result<(State, Result<Value, RedisError>), RedisError> {
        self.request(&["WATCH", name]).await?;
        let seen = self.request(&["GET", name]).await?;
        for words in [&["MULTI"][..], &["SET", name, value], &["GET", name]] {
            self.request(words).await?;
        }

        let seen = match with_response(&Action::Get(None), &seen) {
            Some(Action::Get(seen)) => seen,
            _ => return Err((ErrorKind::UnexpectedReturnType, "no value").into()),
        };
        Ok((seen, self.request(&["EXEC"]).await))
    }

    fn choose_action(&mut self, key: u64, token: Arc<str>) -> Action {
        let is_read = self.rng.u8(..) < 100;
        match key % KEYS {
            _ if is_read => Action::Get(None),
            0 | 1 if self.rng.u8(..) < 50 => Action::Delete(None),
            0 | 1 if self.rng.u8(..) < 100 => Action::Replace(None, token),
            0 | 1 => Action::Set(token),
            2 | 3 => Action::Increment(None),
            _ => Action::Append(token, None),
        }
    }

    async fn request(&mut self, words: &[&str]) -> Result<Value, RedisError> {
        match &mut self.connection {
            Some(connection) => admin::request(connection, words).await,
            None => Err((ErrorKind::Io, "not connected").into()),
        }
    }

    /// Counts the error and moves to the leader that it names, or to any other node.
    fn fail(&mut self, error: &RedisError) {
        self.recorder.record_error(describe(error));
        self.disconnect();
        if let Some(leader) = admin::redirect(error) {
            let addresses = self.addresses.read();
            let known = addresses.iter().position(|address| *address == leader);
            self.node = known.unwrap_or(self.node);
        }
    }
}

/// Describes an error so that equal causes have equal texts.
fn describe(error: &RedisError) -> String {
    if admin::redirect(error).is_some() {
        return "TRY another node".to_owned();
    }
    match (error.kind(), error.code()) {
        (ErrorKind::Server(_) | ErrorKind::Extension, Some(code)) => {
            let detail = error.detail().unwrap_or_default();
            let detail: String = detail.chars().take(ERROR_CHARS_MAX).collect();
            format!("{code} {detail}")
        }
        _ if error.is_timeout() => "no response in time".to_owned(),
        _ => "connection lost".to_owned(),
    }
}

/// Returns whether the server guarantees that the command was not and will not be executed. Other
/// errors may have that meaning too; treating them as unknown only weakens the check.
fn was_not_executed(error: &RedisError) -> bool {
    let detail = error.detail().unwrap_or_default();
    admin::redirect(error).is_some()
        || detail == LEADER_UNKNOWN
        || detail == FrontendError::StorageFull.to_string()
}

/// Returns the action with the response in it, or `None` if the command has no such response.
fn with_response(action: &Action, response: &Value) -> Option<Action> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).as_ref().into();
    Some(match (action, response) {
        (Action::Set(value), Value::Okay) => Action::Set(Arc::clone(value)),
        (Action::Get(_), Value::Nil) => Action::Get(None),
        (Action::Get(_), Value::BulkString(bytes)) => Action::Get(Some(text(bytes))),
        (Action::Increment(_), Value::Int(sum)) => Action::Increment(Some(*sum)),
        (Action::Append(token, _), Value::Int(len)) => {
            Action::Append(Arc::clone(token), Some(*len))
        }
        (Action::Delete(_), Value::Int(count)) => Action::Delete(Some(*count)),
        (Action::Replace(seen, value), Value::Array(replies)) => {
            let expected = [Value::Okay, Value::BulkString(value.as_bytes().to_vec())];
            return (*replies == expected)
                .then(|| Action::Replace(seen.clone(), Arc::clone(value)));
        }
        _ => return None,
    })
}
