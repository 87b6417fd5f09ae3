//! The nodes of a cluster on this machine, and the network between them.
//!
//! Invariants:
//! 1. A node exits only on request; any other exit is a finding, except after a full disk,
//!    corruption or its removal. A crash is a finding in those cases too.
//! 2. A cluster is [healthy](Cluster::wait_until_healthy) before and after each history: all nodes
//!    run, are voters of one configuration, and have applied all committed entries.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use anyhow::{Context as _, Result, bail, ensure};
use raft_rocks_grpc::AdminClient;
use raft_rocks_server::testing::admin_client;
use raft_rocks_testkit::try_until;
use tempfile::TempDir;

use crate::admin::{Stats, StatsClient};
use crate::dialer::Dialers;
use crate::node::{Addresses, Flags, Node};
use crate::process::{Process, Program};
use crate::proxy::Network;
use crate::shim::Shim;

/// The number of entries by which the commit index of a healthy node may be behind the leader's.
const COMMIT_LAG_MAX: u64 = 50;

/// Whether the nodes run with the [`Shim`], which faults of their disks and clocks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preload {
    /// The nodes run with the shim.
    Shim,
    /// The nodes run without the shim.
    Nothing,
}

/// The way in which a node is expected to exit by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// With code 0, as after its removal.
    Success,
    /// With code 1 and an error, as after a failed write or corruption.
    Error,
}

impl Exit {
    /// Returns whether a process has exited in this way. A panic or a signal matches neither.
    fn matches(self, status: ExitStatus) -> bool {
        match self {
            Exit::Success => status.code() == Some(0),
            Exit::Error => status.code() == Some(1),
        }
    }
}

/// A cluster.
pub struct Cluster {
    /// The nodes, running or not.
    pub nodes: Vec<Node>,
    /// The network between the nodes.
    pub network: Network,
    /// Whether the clocks of a majority were right so far: the state's time never goes back.
    pub clocks_are_right: bool,
    dialers: Dialers,
    stats_client: StatsClient,
    program: Program,
    shim: Option<Shim>,
    home: TempDir,
}

impl Cluster {
    /// Starts a cluster of `count` nodes, which `program` runs, with all files in `scratch`.
    /// Returns when it is healthy.
    ///
    /// # Errors
    /// A node cannot be started, or the cluster does not become healthy in time.
    pub async fn start(
        program: &Program,
        scratch: &Path,
        count: usize,
        flags: &Flags,
        preload: Preload,
    ) -> Result<Self> {
        std::fs::create_dir_all(scratch).context("creating the scratch directory")?;
        // The shim compares paths with those in /proc.
        let scratch = scratch.canonicalize();
        let home = tempfile::Builder::new()
            .prefix("cluster-")
            .tempdir_in(scratch.context("resolving the scratch directory")?)?;

        let shim = match preload {
            Preload::Shim => Some(Shim::compile(home.path())?),
            Preload::Nothing => None,
        };
        let dialers = Dialers::default();
        let mut cluster = Cluster {
            nodes: Vec::new(),
            network: Network::new(dialers.clone()),
            clocks_are_right: true,
            dialers,
            stats_client: StatsClient::default(),
            program: program.clone(),
            shim,
            home,
        };

        for _ in 0..count {
            let at = cluster.add(flags).await?;
            if at == 0 {
                cluster.admin_client(at).await?.init().await?;
            }
            cluster.wait_until_healthy().await?;
        }
        Ok(cluster)
    }

    /// Starts an additional node, which joins the cluster, and returns its position in `nodes`.
    ///
    /// # Errors
    /// The node cannot be started.
    pub async fn add(&mut self, flags: &Flags) -> Result<usize> {
        let at = self.nodes.len();
        let addresses = self.free_addresses(at).await?;
        let home = self.home.path();
        let shim = self.shim.as_ref();
        let node = Node::new(at + 1, addresses, home, flags.clone(), shim)?;
        self.nodes.push(node);
        self.restart(at)?;
        Ok(at)
    }

    /// Returns free addresses for a node, with a proxy.
    ///
    /// # Errors
    /// No port is free.
    pub async fn free_addresses(&mut self, at: usize) -> Result<Addresses> {
        let mut addresses = Addresses::free()?;
        if self.program != Program::Here {
            let network = &mut self.network;
            let proxy = network.proxy(at, addresses.advertised, addresses.peer);
            proxy.await.context("starting a proxy")?;
        } else {
            // A proxy identifies nodes by their processes, so nodes in this process get none.
            addresses.advertised = addresses.peer;
        }
        Ok(addresses)
    }

