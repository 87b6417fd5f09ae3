//! The creation of shards, and the moves of their replicas.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::JoinSet;

use super::client::Client;
use super::hosts::Hosts;
use crate::TIMEOUT;

/// The replicas of each shard.
pub const REPLICAS: usize = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A request that is repeated until it succeeds.
pub struct Step {
    host: usize,
    client: Client,
    request: String,
    expected: Option<u64>,
}

impl Step {
    fn new(hosts: &Hosts, host: usize, request: String) -> Result<Self> {
        Ok(Step {
            host,
            client: hosts.get(host)?.client(),
            request,
            expected: None,
        })
    }

    async fn run(mut self) -> Result<()> {
        let host = self.host;
        let request = self.request;
        let begun = Instant::now();
        loop {
            let response = match self.client.request(&request).await {
                Ok(number) if self.expected.is_none_or(|n| n == number) => return Ok(()),
                Ok(number) => number.to_string(),
                Err(failure) => failure.into_text(),
            };
            ensure!(
                begun.elapsed() < TIMEOUT,
                "timed out: `{request}` at host {host} returns `{response}`"
            );
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// A shard, and the hosts of its replicas.
pub struct Shard {
    pub number: u64,
    pub hosts: [usize; REPLICAS],
}

impl Shard {
    /// Places a shard on the first hosts, which take turns as the first leader.
    pub fn new(number: u64) -> Self {
        let hosts = std::array::from_fn(|at| (number as usize + at) % REPLICAS);
        Shard { number, hosts }
    }

    /// Returns the steps that create the shard on one host, and let the others join.
    pub fn create(&self, hosts: &Hosts) -> Result<Vec<Step>> {
        let [first, others @ ..] = self.hosts;
        let mut steps = vec![Step::new(hosts, first, format!("create {}", self.number))?];
        for host in others {
            steps.push(self.join(hosts, host)?);
        }
        Ok(steps)
    }

    /// Returns the steps that move a replica to another host.
    pub fn move_replica(&mut self, hosts: &Hosts, from: usize, to: usize) -> Result<Vec<Step>> {
        let join = self.join(hosts, to)?;
        let promotion = self.voters(hosts, to, REPLICAS + 1)?;
        self.hosts = self.hosts.map(|host| if host == from { to } else { host });
        let leave = Step::new(hosts, from, format!("leave {}", self.number))?;
        Ok(vec![join, promotion, leave])
    }

    /// Returns the steps that wait until each replica is a voter, and the shard has no other
    /// members.
    pub fn settle(&self, hosts: &Hosts) -> Result<Vec<Step>> {
        let step = |host: &usize| self.voters(hosts, *host, REPLICAS);
        self.hosts.iter().map(step).collect()
    }

    fn voters(&self, hosts: &Hosts, host: usize, count: usize) -> Result<Step> {
        Ok(Step {
            expected: Some(count as u64),
            ..Step::new(hosts, host, format!("voters {}", self.number))?
        })
    }

    fn join(&self, hosts: &Hosts, host: usize) -> Result<Step> {
        let seeds = self.hosts.iter().filter(|seed| **seed != host);
        let seeds = seeds.map(|seed| Ok(hosts.get(*seed)?.advertised));
        let seeds: Vec<SocketAddr> = seeds.collect::<Result<_>>()?;
        let seeds: Vec<_> = seeds.iter().map(SocketAddr::to_string).collect();
        let request = format!("join {} {}", self.number, seeds.join(" "));
        Step::new(hosts, host, request)
    }
}

/// Lists of steps that run at the same time.
#[derive(Default)]
pub struct Tasks(JoinSet<Result<()>>);

impl Tasks {
    /// Starts to run these steps, one after the other.
    pub fn spawn(&mut self, steps: Vec<Step>) {
        self.0.spawn(async move {
            for step in steps {
                step.run().await?;
            }
            Ok(())
        });
    }

    pub async fn finish(mut self) -> Result<()> {
        while let Some(result) = self.0.join_next().await {
            result??;
        }
        Ok(())
    }
}
