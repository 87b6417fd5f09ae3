//! The writes at a follower during a kill of the leader.
//!
//! A new client begins at a fixed interval, and makes one write. Clients that wait for each other
//! would measure the timeout of a lost request, instead of the time until a system works again.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_rocks_server::testing::{Process, Signal};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::load::{Address, VALUE_BYTES};

const WRITE_INTERVAL: Duration = Duration::from_millis(5);
const WRITES_BEFORE_KILL: usize = 100;

/// The result of one kill.
#[derive(Clone, Debug, Serialize)]
pub struct Failover {
    pub system: &'static str,
    /// The longest time without a successful write.
    pub pause_ms: f64,
    pub writes: usize,
    pub failed_writes: usize,
}

impl Failover {
    pub fn line(&self) -> String {
        format!(
            "kill of the leader  {:18} pause {:>6.0} ms  {} of {} writes failed",
            self.system, self.pause_ms, self.failed_writes, self.writes
        )
    }
}

/// Writes at `follower`, kills `leader`, and begins further writes for `time`. Waits for them all.
pub async fn measure(
    system: &'static str,
    leader: &Process,
    follower: &Address,
    time: Duration,
) -> Result<Failover> {
    let writes = WRITES_BEFORE_KILL + time.div_duration_f64(WRITE_INTERVAL) as usize;
    let mut pace = interval(WRITE_INTERVAL);
    let mut clients = JoinSet::new();

    for number in 0..writes {
        pace.tick().await;
        if number == WRITES_BEFORE_KILL {
            leader.signal(Signal::SIGKILL)?;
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
