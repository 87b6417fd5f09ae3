//! One run of a load.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::thread::sleep;
use std::time::Duration;

use raft_rocks_testkit::Process;
use serde::de::DeserializeOwned;

use crate::Result;
use crate::load::{Load, Measurement, Order, SETTINGS_VARIABLE, Settings};

const WARM_UP: Duration = Duration::from_millis(300);
/// The time from the start of a measurement to the kill of the leader.
const KILL_DELAY: Duration = Duration::from_millis(500);
/// The longest wait for a line of a node, in addition to the time of a measurement.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);

struct Node {
    process: Process,
    lines: Receiver<String>,
}

impl Node {
    fn start(program: &Path, settings: &Settings) -> Result<Node> {
        let mut command = Command::new(program);
        command.env(SETTINGS_VARIABLE, serde_json::to_string(settings)?);

        let (sender, lines) = channel();
        let process = Process::spawn(&mut command, move |line| drop(sender.send(line)))
            .map_err(|error| format!("cannot start {}: {error}", program.display()))?;
        Ok(Node { process, lines })
    }

    fn order(&mut self, order: &Order) -> Result<()> {
        Ok(self.process.send(&serde_json::to_string(order)?)?)
    }

    fn answer<T: DeserializeOwned>(&self, time: Duration) -> Result<T> {
        let line = self.lines.recv_timeout(time + LINE_TIMEOUT);
        let line = line.map_err(|_| "a node has ended, or does not respond")?;
        Ok(serde_json::from_str(&line)?)
    }
}

/// Starts three nodes of `program`, and returns the leader and the followers.
fn start(program: &Path, load: Load, dir: &Path) -> Result<(Node, Vec<Node>)> {
    let mut nodes = Vec::new();
    let mut seed = None;
    for number in 1..=3 {
        let settings = Settings {
            load,
            dir: dir.join(number.to_string()),
            number,
            seed: seed.clone(),
        };
        let node = Node::start(program, &settings)?;
        seed.get_or_insert(node.answer(Duration::ZERO)?);
        nodes.push(node);
    }

    let mut leader = None;
    let mut followers = Vec::new();
    for node in nodes {
        let is_leader: bool = node.answer(Duration::ZERO)?;
        if is_leader {
            leader = Some(node);
        } else {
            followers.push(node);
        }
    }
    Ok((leader.ok_or("the new cluster has no leader")?, followers))
}

/// Runs a load on a new cluster for `time`. Returns the results of the clients, with the costs of
/// all surviving nodes.
pub fn measure(program: &Path, load: Load, mut time: Duration) -> Result<Measurement> {
    let dir = tempfile::tempdir_in("/dev/shm")?;
    let (mut leader, mut followers) = start(program, load, dir.path())?;
    let mut follower = followers.pop().ok_or("the new cluster has no follower")?;

    let (host, mut others) = if load.runs_at_leader() {
        (&mut leader, vec![&mut follower])
    } else {
        (&mut follower, vec![&mut leader])
    };
    others.extend(&mut followers);

    host.order(&Order::StartClients)?;
    sleep(WARM_UP);

    if load == Load::Failover {
        time += KILL_DELAY;
    }
    host.order(&Order::Measure(time))?;
    for node in &mut others {
        node.order(&Order::Measure(time))?;
    }

    if load == Load::Failover {
        sleep(KILL_DELAY);
        let leader = others.remove(0);
        leader.process.kill()?;
    }

    let mut total: Measurement = host.answer(time)?;
    for node in others {
        let Measurement { costs, .. } = node.answer(time)?;
        total.costs.cpu_time += costs.cpu_time;
        total.costs.packets += costs.packets;
    }
    Ok(total)
}
