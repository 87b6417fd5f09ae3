//! The writes at a follower during the loss of the leader.
//!
//! A new client begins at a fixed interval, and makes one write. Clients that wait for each other
//! would measure the timeout of a lost request, instead of the time until a system works again.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_rocks_testkit::Signal;
use raft_rocks_testkit::cluster::Program;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::load::{Address, Figures, VALUE_BYTES};

const WRITE_INTERVAL: Duration = Duration::from_millis(5);
const WRITES_BEFORE_FAULT: usize = 100;

/// The way in which the leader is lost.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// The leader's process ends, so its port refuses connections.
    Kill,
    /// The process is stopped. As after a power loss, only a timeout can notice that.
    Silence,
}

impl Fault {
    /// Returns the name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Kill => "killed leader",
            Fault::Silence => "silent leader",
        }
    }

    fn signal(self) -> Signal {
        match self {
            Fault::Kill => Signal::SIGKILL,
            Fault::Silence => Signal::SIGSTOP,
        }
    }
}

/// Writes at `follower`, causes the fault of `leader`, and begins further writes for `time`. Waits
/// for them all. The *pause* among the figures is the longest time without a successful write.
pub async fn measure(
    fault: Fault,
    leader: &Program,
    follower: &Address,
    time: Duration,
) -> Result<Figures> {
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

    Ok(vec![
        ("pause, ms", pause.as_secs_f64() * 1e3),
        ("writes", writes as f64),
        ("failed writes", failed_writes as f64),
    ])
}

/// Makes one write on a new connection, and returns the time of its success.
async fn write(address: Address, number: usize) -> Result<Instant> {
    let mut client = address.connect().await?;
    client
        .put(format!("failover-{number}"), vec![0; VALUE_BYTES])
        .await?;
    Ok(Instant::now())
}
