//! Faults of a node's machine: pauses, a slow or full disk, few file descriptors, a jumping clock.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use raft_rocks_testkit::try_until;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Injector;
use crate::admin;
use crate::cluster::Exit;
use crate::shim::Counter;

/// Timeout for a node that responds after it has resumed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
/// File descriptors of a node that has few.
const FILES_MAX: u64 = 256;
const DAY_MS: i64 = 86_400_000;
/// The delay of a hanging sync, which is longer than any run.
const HANG: Duration = Duration::from_secs(86_400);

impl Injector<'_> {
    /// Pauses a node, in most cases the leader until there is another one. The old leader receives
    /// reads before it resumes, and still believes that it leads when it handles them.
    pub(super) async fn pause(&mut self) -> Result<bool> {
        let leader = self.cluster.leader().await?;
        let node = match self.rng.u8(..4) {
            0 => self.rng.usize(..self.node_count()),
            _ => leader,
        };
        let address = self.cluster.node(node)?.addresses.client;
        let connection = admin::connect(address, RESUME_TIMEOUT).await?;

        self.cluster.node(node)?.process()?.pause()?;
        if node == leader {
            self.cluster.leader_other_than(leader).await?;
        }
        self.wait_for_progress().await?;

        let process = self.cluster.node(node)?.process()?;
        self.read_keys(connection, || process.resume()).await?;
        Ok(true)
    }

    async fn one_or_all(&mut self) -> Result<Vec<usize>> {
        let node = self.leader_or_any().await?;
        if self.rng.bool() {
            return Ok(vec![node]);
        }
        Ok((0..self.node_count()).collect())
    }

    fn count_on(&self, nodes: &[usize], counter: Counter) -> Result<i64> {
        let mut sum = 0;
        for at in nodes {
            sum += self.cluster.node(*at)?.control()?.count(counter)?;
        }
        Ok(sum)
    }

    pub(super) async fn slow_disk(&mut self) -> Result<bool> {
        let nodes = self.one_or_all().await?;
        let by = Duration::from_millis(self.rng.u64(20..200));
        let before = self.count_on(&nodes, Counter::DelayedSyncs)?;
        for at in &nodes {
            self.cluster.node(*at)?.control()?.delay_syncs(by)?;
        }
        self.wait_for_progress().await?;
        Ok(self.count_on(&nodes, Counter::DelayedSyncs)? > before)
    }

    pub(super) async fn hang_disk(&mut self) -> Result<bool> {
        let leader = self.cluster.leader().await?;
        let before = self.count_on(&[leader], Counter::DelayedSyncs)?;
        let control = self.cluster.node(leader)?.control()?;
        control.delay_syncs(HANG)?;
        self.cluster.leader_other_than(leader).await?;
        self.wait_for_progress().await?;
        Ok(self.count_on(&[leader], Counter::DelayedSyncs)? > before)
    }

    /// The node must exit with the reason. The operator starts it again when there is space.
    pub(super) async fn fill_disk(&mut self, error: Errno) -> Result<bool> {
        let logged = match error {
            Errno::EDQUOT => "Disk quota exceeded",
            _ => "No space left on device",
        };
        let at = self.leader_or_any().await?;
        let control = self.cluster.node(at)?.control()?;

        control.refuse_writes(Some(error))?;
        let last_line = self.cluster.wait_for_exit(at, Exit::Error).await?;
        ensure!(
            last_line.contains(logged),
            "the node has exited for another reason: {last_line}"
        );
        self.wait_for_progress().await?;
        let refused = self.count_on(&[at], Counter::RefusedWrites)?;

        self.cluster.node(at)?.control()?.refuse_writes(None)?;
        self.cluster.restart(at)?;
        let client = admin::StatsClient::default();
        let address = self.cluster.node(at)?.addresses.client;
        try_until("the node serves again", || client.stats(address)).await?;
        Ok(refused > 0)
    }

    /// Restarts a node with few file descriptors, and connects more clients than these allow.
    pub(super) async fn take_descriptors(&mut self) -> Result<bool> {
        let at = self.leader_or_any().await?;
        self.cluster.kill(at).await?;
        self.cluster.restart_with(at, Some(FILES_MAX))?;

        let address = self.cluster.node(at)?.addresses.client;
        let first = try_until("the node accepts clients", || async {
            TcpStream::connect(address).await.ok()
        });
        let mut idle = vec![first.await?];
        for _ in 0..FILES_MAX {
            idle.push(TcpStream::connect(address).await?);
        }
        self.wait_for_progress().await?;

        // The node refuses the last ones with a response.
        let refused = idle.last_mut().context("no connection")?.read_u8();
        Ok(timeout(RESUME_TIMEOUT, refused).await?.is_ok())
    }

    /// Shifts the clock by seconds or days, forwards or backwards.
    pub(super) async fn shift_clock(&mut self) -> Result<bool> {
        let nodes = self.one_or_all().await?;
        for at in 0..self.node_count() {
            self.cluster.node(at)?.control()?.shift_clock(0)?;
        }

        // One wrong clock must have no effect on keys that expire.
        self.cluster.clocks_are_right &= nodes.len() == 1;
        let before = self.count_on(&nodes, Counter::ClockReadings)?;
        for at in &nodes {
            let by = if self.rng.bool() {
                self.rng.i64(-30_000..30_000)
            } else {
                self.rng.i64(-30..30) * DAY_MS
            };
            // The lowest bit keeps the shift from being zero.
            self.cluster.node(*at)?.control()?.shift_clock(by | 1)?;
        }

        self.wait_for_progress().await?;
        Ok(self.count_on(&nodes, Counter::ClockReadings)? > before)
    }
}
