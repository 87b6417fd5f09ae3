//! `make demo`: runs the replicated map of the guide in three processes, kills them under load, adds
//! a fourth, and compares the data of each node with the responses.
//!
//! The optional argument is the number of acknowledged writes between two events.

mod cluster;
mod ledger;

use cluster::{Cluster, Result};

fn main() -> Result<()> {
    let writes = std::env::args()
        .nth(1)
        .map_or(Ok(3_000), |text| text.parse())?;
    let mut cluster = Cluster::new(4)?;
    cluster.say("nodes 1, 2 and 3 create a group");
    (1..=3).try_for_each(|id| cluster.start(id, "bootstrap"))?;
    // A node that is killed before its store exists cannot restart.
    (1..=3).try_for_each(|id| cluster.request(Some(id), "get list").map(drop))?;
    cluster.write(writes)?;
    let follower = cluster.leader % 3 + 1;
    interrupt(&mut cluster, "follower", follower, writes)?;
    let leader = cluster.leader;
    interrupt(&mut cluster, "leader", leader, writes)?;

    cluster.say("node 4 joins as a learner, gets a snapshot, and becomes a voter");
    cluster.start(4, "join")?;
    cluster.request(None, "learner 4")?;
    cluster.request(None, "voter 4")?;
    cluster.write(writes)?;
    let leader = cluster.leader;
    interrupt(&mut cluster, "leader", leader, writes)?;

    cluster.say("kill -9 of all nodes, and their restart");
    (1..=4).for_each(|id| cluster.kill(id));
    (1..=4).try_for_each(|id| cluster.start(id, "restart"))?;
    cluster.write(writes)?;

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

fn interrupt(cluster: &mut Cluster, role: &str, id: u64, writes: usize) -> Result<()> {
    cluster.say(&format!("kill -9 of node {id} ({role})"));
    cluster.kill(id);
    cluster.write(writes)?;
    cluster.say(&format!("node {id} restarts"));
    cluster.start(id, "restart")?;
    cluster.write(writes)
}
