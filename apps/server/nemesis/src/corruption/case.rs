//! One case: a node of three is corrupt, and must return with all data.
//!
//! Invariants:
//! 1. Only one node has corrupt files at a time. If it keeps its store, corruption may remain in
//!    it, so the next case has the same node.
//! 2. All nodes are voters and up to date before a case.
//! 3. If that node exits with an error, it starts again with an empty directory. It may not crash,
//!    and no other node may exit.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use fastrand::Rng;
use raft_rocks_testkit::{copy_dir, try_until};

use super::files::{Strike, strike};
use super::keys::{Difference, Keys};
use crate::admin::Stats;
use crate::cluster::{Cluster, Exit, Preload, is_healthy};
use crate::node::Flags;
use crate::process::Program;

/// The number of nodes.
const NODES: usize = 3;
/// One of so many cases replaces a file by an older copy.
const OLDER_COPY_ONE_IN: u8 = 6;

/// When a node is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Moment {
    /// After a shutdown.
    Stopped,
    /// After a kill.
    Killed,
    /// While it runs.
    Running,
}

/// The result of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The node kept its store, which has all data.
    Harmless,
    /// The operator has replaced the store, and the node is a voter with all data.
    Healed,
    /// The node did not return. Contains the last errors.
    Refused(String),
    /// Data was lost or wrong, or a term had two leaders.
    Silent(String),
}

/// A completed case.
#[derive(Clone, Debug)]
pub struct Case {
    /// When the node was corrupted.
    pub moment: Moment,
    /// The corruption; `None` if the case ended before.
    pub strike: Option<Strike>,
    /// The result.
    pub end: End,
}

/// A cluster of three voters and the data that it must have.
pub struct Subject {
    cluster: Cluster,
    keys: Keys,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The node whose store may still be corrupt.
    suspect: Option<usize>,
    /// The last errors of nodes that have exited.
    exits: Vec<String>,
}

impl Subject {
    /// Starts a cluster.
    ///
    /// # Errors
    /// A node cannot be started.
    pub async fn start(program: &Program, scratch: &Path, flags: &Flags) -> Result<Self> {
        let cluster = Cluster::start(program, scratch, NODES, flags, Preload::Nothing).await?;
        Ok(Subject {
            cluster,
            keys: Keys::default(),
            leaders: BTreeMap::new(),
            suspect: None,
            exits: Vec::new(),
        })
    }

    /// Runs a case.
    pub async fn run(&mut self, rng: &mut Rng) -> Case {
        let moment = *rng
            .choice(&[Moment::Stopped, Moment::Killed, Moment::Running])
            .unwrap_or(&Moment::Running);
        let mut case = Case {
            moment,
            strike: None,
            end: End::Harmless,
        };
        self.exits.clear();
        case.end = match self.corrupt(rng, &mut case).await {
            Ok(end) => end,
            Err(e) => match e.downcast::<Violation>() {
                Ok(Violation(text)) => End::Silent(text),
                Err(e) => End::Refused(format!("{e:#}; exits: {:?}", self.exits)),
            },
        };
        case
    }

    /// Corrupts one node at the moment of `case`, restarts it, and compares its data.
    async fn corrupt(&mut self, rng: &mut Rng, case: &mut Case) -> Result<End> {
        let at = self.suspect.unwrap_or(rng.usize(..NODES));
        self.suspect = Some(at);
        self.write(at + 1, rng).await?;
        let older = match rng.u8(..OLDER_COPY_ONE_IN) {
            0 => Some(self.older_copy(at, rng).await?),
            _ => None,
        };

        let before = self.raft_id(at).await?;
        if case.moment != Moment::Running {
            self.stop(at, case.moment).await?;
            if rng.bool() {
                self.write(at + 1, rng).await?;
            }
        }
        let dir = self.cluster.node(at)?.dir().to_owned();
        let struck = strike(&dir, older.as_deref(), rng).context("corrupting a file")?;
        case.strike = Some(struck);

        if case.moment == Moment::Running {
            self.write(rng.usize(..NODES), rng).await?;
            self.compare(at).await?;
            // Some corruption is found at the next start only.
            let how = *rng
                .choice(&[Moment::Stopped, Moment::Killed])
                .unwrap_or(&Moment::Killed);
            self.stop(at, how).await?;
        }

        self.cluster.restart(at)?;
        self.wait_until_healthy().await?;
        self.compare(at).await?;
        self.write(at, rng).await?;
        self.compare(at + 1).await?;

        let is_replaced = self.raft_id(at).await? != before;
        if is_replaced {
            // The node may have found the corruption only now.
            self.wait_until_healthy().await?;
        }
        self.suspect = (!is_replaced).then_some(at);
        Ok(if is_replaced {
            End::Healed
        } else {
            End::Harmless
        })
    }

