//! `make server-demo`: a scripted run with commentary. Three nodes under load are killed,
//! partitioned and joined by a fourth; the history is checked at the end.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use fastrand::Rng;
use indicatif::{ProgressBar, ProgressStyle};
use raft_rocks_testkit::environment::seed_or_random;
use raft_rocks_testkit::try_until;
use serde_json::json;

use crate::admin;
use crate::checker::{Findings, check};
use crate::cluster::{Cluster, Preload};
use crate::load::{Load, Plan};
use crate::node::Flags;
use crate::process::Program;
use crate::proxy::{Rule, between};

/// An election takes 10 to 20 ticks.
const TICK_MS: u64 = 50;
/// The logs are short, so that the fourth node needs a snapshot.
const KEEP_ENTRIES: u64 = 200;
const CLIENTS: usize = 8;
const PREFIX: &str = "demo";
/// Operations to acknowledge between two faults.
const ACKNOWLEDGED_MIN: u64 = 120;

/// Arguments of `demo`.
#[derive(Args)]
pub struct Arguments {
    /// Minimum number of killed processes
    #[arg(long, value_name = "N", default_value_t = 22)]
    kills: u64,
    /// Seed of all random choices [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Directory for summary.json and the data of a failed cluster
    #[arg(long, value_name = "DIR", default_value = "target/demo")]
    out: PathBuf,
}

/// Runs the demo and returns whether there are no findings.
///
/// # Errors
/// The cluster does not start, recover, or accept the fourth node.
pub fn demo(arguments: &Arguments) -> Result<bool> {
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    runtime.block_on(run(arguments))
}

async fn run(arguments: &Arguments) -> Result<bool> {
    std::fs::create_dir_all(&arguments.out).context("creating the output directory")?;
    let summary_path = arguments.out.join("summary.json");
    // After an error the summary of an earlier run would be misleading.
    drop(std::fs::remove_file(&summary_path));

    let seed = seed_or_random(arguments.seed);
    let begun = Instant::now();
    let mut demo = Demo::start(arguments, seed).await?;
    let result = match demo.inject_faults().await {
        Ok(()) => demo.finish().await,
        Err(e) => Err(e.context(demo.cluster.failure().unwrap_or_default())),
    };
    demo.bar.finish_and_clear();

    let (summary, findings) = match result {
        Ok(result) => result,
        Err(e) => {
            let kept = demo.cluster.keep();
            return Err(e.context(format!("the nodes' logs are in {}", kept.display())));
        }
    };

    summary.print(begun.elapsed());
    summary.write(&summary_path)?;
    if !findings.is_clean() {
        findings.lines().iter().for_each(|line| println!("{line}"));
        println!("the nodes' data is in {}", demo.cluster.keep().display());
    }
    Ok(findings.is_clean())
}

struct Demo {
    cluster: Cluster,
    load: Option<Load>,
    bar: ProgressBar,
    rng: Rng,
    kills: u64,
    kills_min: u64,
    partitions: u64,
    joins: u64,
}

impl Demo {
    async fn start(arguments: &Arguments, seed: u64) -> Result<Self> {
        let bar = ProgressBar::new(arguments.kills);
        bar.set_style(ProgressStyle::with_template(
            "{bar:20} {pos}/{len} kills {elapsed} {msg}",
        )?);
        bar.enable_steady_tick(Duration::from_millis(200));

        let program = std::env::current_exe().context("finding this program")?;
        let program = Program::File(program);
        let flags = Flags::new(TICK_MS, KEEP_ENTRIES);
        let cluster = Cluster::start(&program, &arguments.out, 3, &flags, Preload::Nothing).await?;

        let plan = Plan {
            prefix: PREFIX.to_owned(),
            clients: CLIENTS,
            think: Duration::from_millis(4),
            seed,
        };
        let demo = Demo {
            load: Some(Load::start(&plan, cluster.clients())),
            cluster,
            bar,
            rng: Rng::with_seed(seed),
            kills: 0,
            kills_min: arguments.kills,
            partitions: 0,
            joins: 0,
        };

        demo.announce("three nodes run; every write is synced");
        for node in &demo.cluster.nodes {
            let line = format!(
                "node {}: redis-cli -p {}",
                node.number,
                node.addresses.client.port()
            );
            demo.bar.suspend(|| println!("{line}"));
        }
        let at = demo.cluster.node(0)?.addresses.http;
        demo.bar.suspend(|| println!("status page: http://{at}/"));
        Ok(demo)
    }

