//! Clients that put or get keys, each with one connection and one request in flight.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use redis::aio::MultiplexedConnection;
use tokio::sync::Barrier;
use tonic::transport::Channel;

use crate::etcd::proto::kv_client::KvClient;
use crate::etcd::proto::{PutRequest, RangeRequest};
use crate::{etcd, server};

/// Size of the values, which are random.
pub const VALUE_BYTES: usize = 256;

/// The named results of one system in one run.
pub type Figures = Vec<(&'static str, f64)>;

/// The requests of a turn.
#[derive(Clone, Copy, Debug)]
pub enum Workload {
    /// All clients put distinct keys.
    Puts { clients: usize },
    /// One client makes linearizable reads while the writers put. Only the reads are measured.
    Gets { writers: usize },
}

impl Workload {
    /// Returns the name in the report.
    pub fn name(self) -> String {
        match self {
            Workload::Puts { clients } => format!("puts of {clients} clients"),
            Workload::Gets { writers } => format!("gets next to {writers} writers"),
        }
    }

    pub fn clients(self) -> usize {
        match self {
            Workload::Puts { clients } => clients,
            Workload::Gets { writers } => writers + 1,
        }
    }
}

/// The address at which a node serves its clients.
#[derive(Clone, PartialEq)]
pub enum Address {
    Redis(String),
    Etcd(String),
}

impl Address {
    pub async fn connect(&self) -> Result<Client> {
        match self {
            Address::Redis(address) => Ok(Client::Redis(server::connect(address).await?)),
            Address::Etcd(url) => Ok(Client::Etcd(etcd::connect(url).await?)),
        }
    }
}

/// A connection to a node.
pub enum Client {
    /// To raft-rocks-server.
    Redis(MultiplexedConnection),
    /// To etcd.
    Etcd(KvClient<Channel>),
}

/// The result of a turn.
#[derive(Debug)]
pub struct Burst {
    /// Latency of each request, in nanoseconds.
    pub latencies: Vec<u64>,
    /// Time from the first request until the last response.
    pub elapsed: Duration,
}

impl Client {
    pub async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        match self {
            Client::Redis(connection) => {
                let mut set = redis::cmd("SET");
                set.arg(key).arg(value);
                set.query_async::<()>(connection).await?;
            }
            Client::Etcd(client) => {
                let request = PutRequest {
                    key: key.into(),
                    value: value.into(),
                };
                client.put(request).await?;
            }
        }
        Ok(())
    }

    async fn get(&mut self, key: &str) -> Result<Vec<u8>> {
        match self {
            Client::Redis(connection) => {
                Ok(redis::cmd("GET").arg(key).query_async(connection).await?)
            }
            Client::Etcd(client) => {
                let request = RangeRequest {
                    key: key.to_owned().into(),
                };
                let mut response = client.range(request).await?.into_inner();
                Ok(response
                    .kvs
                    .pop()
                    .context("the key is missing")?
                    .value
                    .into())
            }
        }
    }
}

/// Runs a workload for `length`. Keys start with the number of the burst.
pub async fn burst(
    mut clients: Vec<Client>,
    workload: Workload,
    number: u64,
    length: Duration,
) -> Result<Burst> {
    if let Workload::Puts { .. } = workload {
        return put_for(clients, number, length).await;
    }

    let mut reader = clients.pop().context("there is no client")?;
    let key = format!("{number}-read");
    reader.put(key.clone(), vec![0; VALUE_BYTES]).await?;

    let reading = tokio::spawn(get_for(reader, key, length));
    put_for(clients, number, length).await?;
    reading.await.context("a client panicked")?
}

async fn get_for(mut client: Client, key: String, length: Duration) -> Result<Burst> {
    let begin = Instant::now();
    let mut latencies = Vec::new();
    while latencies.is_empty() || begin.elapsed() < length {
        let start = Instant::now();
        let value = client.get(&key).await?;
        latencies.push(start.elapsed().as_nanos() as u64);
        ensure!(value.len() == VALUE_BYTES, "{key} has another value");
    }

    let elapsed = begin.elapsed();
    Ok(Burst { latencies, elapsed })
}

async fn put_for(clients: Vec<Client>, number: u64, length: Duration) -> Result<Burst> {
    let ready = Arc::new(Barrier::new(clients.len()));
    let tasks = clients.into_iter().enumerate().map(|(n, client)| {
        let ready = Arc::clone(&ready);
        tokio::spawn(async move {
            ready.wait().await;
            let start = Instant::now();
            let latencies = put_until(client, &format!("{number}-{n}"), start + length).await;
            latencies.map(|latencies| (latencies, start.elapsed()))
        })
    });
    let tasks: Vec<_> = tasks.collect();

    let mut all = Burst {
        latencies: Vec::new(),
        elapsed: Duration::ZERO,
    };
    for client in tasks {
        let (latencies, elapsed) = client.await.context("a client panicked")??;
        all.latencies.extend(latencies);
        all.elapsed = all.elapsed.max(elapsed);
    }
    Ok(all)
}

async fn put_until(mut client: Client, name: &str, end: Instant) -> Result<Vec<u64>> {
    let mut random = fastrand::Rng::new();
    let mut latencies = Vec::new();
    let mut start = Instant::now();
    while start < end {
        let mut value = vec![0; VALUE_BYTES];
        random.fill(&mut value);
        let key = format!("{name}-{:08}", latencies.len());
        start = Instant::now();
        client.put(key, value).await?;
        latencies.push(start.elapsed().as_nanos() as u64);
    }
    Ok(latencies)
}