    /// Starts a stopped node. A node without a cluster joins the running nodes.
    ///
    /// # Errors
    /// The node cannot be started.
    pub fn restart(&mut self, at: usize) -> Result<()> {
        self.restart_with(at, None)
    }

    /// Starts a stopped node, with a limit of its file descriptors until it ends.
    ///
    /// # Errors
    /// The node cannot be started.
    pub fn restart_with(&mut self, at: usize, files_max: Option<u64>) -> Result<()> {
        let seeds = self.nodes.iter();
        let join: Vec<SocketAddr> = seeds.map(|node| node.addresses.advertised).collect();
        let node = self.nodes.get_mut(at).context("unknown node")?;
        if let Some(pid) = node.start(&self.program, &join, files_max)? {
            self.dialers.set(at, pid);
        }
        Ok(())
    }

    /// Starts a stopped node with an empty directory, as an operator does after corruption.
    ///
    /// # Errors
    /// The node cannot be wiped or started.
    pub fn replace_store(&mut self, at: usize) -> Result<()> {
        self.node(at)?.wipe()?;
        self.restart(at)
    }

    /// Connects to the peer port of a node, as an operator does.
    ///
    /// # Errors
    /// The node did not respond in time.
    pub async fn admin_client(&self, at: usize) -> Result<AdminClient> {
        let address = self.node(at)?.addresses.peer.to_string();
        Ok(admin_client(&address, None).await?)
    }

    /// Waits until a node has exited by itself, and returns its last line.
    ///
    /// # Errors
    /// The node did not exit in time, or not as expected.
    pub async fn wait_for_exit(&mut self, at: usize, expected: Exit) -> Result<String> {
        let exited = async || self.take_exited(at, expected).transpose();
        try_until("the node exits", exited).await?
    }

    /// Returns the lines in which leaders have reported replicas with other changes than theirs.
    /// Unlike the status, the logs outlast a restart.
    pub fn differences(&self) -> Vec<String> {
        let logs = String::from_iter(self.nodes.iter().map(Node::log));
        let lines = logs
            .lines()
            .filter(|line| line.contains("differs from node"));
        lines.map(str::to_owned).collect()
    }

    /// Starts all stopped nodes.
    ///
    /// # Errors
    /// A node cannot be started.
    pub fn restart_all(&mut self) -> Result<()> {
        for at in 0..self.nodes.len() {
            if !self.node(at)?.is_up() {
                self.restart(at)?;
            }
        }
        Ok(())
    }

    /// Returns a node by its position.
    ///
    /// # Errors
    /// There is no such node.
    pub fn node(&self, at: usize) -> Result<&Node> {
        self.nodes.get(at).context("unknown node")
    }

    /// Forgets the process of a node that has exited by itself. Returns its last line, or `None` if
    /// the node runs or was stopped.
    ///
    /// # Errors
    /// There is no such node, or it has exited in another way than expected.
    pub fn take_exited(&mut self, at: usize, expected: Exit) -> Result<Option<String>> {
        let node = self.nodes.get_mut(at).context("unknown node")?;
        let Some(status) = node.exit_status() else {
            return Ok(None);
        };

        // The process has ended, so the drop of its handle kills nothing.
        drop(node.take_process());
        self.dialers.remove(at);

        let last_line = node.last_line();
        ensure!(
            expected.matches(status),
            "node {} should have exited with {expected:?}, but had {status}: {last_line}",
            node.number
        );
        Ok(Some(last_line))
    }

    fn take_process(&mut self, at: usize) -> Result<Process> {
        let node = self.nodes.get_mut(at).context("unknown node")?;
        node.take_process()
    }

    /// Kills a node as `kill -9` does.
    ///
    /// # Errors
    /// The node is stopped or has exited by itself.
    pub async fn kill(&mut self, at: usize) -> Result<()> {
        let node = self.nodes.get_mut(at).context("unknown node")?;
        if let Some(status) = node.exit_status() {
            bail!("node {} exited before it was killed: {status}", at + 1);
        }
        let killed = self.take_process(at)?.kill().await;
        self.dialers.remove(at);
        killed
    }

    /// Shuts a node down and waits for its exit.
    ///
    /// # Errors
    /// The node is stopped, does not exit in time, or exits with an error.
    pub async fn terminate(&mut self, at: usize) -> Result<()> {
        let status = self.take_process(at)?.terminate().await?;
        self.dialers.remove(at);
        ensure!(
            status.success(),
            "node {} failed to shut down: {status}",
            at + 1
        );
        Ok(())
    }

    /// Returns the client addresses of all nodes.
    pub fn clients(&self) -> Vec<SocketAddr> {
        let nodes = self.nodes.iter();
        nodes.map(|node| node.addresses.client).collect()
    }

