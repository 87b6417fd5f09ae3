//! A client of the example's protocol, and the load.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::history::{Action, History};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two operations of a client, which leaves CPU time for elections and repairs.
const PAUSE: Duration = Duration::from_millis(15);

/// The reason why a request has no result.
#[derive(Debug)]
pub enum Failure {
    NoEffect(String),
    OutcomeUnknown(String),
}

impl Failure {
    pub fn into_text(self) -> String {
        let (Failure::NoEffect(text) | Failure::OutcomeUnknown(text)) = self;
        text
    }
}

/// A client of one host, which connects again after a failure.
pub struct Client {
    address: SocketAddr,
    stream: Option<BufReader<TcpStream>>,
}

impl Client {
    pub fn new(address: SocketAddr) -> Self {
        let stream = None;
        Client { address, stream }
    }

    /// Sends a request and returns the number in its response.
    pub async fn request(&mut self, request: &str) -> Result<u64, Failure> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => match TcpStream::connect(self.address).await {
                Ok(stream) => BufReader::new(stream),
                Err(e) => return Err(Failure::NoEffect(e.to_string())),
            },
        };

        let response = timeout(REQUEST_TIMEOUT, exchange(&mut stream, request)).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let response = response.map_err(|e| Failure::OutcomeUnknown(e.to_string()))?;
        self.stream = Some(stream);
        match response.parse() {
            Ok(number) => Ok(number),
            Err(_) if response.starts_with("retry: ") => Err(Failure::NoEffect(response)),
            Err(_) => Err(Failure::OutcomeUnknown(response)),
        }
    }

    /// Reads a counter and records the result.
    pub async fn get(&mut self, shard: u64, history: &History) -> Result<u64, Failure> {
        let invoked = history.now();
        let value = self.request(&format!("get {shard}")).await?;
        history.record(shard, invoked, Action::Get { value });
        Ok(value)
    }

    async fn add(&mut self, shard: u64, history: &History) {
        let invoked = history.now();
        let amount = shard;
        let sum = match self.request(&format!("add {shard} {amount}")).await {
            Ok(sum) => Some(sum),
            Err(Failure::OutcomeUnknown(_)) => None,
            Err(Failure::NoEffect(_)) => return,
        };
        history.record(shard, invoked, Action::Add { amount, sum });
    }

    /// Adds to and reads all shards in random order, until the history is closed.
    pub async fn run(mut self, shards: u64, history: Arc<History>, mut rng: Rng) {
        let mut shards: Vec<_> = (1..=shards).collect();
        rng.shuffle(&mut shards);
        for shard in shards.into_iter().cycle() {
            if history.is_closed() {
                return;
            } else if rng.u8(..4) == 0 {
                // A failed read has no effect.
                let _ = self.get(shard, &history).await;
            } else {
                self.add(shard, &history).await;
            }
            sleep(PAUSE).await;
        }
    }
}

async fn exchange(stream: &mut BufReader<TcpStream>, request: &str) -> io::Result<String> {
    stream.write_all(format!("{request}\n").as_bytes()).await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let response = line.strip_suffix('\n').map(str::to_owned);
    response.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
