//! The writes at a follower during the loss of the leader.
//!
//! A new client begins at a fixed interval, and makes one write. Clients that wait for each other
//! would measure the timeout of a lost request, instead of the time until a system works again.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_rocks_testkit::Signal;
use raft_rocks_testkit::cluster::Program;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::load::{Address, VALUE_BYTES};

const WRITE_INTERVAL: Duration = Duration::from_millis(5);
const WRITES_BEFORE_FAULT: usize = 100;

/// The way in which the leader is lost.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// The leader's process ends, so its port refuses connections.
    Kill,
    /// The process is stopped. As after a power loss, only a timeout can notice that.
    Silence,
}

impl Fault {
    fn signal(self) -> Signal {
        match self {
            Fault::Kill => Signal::SIGKILL,
            Fault::Silence => Signal::SIGSTOP,
        }
    }
}

/// The result of one fault.
#[derive(Clone, Debug, Serialize)]
pub struct Failover {
    pub system: &'static str,
    pub fault: Fault,
    /// The longest time without a successful write.
    pub pause_ms: f64,
    pub writes: usize,
    pub failed_writes: usize,
}

impl Failover {
    pub fn line(&self) -> String {
        let fault = match self.fault {
            Fault::Kill => "kill of the leader",
            Fault::Silence => "silent leader",
        };
        format!(
            "{fault:18}  {:18} pause {:>6.0} ms  {} of {} writes failed",
            self.system, self.pause_ms, self.failed_writes, self.writes
        )
    }
}

/// Writes at `follower`, causes the fault of `leader`, and begins further writes for `time`. Waits
/// for them all.
pub async fn measure(
    system: &'static str,
    fault: Fault,
    leader: &Program,
    follower: &Address,
    time: Duration,
) -> Result<Failover> {
    let writes = WRITES_BEFORE_FAULT + time.div_duration_f64(WRITE_INTERVAL) as usize;
    let mut pace = interval(WRITE_INTERVAL);
    let mut clients = JoinSet::new();

    for number in 0..writes {
        pace.tick().await;
        if number == WRITES_BEFORE_FAULT {
            leader.signal(fault.signal())?;
        }
        clients.spawn(write(follower.clone(), number));
    }
    let end = Instant::now();

    let mut successes = Vec::from_iter(clients.join_all().await.into_iter().flatten());
    let failed_writes = writes - successes.len();

    // A pause that lasts beyond the last write counts too.
    successes.push(end);
    successes.sort_unstable();
    let later = successes.iter().skip(1);
    let pauses = successes.iter().zip(later).map(|(from, to)| *to - *from);
    let pause = pauses.max().context("no write has succeeded")?;

    Ok(Failover {
        system,
        fault,
        pause_ms: pause.as_secs_f64() * 1e3,
        writes,
        failed_writes,
    })
}

/// Makes one write on a new connection, and returns the time of its success.
async fn write(address: Address, number: usize) -> Result<Instant> {
    let mut client = address.connect().await?;
    client
        .put(format!("failover-{number}"), vec![0; VALUE_BYTES])
        .await?;
    Ok(Instant::now())
}