    fn announce(&self, event: &str) {
        let load = self.load.as_ref();
        let acknowledged = load.map_or(0, |load| load.recorder.acknowledged());
        let line = format!("{acknowledged} acknowledged; {event}");
        if self.bar.is_hidden() {
            println!("{line}");
        }
        self.bar.set_message(line);
        self.bar.set_position(self.kills);
    }

    fn load(&self) -> Result<&Load> {
        self.load.as_ref().context("the clients have stopped")
    }

    async fn inject_faults(&mut self) -> Result<()> {
        self.load()?.wait_for_acknowledged(ACKNOWLEDGED_MIN).await?;
        self.load()?.recorder.watch_gaps();
        while self.kills < self.kills_min / 3 {
            self.kill_nodes().await?;
        }
        self.partition().await?;
        while self.kills < 2 * self.kills_min / 3 {
            self.kill_nodes().await?;
        }
        self.add_node().await?;
        while self.kills < self.kills_min {
            self.kill_nodes().await?;
        }
        Ok(())
    }

    /// Kills the leader, a follower, or both, and restarts them.
    async fn kill_nodes(&mut self) -> Result<()> {
        let leader = self.cluster.leader().await?;
        let followers = (0..self.cluster.nodes.len()).filter(|at| *at != leader);
        let follower = self
            .rng
            .choice(followers.collect::<Vec<_>>())
            .context("no follower")?;
        let (victims, event) = match self.kills % 7 {
            6 => (
                vec![leader, follower],
                "the leader and a follower are killed",
            ),
            n if n % 2 == 0 => (vec![leader], "the leader is killed"),
            _ => (vec![follower], "a follower is killed"),
        };

        for at in &victims {
            self.cluster.kill(*at).await?;
            self.kills += 1;
        }
        self.announce(event);

        // Only a majority can acknowledge operations.
        let up = self
            .cluster
            .nodes
            .iter()
            .filter(|node| node.is_up())
            .count();
        if 2 * up > self.cluster.nodes.len() {
            self.load()?.wait_for_acknowledged(ACKNOWLEDGED_MIN).await?;
        }

        for at in victims {
            self.cluster.restart(at)?;
        }
        self.announce("the nodes are restarted");
        self.cluster.wait_until_healthy().await?;
        self.load()?.wait_for_acknowledged(ACKNOWLEDGED_MIN).await
    }

    /// Cuts the leader off until the other nodes have a new one.
    async fn partition(&mut self) -> Result<()> {
        let leader = self.cluster.leader().await?;
        let others: Vec<usize> = (0..self.cluster.nodes.len())
            .filter(|at| *at != leader)
            .collect();

        self.cluster
            .network
            .set(between(&[leader], &others), Rule::Stall);
        self.partitions += 1;
        self.announce("the leader is cut off");
        self.cluster.leader_other_than(leader).await?;
        self.load()?.wait_for_acknowledged(ACKNOWLEDGED_MIN).await?;

        self.cluster.heal()?;
        self.announce("the partition is healed");
        self.cluster.wait_until_healthy().await?;
        self.load()?.wait_for_acknowledged(ACKNOWLEDGED_MIN).await
    }

