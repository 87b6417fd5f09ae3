//! `make demo`: runs the replicated map of the guide in three processes, kills them under load,
//! adds a fourth, and compares the data of each node with the responses.
//!
//! The optional argument is the number of acknowledged writes between two events.

mod cluster;
mod ledger;

use cluster::{Cluster, Result, Start};

const DEFAULT_WRITES: usize = 3_000;

fn main() -> Result<()> {
    let writes = match std::env::args().nth(1) {
        Some(text) => text.parse()?,
        None => DEFAULT_WRITES,
    };
    let mut cluster = Cluster::new(4)?;

    cluster.say("nodes 1, 2 and 3 create a group");
    for id in 1..=3 {
        cluster.start(id, Start::Bootstrap)?;
    }
    // Wait for each node, because one that is killed before its store exists cannot restart.
    for id in 1..=3 {
        cluster.request(Some(id), "get list")?;
    }
    cluster.write(writes)?;

    let follower = cluster.leader()? % 3 + 1;
    kill_and_restart(&mut cluster, "follower", follower, writes)?;
    let leader = cluster.leader()?;
    kill_and_restart(&mut cluster, "leader", leader, writes)?;

    cluster.say("node 4 joins as a learner, gets a snapshot, and becomes a voter");
    cluster.start(4, Start::Join)?;
    cluster.request(None, "learner 4")?;
    cluster.request(None, "voter 4")?;
    cluster.write(writes)?;
    let leader = cluster.leader()?;
    kill_and_restart(&mut cluster, "leader", leader, writes)?;

    cluster.say("kill -9 of all nodes, and their restart");
    for id in 1..=4 {
        cluster.kill(id);
    }
    for id in 1..=4 {
        cluster.start(id, Start::Restart)?;
    }
    cluster.write(writes)?;

    check_data(&mut cluster)
}

/// Compares the list on each node with the responses, and prints the totals.
fn check_data(cluster: &mut Cluster) -> Result<()> {
    cluster.say("a linearizable read on each node");
    cluster.has_load = false;
    let acknowledged = cluster.ledger.clone();
    let lists = (1..=4).map(|id| cluster.request(Some(id), "get list"));
    let faults = acknowledged.check(&lists.collect::<Result<Vec<_>>>()?)?;

    println!();
    let totals = [
        ("writes acknowledged", acknowledged.positions.len()),
        ("processes killed", cluster.kills),
    ];
    for (name, count) in totals.iter().chain(&faults) {
        println!("{name:<28}{count:>8}");
    }

    if faults.iter().any(|(_, count)| *count > 0) {
        return Err("the data contradicts the responses".into());
    }
    Ok(())
}

fn kill_and_restart(cluster: &mut Cluster, role: &str, id: u64, writes: usize) -> Result<()> {
    cluster.say(&format!("kill -9 of node {id} ({role})"));
    cluster.kill(id);
    cluster.write(writes)?;

    cluster.say(&format!("node {id} restarts"));
    cluster.start(id, Start::Restart)?;
    cluster.write(writes)
}
