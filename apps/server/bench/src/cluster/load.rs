//! Clients that put keys, each with one connection and one put in flight.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use redis::aio::MultiplexedConnection;
use tokio::sync::Barrier;
use tonic::transport::Channel;

use super::etcd::proto::PutRequest;
use super::etcd::proto::kv_client::KvClient;

/// Size of the values, which are random.
pub const VALUE_BYTES: usize = 256;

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
    /// Latency of each put, in nanoseconds.
    pub latencies: Vec<u64>,
    /// Time from the first put until the last response.
    pub elapsed: Duration,
}

impl Client {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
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
}

/// Lets all clients put for `length`. Keys start with the number of the burst.
pub async fn burst(clients: Vec<Client>, number: u64, length: Duration) -> Result<Burst> {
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