    /// Replaces the data of all nodes by older copies, without the last writes. Returns whether
    /// that is found: writes are missing, or a term has another leader than before.
    ///
    /// # Errors
    /// A node cannot be stopped or started.
    pub async fn finds_rollback(&mut self, rng: &mut Rng) -> Result<bool> {
        self.write(0, rng).await?;
        for at in 0..NODES {
            self.cluster.terminate(at).await?;
            self.copy(at)?;
        }

        self.cluster.restart_all()?;
        self.wait_until_healthy().await?;
        self.write(0, rng).await?;

        for at in 0..NODES {
            self.cluster.terminate(at).await?;
            let dir = self.cluster.node(at)?.dir().to_owned();
            std::fs::remove_dir_all(&dir)?;
            copy_dir(&self.copy_of(at), &dir)?;
        }

        self.cluster.restart_all()?;
        let found = match self.wait_until_healthy().await {
            Ok(()) => self.compare(0).await,
            failed => failed,
        };
        match found {
            Ok(()) => Ok(false),
            Err(error) if error.is::<Violation>() => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Stops all nodes, and deletes their files.
    pub async fn end(mut self) {
        self.kill_all().await;
    }

    /// Stops all nodes, and returns the directory with their files.
    pub async fn end_and_keep_files(mut self) -> PathBuf {
        self.kill_all().await;
        self.cluster.keep()
    }

    async fn kill_all(&mut self) {
        for at in 0..NODES {
            // The kill fails if the node has exited, which does not matter any more.
            let _ = self.cluster.kill(at).await;
        }
    }

    /// Returns the Raft id of a node, which identifies its store.
    async fn raft_id(&mut self, at: usize) -> Result<u64> {
        self.retry("the node responds", async |subject| {
            subject.cluster.raft_id(at).await
        })
        .await
    }

    /// Returns a copy of the node's directory from before its last writes.
    async fn older_copy(&mut self, at: usize, rng: &mut Rng) -> Result<PathBuf> {
        let copy = self.copy_of(at);
        // An existing copy is sometimes reused, so it can be from before a replacement.
        if !copy.exists() || rng.bool() {
            self.stop(at, Moment::Stopped).await?;
            self.copy(at)?;
            self.cluster.restart(at)?;
            self.wait_until_healthy().await?;
            self.write(at, rng).await?;
        }
        Ok(copy)
    }

    fn copy_of(&self, at: usize) -> PathBuf {
        self.cluster.home().join(format!("older-{at}"))
    }

    fn copy(&self, at: usize) -> Result<()> {
        let copy = self.copy_of(at);
        if copy.exists() {
            std::fs::remove_dir_all(&copy).context("deleting an older copy")?;
        }
        copy_dir(self.cluster.node(at)?.dir(), &copy).context("copying a node's directory")
    }

    async fn stop(&mut self, at: usize, how: Moment) -> Result<()> {
        if let Some(exit) = self.cluster.take_exited(at, Exit::Error)? {
            self.exits.push(exit);
            return Ok(());
        }
        match how {
            Moment::Killed => self.cluster.kill(at).await,
            // A corrupt node may fail to shut down.
            _ => self.cluster.terminate(at).await.or_else(|e| {
                self.exits.push(e.to_string());
                Ok(())
            }),
        }
    }

    /// Writes keys through a node or, if that fails, through the next ones.
    async fn write(&mut self, first: usize, rng: &mut Rng) -> Result<()> {
        let mut at = first;
        self.retry("a write", async |subject| {
            let node = subject.cluster.node(at % NODES)?;
            at += 1;

            ensure!(node.is_up(), "node {} is stopped", node.number);
            Ok(subject.keys.write(node.addresses.client, rng).await?)
        })
        .await
    }

    /// Compares the keys on a node, whose store may be replaced meanwhile.
    async fn compare(&mut self, at: usize) -> Result<()> {
        self.retry("a read", async |subject| {
            let node = subject.cluster.node(at % NODES)?;
            match subject.keys.compare(node.addresses.client).await {
                Ok(()) => Ok(()),
                Err(Difference::Wrong(text)) => {
                    Err(Violation(format!("node {}: {text}", node.number)).into())
                }
                Err(Difference::Failed(e)) => Err(e.into()),
            }
        })
        .await
    }

    async fn wait_until_healthy(&mut self) -> Result<()> {
        self.retry("all nodes are voters", async |subject| {
            let stats = subject.cluster.stats().await;
            subject.check_leaders(&stats)?;
            ensure!(is_healthy(&stats, NODES), "{stats:?}");
            Ok(())
        })
        .await
    }

    fn check_leaders(&mut self, stats: &[(usize, Stats)]) -> Result<()> {
        for (_, stats) in stats.iter().filter(|(_, stats)| stats.leader != 0) {
            let leader = *self.leaders.entry(stats.term).or_insert(stats.leader);
            if leader != stats.leader {
                let term = stats.term;
                let other = stats.leader;
                let text = format!("{leader} and {other} lead term {term}");
                return Err(Violation(text).into());
            }
        }
        Ok(())
    }

    /// Repeats a step until it succeeds or finds a [`Violation`], and plays the operator meanwhile.
    async fn retry<T>(
        &mut self,
        goal: &str,
        mut step: impl AsyncFnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut last_error = String::new();
        let ended = try_until(goal, async || match step(self).await {
            Err(e) if !e.is::<Violation>() => {
                last_error = format!("{e:#}");
                self.replace_exited_store().err().map(Err)
            }
            result => Some(result),
        })
        .await;
        ended.map_err(|timed_out| anyhow!("{timed_out}: {last_error}"))?
    }

    /// Replaces the store of a corrupt node that has exited.
    fn replace_exited_store(&mut self) -> Result<()> {
        for at in 0..NODES {
            if let Some(exit) = self.cluster.take_exited(at, Exit::Error)? {
                self.exits.push(exit);
                ensure!(self.suspect == Some(at), "an intact node has exited");
                self.cluster.replace_store(at)?;
            }
        }
        Ok(())
    }
}

/// The cluster broke a guarantee.
#[derive(Debug)]
struct Violation(String);

impl std::fmt::Display for Violation {
    fn fmt(&self, to: &mut std::fmt::Formatter) -> std::fmt::Result {
        to.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}
