//! The steps of the loads whose machines are too slow for their writers.

use std::thread::sleep;
use std::time::{Duration, Instant};

use raft_rocks_testkit::disk::Disk;

use crate::Result;
use crate::cluster::{Cluster, Node};
use crate::load::{Indexes, LARGE_COMMAND_BYTES, Load, Measurement, Order};
use crate::scenarios::check_outputs;

const DISK_BYTES: u64 = 2 << 30;
/// The writers fill this within seconds. A disk that lost all its space at once would stop its node.
const LEFT_BYTES: u64 = 16 << 20;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The results of the nodes with writers.
pub struct Shares(Vec<Measurement>);

impl Shares {
    pub fn nodes(&self) -> impl Iterator<Item = &Measurement> {
        self.0.iter()
    }

    pub fn per_second(&self) -> f64 {
        self.nodes().map(Measurement::per_second).sum()
    }

    /// Returns the lowest rate of a node, relative to the mean.
    pub fn least_share(&self) -> f64 {
        let rates = self.nodes().map(Measurement::per_second);
        rates.fold(f64::INFINITY, f64::min) * self.0.len() as f64 / self.per_second()
    }
}

/// Measures the writers from their start, so that the first burst counts too.
pub fn shares(cluster: &Cluster) -> Result<Shares> {
    let (leader, followers) = start(cluster, &[])?;
    let mut hosts = vec![leader];
    hosts.extend(followers);
    let host_count = match cluster.load {
        Load::Throttled => 1,
        _ => hosts.len(),
    };

    let time = Duration::from_secs(cluster.sizes.backlog_seconds);
    for host in hosts.iter_mut().take(host_count) {
        host.order(&Order::StartClients)?;
        host.order(&Order::Measure(time))?;
    }

    let mut results = Vec::new();
    for host in hosts.iter().take(host_count) {
        let result = host.answer(time)?;
        check_outputs(&result)?;
        results.push(result);
    }
    Ok(Shares(results))
}

/// A load next to full disks, and the failover after it.
pub struct FullDisks {
    pub load: Measurement,
    /// The largest backlog of a slow member.
    pub backlog_bytes: u64,
    pub after_kill: Measurement,
}

/// Runs writers at the leader, while as many followers as the group can spare have full disks. Then
/// frees these disks, kills the leader, and runs the writers at a slow member.
pub fn full_disks(cluster: &Cluster) -> Result<FullDisks> {
    let spare_voters = (cluster.sizes.voters - 1) / 2;
    let disks = (0..spare_voters).map(|_| Disk::tmpfs(DISK_BYTES));
    let disks = disks.collect::<std::result::Result<Vec<_>, _>>()?;
    let (mut leader, mut slow) = start(cluster, &disks)?;
    let _full = slow.split_off(slow.len() - disks.len());
    for disk in &disks {
        disk.resize_to_leave(LEFT_BYTES)?;
    }

    let time = Duration::from_secs(cluster.sizes.backlog_seconds);
    leader.order(&Order::StartClients)?;
    leader.order(&Order::Measure(time))?;
    let backlog = largest_backlog(&mut slow, time)?;
    let load = leader.answer(time)?;

    leader.kill();
    for disk in &disks {
        disk.resize_to_leave(DISK_BYTES)?;
    }

    let time = Duration::from_secs(cluster.sizes.recovery_seconds);
    let host = slow.first_mut().ok_or("the group has no slow follower")?;
    host.order(&Order::StartClients)?;
    let after_kill = host.ask(&Order::Measure(time))?;

    check_outputs(&load)?;
    check_outputs(&after_kill)?;
    Ok(FullDisks {
        load,
        backlog_bytes: backlog * LARGE_COMMAND_BYTES as u64,
        after_kill,
    })
}

/// Starts a cluster that node 1 leads, whose machine is the fast one.
fn start(cluster: &Cluster, disks: &[Disk]) -> Result<(Node, Vec<Node>)> {
    let (leader, followers) = cluster.start_on(disks)?;
    if leader.settings.number != 1 {
        return Err("a slow member leads the new cluster".into());
    }
    Ok((leader, followers))
}

fn largest_backlog(nodes: &mut [Node], time: Duration) -> Result<u64> {
    let end = Instant::now() + time;
    let mut largest = 0;
    while Instant::now() < end {
        sleep(SAMPLE_INTERVAL);
        for node in nodes.iter_mut() {
            largest = largest.max(node.ask::<Indexes>(&Order::ShowIndexes)?.backlog());
        }
    }
    Ok(largest)
}