    /// Adds a fourth node, which must start from a snapshot: all logs are compacted before.
    async fn add_node(&mut self) -> Result<()> {
        let first = self.compact_logs().await?;
        self.announce("a fourth node joins");
        let flags = Flags::new(TICK_MS, KEEP_ENTRIES);
        let joined = self.cluster.add(&flags).await?;
        self.load()?.set_addresses(self.cluster.clients());
        self.cluster.wait_until_healthy().await?;

        let stats = self.cluster.stats().await;
        let stats = stats.iter().find(|(at, _)| *at == joined);
        let (_, stats) = stats.context("the fourth node does not respond")?;
        let own_first = stats.first;
        ensure!(
            own_first >= first,
            "the log of the fourth node starts at {own_first}: it did not start from a snapshot"
        );

        self.joins += 1;
        self.announce(&format!(
            "it started from a snapshot; its log starts at {own_first}"
        ));
        self.load()?.wait_for_acknowledged(ACKNOWLEDGED_MIN).await
    }

    /// Makes every node create a snapshot, and returns the lowest first index afterwards.
    async fn compact_logs(&self) -> Result<u64> {
        for node in self.cluster.clients() {
            admin::execute(node, &["RAFTSNAPSHOT"]).await?;
        }
        let compacted = || async {
            let stats = self.cluster.stats().await;
            let first = stats.iter().map(|(_, stats)| stats.first).min()?;
            (first > KEEP_ENTRIES).then_some(first)
        };
        Ok(try_until("all logs are compacted", compacted).await?)
    }

    async fn finish(&mut self) -> Result<(Summary, Findings)> {
        self.announce("checking the history");
        let load = self.load.take().context("the clients have stopped")?;
        let unavailable_ms_max = load.recorder.longest_gap_ms();
        let recorder = load.stop().await;
        self.cluster.wait_until_healthy().await?;
        let acknowledged = recorder.acknowledged();
        let findings = check(&recorder, PREFIX, &self.cluster.clients()).await?;

        let summary = Summary {
            nodes: self.cluster.nodes.len(),
            acknowledged,
            kills: self.kills,
            partitions: self.partitions,
            joins: self.joins,
            unavailable_ms_max,
            lost: findings.lost.len(),
            nonlinearizable: findings.nonlinearizable.len(),
            undecided: findings.undecided.len(),
        };
        Ok((summary, findings))
    }
}

/// The contents of summary.json.
struct Summary {
    nodes: usize,
    acknowledged: u64,
    kills: u64,
    partitions: u64,
    joins: u64,
    unavailable_ms_max: u64,
    lost: usize,
    nonlinearizable: usize,
    undecided: usize,
}

impl Summary {
    fn print(&self, duration: Duration) {
        println!("nodes at the end             {:>8}", self.nodes);
        println!("operations acknowledged      {:>8}", self.acknowledged);
        println!("processes killed             {:>8}", self.kills);
        println!("partitions                   {:>8}", self.partitions);
        println!("nodes added by snapshot      {:>8}", self.joins);
        println!(
            "longest unavailability       {:>8} ms",
            self.unavailable_ms_max
        );
        println!("acknowledged writes lost     {:>8}", self.lost);
        println!("keys not linearizable        {:>8}", self.nonlinearizable);
        if self.undecided > 0 {
            println!("keys undecided               {:>8}", self.undecided);
        }
        println!("duration                     {duration:>8.0?}");
    }

    fn write(&self, to: &Path) -> Result<()> {
        let summary = json!({
            "nodes": self.nodes,
            "acknowledged": self.acknowledged,
            "kills": self.kills,
            "partitions": self.partitions,
            "joins": self.joins,
            "unavailable_ms_max": self.unavailable_ms_max,
            "lost": self.lost,
            "nonlinearizable": self.nonlinearizable,
            "undecided": self.undecided,
        });
        let text = serde_json::to_string_pretty(&summary)? + "\n";
        std::fs::write(to, text).with_context(|| format!("writing {}", to.display()))?;
        println!("{}", to.display());
        Ok(())
    }
}
