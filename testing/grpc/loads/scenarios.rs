//! The steps of one run, for each kind of load.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::Result;
use crate::cluster::{Cluster, Node};
use crate::load::{Indexes, Load, Measurement, Order, SLOW_NUMBER, Usage};

const WARM_UP: Duration = Duration::from_millis(300);
/// The time from the start of a measurement to the loss of the leader.
const SIGNAL_DELAY: Duration = Duration::from_millis(500);

/// Runs clients at one node. Returns their results, with the costs of all surviving nodes.
pub fn requests(cluster: &Cluster) -> Result<Measurement> {
    let load = cluster.load;
    let (mut leader, mut followers) = cluster.start()?;
    let mut follower = followers.pop().ok_or("the new cluster has no follower")?;

    let (host, mut others) = if load.runs_at_leader() {
        (&mut leader, vec![&mut follower])
    } else {
        (&mut follower, vec![&mut leader])
    };
    others.extend(&mut followers);

    host.order(&Order::StartClients)?;
    sleep(WARM_UP);

    let mut time = Duration::from_millis(cluster.sizes.millis);
    if load.signal().is_some() {
        time += SIGNAL_DELAY;
    }
    host.order(&Order::Measure(time))?;
    for node in &mut others {
        node.order(&Order::Measure(time))?;
    }

    if let Some(signal) = load.signal() {
        sleep(SIGNAL_DELAY);
        let leader = others.remove(0);
        leader.signal(signal)?;
    }

    let mut total: Measurement = host.answer(time)?;
    for node in others {
        let Measurement { costs, .. } = node.answer(time)?;
        total.costs.cpu_time += costs.cpu_time;
        total.costs.packets += costs.packets;
    }
    check_outputs(&total)?;
    Ok(total)
}

pub fn check_outputs(measurement: &Measurement) -> Result<()> {
    if measurement.wrong_outputs > 0 {
        return Err("a client has got the output of another command".into());
    }
    Ok(())
}

/// The cost of a join or a return, including the flushes and compactions that follow it.
pub struct CatchUp {
    /// The time from the start of the member to its first linearizable read.
    pub time: Duration,
    pub needs_snapshot: bool,
    pub leader_before: Usage,
    pub leader: Usage,
    pub member: Usage,
}

/// Brings a new or a returning member up to date, and checks its rows after a further kill.
pub fn catch_up(cluster: &Cluster) -> Result<CatchUp> {
    let (mut leader, mut followers) = cluster.start()?;
    leader.ask::<()>(&Order::Fill)?;
    for follower in &mut followers {
        follower.ask::<()>(&Order::Read)?;
        follower.ask::<Usage>(&Order::Settle)?;
    }
    // The end of the first view makes RocksDB rewrite the files that it has only moved so far.
    leader.ask::<u64>(&Order::HashRows)?;

    let mut last_index = 0;
    let settings = if cluster.load == Load::Return {
        let mut member = followers.pop().ok_or("the new cluster has no follower")?;
        last_index = member.ask::<Indexes>(&Order::ShowIndexes)?.last;
        let settings = member.kill();

        sleep(Duration::from_secs(cluster.sizes.absence_seconds));
        leader.ask::<()>(&Order::Overwrite)?;
        settings
    } else {
        let number = cluster.load.initial_voters(cluster.sizes) + 1;
        cluster.settings(number, Some(&leader))
    };
    let leader_before = leader.ask(&Order::Settle)?;
    let first_index = leader.ask::<Indexes>(&Order::ShowIndexes)?.first;

    let begin = Instant::now();
    let mut member = cluster.start_member(settings)?;
    let result = CatchUp {
        time: begin.elapsed(),
        needs_snapshot: first_index > last_index + 1,
        leader_before,
        member: member.ask(&Order::Settle)?,
        leader: leader.ask(&Order::Settle)?,
    };

    let mut member = cluster.start_member(member.kill())?;
    if member.ask::<u64>(&Order::HashRows)? != leader.ask::<u64>(&Order::HashRows)? {
        return Err("the rows of the member differ from those of the leader".into());
    }
    Ok(result)
}

/// The time after a kill that makes the majority depend on a member with a backlog.
pub struct Recovery {
    pub writers: Measurement,
    /// The indexes of the slow member at the kill, after half of the time, and at the end.
    pub at_kill: Indexes,
    pub halfway: Indexes,
    pub at_end: Indexes,
}

impl Recovery {
    /// Returns the commits for each command that the slow member has applied. Only the second half
    /// counts, because the leader takes a while to notice the kill.
    pub fn relative_rate(&self) -> f64 {
        let commits = self.at_end.commit - self.halfway.commit;
        let applied = self.at_end.applied - self.halfway.applied;
        commits as f64 / applied as f64
    }
}

/// Runs writers at one of the two fast members, and kills the other one.
pub fn backlog(cluster: &Cluster) -> Result<Recovery> {
    let (leader, followers) = cluster.start()?;
    let [follower, mut slow] =
        <[Node; 2]>::try_from(followers).map_err(|_| "the new cluster lacks two followers")?;
    if slow.settings.number != SLOW_NUMBER {
        return Err("the slow member leads the new cluster".into());
    }

    let (mut host, victim) = if cluster.load.runs_at_leader() {
        (leader, follower)
    } else {
        (follower, leader)
    };
    host.order(&Order::StartClients)?;
    sleep(Duration::from_secs(cluster.sizes.backlog_seconds));

    let time = Duration::from_secs(cluster.sizes.recovery_seconds);
    let at_kill = slow.ask(&Order::ShowIndexes)?;
    host.order(&Order::Measure(time))?;
    victim.kill();

    sleep(time / 2);
    let halfway = slow.ask(&Order::ShowIndexes)?;
    let writers = host.answer(time)?;
    let at_end = slow.ask(&Order::ShowIndexes)?;

    check_outputs(&writers)?;
    Ok(Recovery {
        writers,
        at_kill,
        halfway,
        at_end,
    })
}
