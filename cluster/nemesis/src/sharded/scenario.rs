//! One history: three hosts under faults, then moves to a fourth host under further faults. One
//! host is then drained and refilled, and all are restarted in turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use fastrand::Rng;
use tokio::task::JoinSet;

use super::history::History;
use super::hosts::Hosts;
use super::placement::{REPLICAS, Shard, Tasks};
use crate::corruption::strike_data;
use crate::proxy::{Rule, between};
use crate::until;

/// The first hosts, and the one that is added.
pub const HOSTS: usize = REPLICAS + 1;
const CLIENTS_PER_HOST: usize = 4;
/// The most attempts to corrupt a host before it must have noticed.
const STRIKES_MAX: usize = 20;

/// The numbers of faults and moves, by name.
pub type Counts = BTreeMap<&'static str, u64>;

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    KillAll,
    Partition,
}

pub struct Scenario {
    pub hosts: Hosts,
    pub history: Arc<History>,
    pub counts: Counts,
    /// The steps so far, for the report of a failure.
    pub steps: Vec<String>,
    shards: Vec<Shard>,
    /// The number of hosts that were started.
    started: usize,
    clients: JoinSet<()>,
    rng: Rng,
    begun: Instant,
}

impl Scenario {
    pub fn new(hosts: Hosts, shards: u64, rng: Rng) -> Self {
        Scenario {
            hosts,
            history: Arc::default(),
            counts: Counts::new(),
            steps: Vec::new(),
            shards: (1..=shards).map(Shard::new).collect(),
            started: 0,
            clients: JoinSet::new(),
            rng,
            begun: Instant::now(),
        }
    }

    /// Records the history. Fails if a process exits or a shard does not recover.
    pub async fn run(&mut self) -> Result<()> {
        self.create_shards().await?;
        let mut faults = [Fault::Kill, Fault::KillAll, Fault::Partition];
        self.rng.shuffle(&mut faults);
        let [first, during_moves, last] = faults;

        self.inject(first).await?;
        self.settle().await?;

        let corrupts_before_moves = self.rng.bool();
        if corrupts_before_moves {
            self.corrupt().await?;
        }

        let moves = self.start_moves()?;
        self.inject(during_moves).await?;
        moves.finish().await?;
        self.settle().await?;
        if !corrupts_before_moves {
            self.corrupt().await?;
        }

        self.inject(last).await?;
        self.settle().await?;

        let during_refill = self.rng.choice(faults).context("no fault")?;
        self.drain_and_refill(during_refill).await?;
        self.restart_in_turn().await?;
        self.read_all_replicas().await
    }

    /// Ends the clients, which record their last operations.
    pub async fn stop_clients(&mut self) {
        self.history.close();
        while self.clients.join_next().await.is_some() {}
    }

    fn note(&mut self, name: &'static str, detail: String) {
        *self.counts.entry(name).or_default() += 1;
        let seconds = self.begun.elapsed().as_secs();
        self.steps.push(format!("{seconds} s, {name}: {detail}"));
    }

    fn add_host(&mut self) -> Result<usize> {
        let at = self.started;
        self.started += 1;
        self.hosts.start(at)?;
        for _ in 0..CLIENTS_PER_HOST {
            let client = self.hosts.get(at)?.client();
            let history = Arc::clone(&self.history);
            let shards = self.shards.len() as u64;
            let load = client.run(shards, history, self.rng.fork());
            self.clients.spawn(load);
        }
        Ok(at)
    }

    async fn create_shards(&mut self) -> Result<()> {
        for _ in 0..REPLICAS {
            self.add_host()?;
        }

        let mut tasks = Tasks::default();
        for shard in &self.shards {
            tasks.spawn(shard.create(&self.hosts)?);
        }
        tasks.finish().await?;
        self.settle().await
    }

    /// Adds a host, and starts to move a replica of three shards in four to it.
    fn start_moves(&mut self) -> Result<Tasks> {
        let to = self.add_host()?;
        let mut tasks = Tasks::default();
        let mut moves = 0;
        for shard in self.shards.iter_mut().filter(|shard| shard.number % 4 != 0) {
            let from = self.rng.usize(..REPLICAS);
            tasks.spawn(shard.move_replica(&self.hosts, from, to)?);
            moves += 1;
        }

        self.note("new host", format!("{moves} moves to host {to}"));
        self.counts.insert("move", moves);
        Ok(tasks)
    }

    /// Moves all replicas away from one host, and back to it during a fault. Each of these moves
    /// needs a new id if the certificate of its target has been a member of the shard.
    async fn drain_and_refill(&mut self, fault: Fault) -> Result<()> {
        let at = self.rng.usize(..HOSTS);
        let mut drain = Tasks::default();
        let mut substitutes = BTreeMap::new();
        for shard in self
            .shards
            .iter_mut()
            .filter(|shard| shard.hosts.contains(&at))
        {
            let to = (0..HOSTS).find(|host| !shard.hosts.contains(host));
            let to = to.context("no free host")?;
            drain.spawn(shard.move_replica(&self.hosts, at, to)?);
            substitutes.insert(shard.number, to);
        }
        self.note(
            "drain",
            format!("{} moves from host {at}", substitutes.len()),
        );
        drain.finish().await?;
        self.settle().await?;

        self.note("refill", format!("host {at}"));
        let mut refill = Tasks::default();
        for shard in &mut self.shards {
            if let Some(from) = substitutes.get(&shard.number) {
                refill.spawn(shard.move_replica(&self.hosts, *from, at)?);
            }
        }
        *self.counts.entry("move").or_default() += 2 * substitutes.len() as u64;
        self.inject(fault).await?;
        refill.finish().await?;
        self.settle().await
    }