    /// Returns the statistics of the nodes that respond, by position.
    pub async fn stats(&self) -> Vec<(usize, Stats)> {
        let mut requests = tokio::task::JoinSet::new();
        let nodes = self.nodes.iter().enumerate();
        for (at, node) in nodes.filter(|(_, node)| node.is_up()) {
            let client = self.stats_client.clone();
            let address = node.addresses.client;
            requests.spawn(async move { Some((at, client.stats(address).await?)) });
        }
        let responses = requests.join_all().await.into_iter();
        let mut stats: Vec<_> = responses.flatten().collect();
        stats.sort_by_key(|(at, _)| *at);
        stats
    }

    /// Returns the Raft id of a node, which identifies its store.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn raft_id(&self, at: usize) -> Result<u64> {
        let stats = self
            .stats_client
            .stats(self.node(at)?.addresses.client)
            .await;
        Ok(stats.context("the node does not respond")?.raft_id)
    }

    /// Returns the leader of the highest term if a majority of the voters knows it.
    pub async fn current_leader(&self) -> Option<usize> {
        let stats = self.stats().await;
        let leaders = stats.iter().filter(|(_, stats)| stats.is_leader);
        let (at, leader) = leaders.max_by_key(|(_, stats)| stats.term)?;
        let followers = stats.iter().filter(|(_, stats)| stats.follows(leader));
        (2 * followers.count() as u64 > leader.voters).then_some(*at)
    }

    /// Waits for a leader that a majority knows.
    ///
    /// # Errors
    /// There was none in time.
    pub async fn leader(&self) -> Result<usize> {
        Ok(try_until("a majority knows the leader", || self.current_leader()).await?)
    }

    /// Waits for a leader other than `old`.
    ///
    /// # Errors
    /// There was none in time.
    pub async fn leader_other_than(&self, old: usize) -> Result<usize> {
        let other = || async { self.current_leader().await.filter(|leader| *leader != old) };
        Ok(try_until("another leader is elected", other).await?)
    }

    /// Waits until all nodes run, are voters, and have applied all committed entries.
    ///
    /// # Errors
    /// They were not in time; the error has the statistics of the nodes.
    pub async fn wait_until_healthy(&mut self) -> Result<()> {
        let count = self.nodes.len();
        let healthy = try_until("all nodes are voters and up to date", || async {
            is_healthy(&self.stats().await, count).then_some(())
        });
        if let Err(e) = healthy.await {
            let stats = self.stats().await;
            let failure = self.failure().unwrap_or_default();
            return Err(anyhow::Error::new(e).context(format!("{stats:#?} {failure}")));
        }
        Ok(())
    }

    /// Describes a node that has exited by itself, if there is one.
    pub fn failure(&mut self) -> Option<String> {
        self.nodes.iter_mut().find_map(|node| {
            let status = node.exit_status()?;
            let number = node.number;
            let last = node.last_line();
            Some(format!("node {number} exited by itself, {status}: {last}"))
        })
    }

    /// Removes all faults of running nodes and of the network.
    ///
    /// # Errors
    /// A system call failed.
    pub fn heal(&self) -> Result<()> {
        self.network.heal();
        for node in self.nodes.iter().filter(|node| node.is_up()) {
            node.process()?.resume()?;
            if self.shim.is_some() {
                node.control()?.heal()?;
            }
        }
        Ok(())
    }

    /// Starts another cluster of the same program and size, without a shim.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub async fn start_another(&self, flags: &Flags) -> Result<Self> {
        let scratch = self.home.path().parent().unwrap_or(self.home.path());
        Cluster::start(
            &self.program,
            scratch,
            self.nodes.len(),
            flags,
            Preload::Nothing,
        )
        .await
    }

    /// Returns the directory of all files.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Kills all nodes and returns their directory, which is kept.
    pub fn keep(mut self) -> PathBuf {
        self.home.disable_cleanup(true);
        self.home.path().to_owned()
    }
}

/// Returns whether `count` nodes are voters of one configuration, follow one leader, and have
/// applied all committed entries.
pub fn is_healthy(stats: &[(usize, Stats)], count: usize) -> bool {
    if stats.len() != count {
        return false;
    }
    let Some((_, leader)) = stats.iter().find(|(_, stats)| stats.is_leader) else {
        return false;
    };

    stats.iter().all(|(_, stats)| {
        let is_voter = stats.voters == count as u64 && stats.learners == 0;
        stats.follows(leader)
            && is_voter
            && stats.applied >= leader.commit.min(stats.commit)
            && stats.commit >= leader.commit.saturating_sub(COMMIT_LAG_MAX)
    })
}
