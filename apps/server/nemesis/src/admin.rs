//! Status and administration of a node over its client port.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, RedisError, RedisResult};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Timeout for the statistics of a healthy node.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for other commands, during which the node may wait for a leader.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

const REDIRECTS_MAX: usize = 4;

/// The response to RAFTSTATS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Whether the node believes that it is the leader.
    pub is_leader: bool,
    /// The node's id.
    pub id: u64,
    /// The id of the node's store in Raft, which a replacement changes.
    pub raft_id: u64,
    /// The current term.
    pub term: u64,
    /// The leader's id, 0 if unknown.
    pub leader: u64,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The first index of the log.
    pub first: u64,
    /// The last index of the log.
    pub last: u64,
    /// The number of voters.
    pub voters: u64,
    /// The number of learners.
    pub learners: u64,
}

impl Stats {
    /// Returns whether the node accepts `leader` in its term. A leader follows itself.
    pub fn follows(&self, leader: &Stats) -> bool {
        self.leader == leader.id && self.term == leader.term
    }
}

/// Connects to a node; `timeout` holds for the connection and for each response.
///
/// # Errors
/// The connection failed.
pub async fn connect(node: SocketAddr, timeout: Duration) -> RedisResult<MultiplexedConnection> {
    let client = redis::Client::open(format!("redis://{node}/"))?;
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(timeout))
        .set_response_timeout(Some(timeout));
    let connected = client.get_multiplexed_async_connection_with_config(&config);
    connected.await
}

/// Sends a command and returns the response.
///
/// # Errors
/// The node returned an error, or no response in time.
pub async fn request<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    words: &[&str],
) -> RedisResult<T> {
    let mut command = Cmd::new();
    for word in words {
        command.arg(word);
    }
    command.query_async(connection).await
}

/// Requests statistics, and keeps one connection per node. Closed connections would stay in the
/// kernel's table of sockets for a minute, and a proxy reads that table for each new connection.
#[derive(Clone, Default)]
pub struct StatsClient(Arc<Mutex<HashMap<SocketAddr, MultiplexedConnection>>>);

impl StatsClient {
    /// Returns a node's statistics, or `None` if it does not respond.
    pub async fn stats(&self, node: SocketAddr) -> Option<Stats> {
        let open = self.0.lock().remove(&node);
        let response = async {
            let mut connection = match open {
                Some(connection) => connection,
                None => connect(node, STATS_TIMEOUT).await?,
            };
            let response = request::<Vec<String>>(&mut connection, &["RAFTSTATS"]).await?;
            self.0.lock().insert(node, connection);
            RedisResult::Ok(response)
        };
        let response = tokio::time::timeout(STATS_TIMEOUT, response).await;
        Some(parse(&response.ok()?.ok()?))
    }
}

fn parse(response: &[String]) -> Stats {
    let pairs = response.chunks_exact(2);
    let pairs = pairs.filter_map(|pair| Some((pair.first()?.as_str(), pair.last()?.as_str())));
    let fields: BTreeMap<&str, &str> = pairs.collect();
    let number = |name| {
        let field = fields.get(name);
        field.and_then(|text| text.parse().ok()).unwrap_or(0)
    };

    Stats {
        is_leader: fields.get("state") == Some(&"Leader"),
        id: number("id"),
        raft_id: number("raft_id"),
        term: number("term"),
        leader: number("leader"),
        commit: number("commit_index"),
        applied: number("applied_index"),
        first: number("first_log_index"),
        last: number("last_log_index"),
        voters: number("voters"),
        learners: number("learners"),
    }
}

/// Returns the metrics with whole values from a node's HTTP address, or `None` if it does not
/// respond.
pub async fn metrics(node: SocketAddr) -> Option<BTreeMap<String, u64>> {
    let mut text = String::new();
    let response = async {
        let mut stream = TcpStream::connect(node).await?;
        let request = format!("GET /metrics HTTP/1.0\r\nHost: {node}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut text).await
    };
    tokio::time::timeout(STATS_TIMEOUT, response)
        .await
        .ok()?
        .ok()?;

    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    let values = pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?)));
    Some(values.collect())
}

/// Runs an administrative command, and follows redirects to the leader.
///
/// # Errors
/// The node refused the command or did not respond.
pub async fn execute(mut node: SocketAddr, words: &[&str]) -> Result<()> {
    let command = || words.join(" ");
    for _ in 0..REDIRECTS_MAX {
        let connection = connect(node, COMMAND_TIMEOUT).await;
        let mut connection = connection.with_context(command)?;
        let response = request::<redis::Value>(&mut connection, words).await;
        match response.as_ref().err().and_then(redirect) {
            None => return response.map(drop).with_context(command),
            Some(leader) => node = leader,
        }
    }
    bail!("{}: too many redirects", command())
}

/// Returns the address in an error `-TRY host:port`.
pub fn redirect(error: &RedisError) -> Option<SocketAddr> {
    if error.code() != Some("TRY") {
        return None;
    }
    error.detail()?.parse().ok()
}