    /// Terminates and starts one host after the other. Each shard takes writes meanwhile.
    async fn restart_in_turn(&mut self) -> Result<()> {
        for at in 0..self.started {
            self.note("graceful restart", format!("host {at}"));
            self.hosts.terminate(at).await?;
            self.wait_for_progress().await?;
            self.hosts.start(at)?;
            self.settle().await?;
        }
        Ok(())
    }

    async fn inject(&mut self, fault: Fault) -> Result<()> {
        // The wait lets moves that have just begun make some progress before the fault.
        let shards = self.rng.usize(1..=self.shards.len());
        self.wait_for_writes(shards).await?;

        let at = self.rng.usize(..self.started);
        match fault {
            Fault::Kill => {
                self.note("kill", format!("host {at}"));
                self.hosts.kill(at)?;
                self.wait_for_progress().await?;
                self.hosts.start(at)
            }
            Fault::KillAll => {
                self.note("kill of all hosts", self.started.to_string());
                (0..self.started).try_for_each(|at| self.hosts.kill(at))?;
                (0..self.started).try_for_each(|at| self.hosts.start(at))
            }
            Fault::Partition => self.isolate(at).await,
        }
    }

    async fn isolate(&mut self, at: usize) -> Result<()> {
        let others: Vec<_> = (0..self.started).filter(|other| *other != at).collect();
        let rule = self.rng.choice([Rule::Cut, Rule::Stall]);
        let rule = rule.context("no rule")?;
        self.note("partition", format!("host {at}, {rule:?}"));

        let blocked = self.hosts.network.blocked();
        self.hosts.network.set(between(&[at], &others), rule);
        let has_effect = async || (self.hosts.network.blocked() > blocked).then_some(());
        until("the partition blocks traffic", has_effect).await?;

        self.wait_for_progress().await?;
        self.hosts.network.heal();
        Ok(())
    }

    /// Corrupts entries or files of one host until it repairs or replaces its store: some parts of
    /// files contain nothing that it needs. No other host is corrupt, because corruption can appear
    /// late.
    async fn corrupt(&mut self) -> Result<()> {
        let at = self.rng.usize(..self.started);
        for attempt in 0..STRIKES_MAX {
            self.hosts.kill(at)?;
            let host = self.hosts.get(at)?;
            // After an earlier attempt the store may not open.
            let strike = if attempt == 0 && self.rng.bool() {
                format!("{} entries", host.corrupt_entries(&mut self.rng)?)
            } else {
                strike_data(&host.dir, &mut self.rng)?.to_string()
            };
            self.note("corruption", format!("host {at}, {strike}"));

            self.hosts.start(at)?;
            self.settle().await?;
            self.wait_for_progress().await?;
            if let Some(remedy) = self.hosts.get(at)?.remedy() {
                self.note(remedy, format!("host {at}"));
                return self.settle().await;
            }
        }
        bail!("host {at} has noticed none of {STRIKES_MAX} corruptions")
    }

    /// Waits until each shard has acknowledged a new addition.
    async fn wait_for_progress(&mut self) -> Result<()> {
        self.wait_for_writes(self.shards.len()).await
    }

    async fn wait_for_writes(&mut self, shards: usize) -> Result<()> {
        let since = self.history.now();
        let progress = until("the shards acknowledge additions", async || {
            let has_progress = self.history.written_since(since).len() >= shards;
            let running = self.hosts.ensure_none_exited();
            (has_progress || running.is_err()).then_some(running)
        });
        progress.await.with_context(|| {
            let written = self.history.written_since(since);
            let all = self.shards.iter().map(|shard| shard.number);
            let silent: Vec<_> = all.filter(|shard| !written.contains(shard)).collect();
            format!("no addition to shards {silent:?}")
        })?
    }

    /// Waits until each shard has exactly the voters that it should have.
    async fn settle(&mut self) -> Result<()> {
        let mut tasks = Tasks::default();
        for shard in &self.shards {
            tasks.spawn(shard.settle(&self.hosts)?);
        }
        tasks.finish().await
    }

    /// Reads each replica after the last addition, which reveals lost additions.
    async fn read_all_replicas(&mut self) -> Result<()> {
        self.stop_clients().await;
        for at in 0..self.started {
            let mut client = self.hosts.get(at)?.client();
            for Shard { number, hosts } in &self.shards {
                if hosts.contains(&at) {
                    let read = async || client.get(*number, &self.history).await.ok();
                    let read = until("a replica responds", read).await;
                    read.with_context(|| format!("shard {number} at host {at}"))?;
                } else {
                    let read = client.get(*number, &self.history).await;
                    ensure!(read.is_err(), "host {at} still serves shard {number}");
                }
            }
        }
        self.hosts.ensure_none_exited()
    }
}
