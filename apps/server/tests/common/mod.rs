//! Clients of a cluster in this process.
#![allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "each test binary uses a part of it; a failed test may panic"
)]

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_rocks_server::settings::config::Settings;
use raft_rocks_server::settings::tokens::Tokens;
pub use raft_rocks_server::testing::Cluster;
pub use raft_rocks_server::testing::{Server, Servers};
pub use raft_rocks_testkit::{DEADLINE, until, until_blocking};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, RedisResult};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub fn free_address() -> String {
    raft_rocks_testkit::free_address().unwrap().to_string()
}

/// Checks a time to live that was set after `start`. It shrinks while the test runs, and `TTL`
/// rounds it to seconds.
#[track_caller]
pub fn assert_ttl(left_ms: i64, given_ms: i64, start: Instant) {
    const ROUNDING_MS: i64 = 502;
    let passed_ms = i64::try_from(start.elapsed().as_millis()).unwrap() + ROUNDING_MS;
    let expected = given_ms - passed_ms..=given_ms;
    assert!(
        expected.contains(&left_ms),
        "{left_ms} ms, not {expected:?}"
    );
}

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-rocks-server");

/// Starts three voters in separate processes. The flags override those for a quick test.
pub fn processes(flags: &[&str]) -> Servers {
    processes_with(flags, |_| Vec::new())
}

pub fn processes_with(flags: &[&str], each: impl Fn(u64) -> Vec<String>) -> Servers {
    let flags = [&["--durability", "low", "--tick-ms", "50"], flags].concat();
    let parent = env!("CARGO_TARGET_TMPDIR").as_ref();
    Servers::start(PROGRAM.as_ref(), parent, &flags, each)
}

/// A token file. Nodes that use it do not delay the response to a wrong token.
pub struct TokenFile {
    dir: TempDir,
    pub tokens: Arc<Tokens>,
}

impl TokenFile {
    pub fn new(text: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(Self::path(&dir), text).unwrap();
        let tokens = Tokens::read(Self::path(&dir)).unwrap();
        let tokens = Arc::new(tokens);
        TokenFile { dir, tokens }
    }

    fn path(dir: &TempDir) -> PathBuf {
        dir.path().join("tokens")
    }

    /// Changes the file, and makes the nodes read it.
    pub fn replace(&self, text: &str) -> Result<(), String> {
        fs::write(Self::path(&self.dir), text).unwrap();
        self.tokens.reload_now()
    }

    pub fn configure(&self) -> Box<dyn Fn(&mut Settings)> {
        let tokens = Arc::clone(&self.tokens);
        Box::new(move |settings| {
            settings.tokens = Some(Arc::clone(&tokens));
            settings.limits.wrong_token_delay = Duration::ZERO;
        })
    }
}

pub trait Connect {
    /// Connects to a node with the crate `redis`.
    async fn client(&self, id: u64) -> Client;
    /// Connects to a node for sending bytes.
    async fn raw(&self, id: u64) -> Raw;
}

impl Connect for Cluster {
    async fn client(&self, id: u64) -> Client {
        let url = format!("redis://{}/", self.client_address(id));
        Client::connect(&url).await.unwrap()
    }

    async fn raw(&self, id: u64) -> Raw {
        Raw(TcpStream::connect(self.client_address(id)).await.unwrap())
    }
}

#[derive(Clone)]
pub struct Client(MultiplexedConnection);

impl Client {
    pub async fn connect(url: &str) -> RedisResult<Self> {
        let client = redis::Client::open(url)?;
        let config = redis::AsyncConnectionConfig::new()
            .set_connection_timeout(Some(DEADLINE))
            .set_response_timeout(Some(DEADLINE));
        let connected = client.get_multiplexed_async_connection_with_config(&config);
        connected.await.map(Client)
    }

    /// Sends a command, whose words are separated by spaces.
    pub async fn try_run<T: FromRedisValue>(&mut self, line: &str) -> RedisResult<T> {
        let mut cmd = Cmd::new();
        for word in line.split(' ') {
            cmd.arg(word);
        }
        cmd.query_async(&mut self.0).await
    }

    pub async fn run<T: FromRedisValue>(&mut self, line: &str) -> T {
        let ran = self.try_run(line).await;
        ran.unwrap_or_else(|e| panic!("{line}: {e}"))
    }

    /// Sends a command that must fail, and returns the text of its error.
    pub async fn fails(&mut self, line: &str) -> String {
        let ran = self.try_run::<redis::Value>(line).await;
        ran.expect_err(line).to_string()
    }

    pub fn connection(&mut self) -> &mut MultiplexedConnection {
        &mut self.0
    }
}

pub struct Raw(TcpStream);

impl Raw {
    /// Connects with small buffers, which the kernel does not enlarge.
    pub async fn with_small_buffers(address: std::net::SocketAddr) -> Self {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_send_buffer_size(128 << 10).unwrap();
        socket.set_recv_buffer_size(128 << 10).unwrap();
        Raw(socket.connect(address).await.unwrap())
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Sends until the server closes the connection.
    pub async fn try_send(&mut self, bytes: &[u8]) {
        let _ = self.0.write_all(bytes).await;
    }

    /// Closes the sending direction, unless the server has closed the connection.
    pub async fn end(&mut self) {
        let _ = self.0.shutdown().await;
    }

    /// Receives as many bytes as `expected` has and compares them.
    pub async fn expect(&mut self, expected: &str) {
        let mut found = vec![0; expected.len()];
        let read = timeout(DEADLINE, self.0.read_exact(&mut found)).await;
        if let Err(e) = read.expect("a reply in time") {
            panic!("{e}, expected {expected:?}");
        }
        let found = String::from_utf8_lossy(&found);
        let shown = found.get(..200).unwrap_or(&found);
        assert!(
            found == expected,
            "{shown:?}, expected {:?}",
            expected.get(..200)
        );
    }

    /// Receives everything until the server closes the connection.
    pub async fn rest(&mut self) -> String {
        let mut found = Vec::new();
        let read = timeout(DEADLINE, self.0.read_to_end(&mut found)).await;
        // The read fails if the server has not read all our bytes, which is no fault.
        let _ = read.expect("the end in time");
        String::from_utf8_lossy(&found).into_owned()
    }
}
