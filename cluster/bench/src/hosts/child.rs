//! The process of one host, with the writers of the groups that it leads.

use std::io;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use raft_rocks_driver::Node;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::replicas::{HostArgs, Replicas, Sum, leader_of};

const COMMAND_BYTES: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// A step of the benchmark.
#[derive(Serialize, Deserialize)]
pub enum Order {
    /// Starts a replica of each group.
    Start,
    /// Campaigns in this host's share of the groups, and waits until all groups have a leader.
    Elect,
    Wait(Duration),
    /// Writes to the groups that this host leads, with their share of the writes in flight.
    Write {
        time: Duration,
        in_flight: u64,
    },
}

/// The result of an [`Order`].
#[derive(Default, Serialize, Deserialize)]
pub struct Progress {
    pub writes: u64,
    pub failures: u64,
    /// The term of each group afterwards.
    terms: Vec<u64>,
}

impl Progress {
    pub fn add(&mut self, other: &Progress) {
        self.writes += other.writes;
        self.failures += other.failures;
        self.terms.resize(other.terms.len(), 0);
        for (term, other) in self.terms.iter_mut().zip(&other.terms) {
            *term = (*term).max(*other);
        }
    }

    pub fn elections_since(&self, earlier: &Progress) -> u64 {
        let terms = self.terms.iter().zip(&earlier.terms);
        terms.map(|(now, then)| now.saturating_sub(*then)).sum()
    }
}

/// Runs a host until its input ends.
pub fn serve(args: &HostArgs) -> Result<()> {
    let runtime = Runtime::new()?;
    let replicas = runtime.block_on(Replicas::open(args))?;
    let mut nodes = Vec::new();
    for line in io::stdin().lines() {
        let mut progress = Progress::default();
        match serde_json::from_str(&line?)? {
            Order::Start => {
                // Each start waits for the other hosts.
                let start = |group| Ok(runtime.spawn(replicas.start(args, group)?));
                let starts: Vec<_> = (1..=args.groups).map(start).collect::<Result<_>>()?;
                for start in starts {
                    nodes.push(runtime.block_on(start)??);
                }
            }
            Order::Elect => runtime.block_on(elect(args, &nodes))?,
            Order::Wait(time) => runtime.block_on(async { sleep(time).await }),
            Order::Write { time, in_flight } => {
                progress = runtime.block_on(write(&nodes, time, in_flight));
            }
        }
        progress.terms = nodes.iter().map(|node| node.leader().term).collect();
        println!("{}", serde_json::to_string(&progress)?);
    }

    runtime.block_on(async {
        for node in &nodes {
            node.halt().await;
        }
    });
    Ok(())
}

async fn elect(args: &HostArgs, nodes: &[Node<Sum>]) -> Result<()> {
    let share = nodes.iter().skip(usize::try_from(args.id)? - 1);
    for node in share.step_by(args.addresses.len()) {
        if leader_of(node).is_none() {
            node.campaign();
        }
    }

    let deadline = Instant::now() + ELECTION_TIMEOUT;
    while nodes.iter().any(|node| leader_of(node).is_none()) {
        ensure!(Instant::now() < deadline, "some groups elect no leader");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn write(nodes: &[Node<Sum>], time: Duration, in_flight: u64) -> Progress {
    let end = Instant::now() + time;
    let leads = |node: &&Node<Sum>| leader_of(node) == Some(node.id().0);
    let led: Vec<_> = nodes.iter().filter(leads).cloned().collect();
    let count = (in_flight as usize * led.len()).div_ceil(nodes.len());

    let mut writers = JoinSet::new();
    for writer in 0..count {
        let share = led.iter().skip(writer % led.len()).step_by(count);
        writers.spawn(write_in_turns(share.cloned().collect(), end));
    }

    let mut total = Progress::default();
    for progress in writers.join_all().await {
        total.add(&progress);
    }
    total
}

/// Writes to one group after the other, with one write in flight.
async fn write_in_turns(nodes: Vec<Node<Sum>>, end: Instant) -> Progress {
    let mut progress = Progress::default();
    let mut rng = fastrand::Rng::new();
    for node in nodes.iter().cycle().take_while(|_| Instant::now() < end) {
        let mut command = vec![0; COMMAND_BYTES];
        rng.fill(&mut command);
        if node.propose(command).await.is_ok() {
            progress.writes += 1;
        } else {
            progress.failures += 1;
            sleep(POLL_INTERVAL).await;
        }
    }
    progress
}
