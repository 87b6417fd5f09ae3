//! The loads, and the lines that the program exchanges with its nodes.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// The variable with the [`Settings`] of a node.
pub const SETTINGS_VARIABLE: &str = "RAFT_ROCKS_LOAD_NODE";
/// The time that a sync takes on a typical network volume.
const SLOW_SYNC: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ValueEnum)]
pub enum Load {
    /// 16 writers at a follower, and a kill of the leader
    Failover,
    /// 1 writer at a follower, with syncs of 2 ms
    #[value(name = "follower-1")]
    Follower1,
    /// The same with 16 writers
    #[value(name = "follower-16")]
    Follower16,
    /// The same with 256 writers
    #[value(name = "follower-256")]
    Follower256,
    /// The same with 1,024 writers
    #[value(name = "follower-1024")]
    Follower1024,
    /// 1 writer at the leader
    #[value(name = "leader-1")]
    Leader1,
    /// 256 writers at the leader, with syncs of 2 ms
    #[value(name = "leader-256")]
    Leader256,
    /// 3,000 commands per second at random times at the leader, with syncs of 2 ms
    Arrivals,
    /// 256 clients with linearizable reads at a follower
    Reads,
}

/// The clients of a load. Each writer and each reader waits for one request at a time.
pub enum Clients {
    Writers(usize),
    Readers(usize),
    Arrivals { per_second: f64 },
}

impl Load {
    pub fn clients(self) -> Clients {
        match self {
            Load::Follower1 | Load::Leader1 => Clients::Writers(1),
            Load::Failover | Load::Follower16 => Clients::Writers(16),
            Load::Follower256 | Load::Leader256 => Clients::Writers(256),
            Load::Follower1024 => Clients::Writers(1024),
            Load::Arrivals => Clients::Arrivals { per_second: 3000.0 },
            Load::Reads => Clients::Readers(256),
        }
    }

    pub fn runs_at_leader(self) -> bool {
        matches!(self, Load::Leader1 | Load::Leader256 | Load::Arrivals)
    }

    pub fn sync_delay(self) -> Duration {
        match self {
            Load::Failover | Load::Leader1 | Load::Reads => Duration::ZERO,
            _ => SLOW_SYNC,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Settings {
    pub load: Load,
    pub dir: PathBuf,
    pub number: u64,
    /// The address of node 1, unless this is that node.
    pub seed: Option<String>,
}

/// An input line of a node. Before the first one, the node prints its address, and then whether it
/// leads the complete cluster.
#[derive(Serialize, Deserialize)]
pub enum Order {
    StartClients,
    /// The node prints its [`Measurement`] after this time.
    Measure(Duration),
}

/// The costs of a process, including those of its clients.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Costs {
    pub cpu_time: Duration,
    /// The TCP segments with data. A write to a socket makes one, unless it exceeds 64 KiB.
    pub packets: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Measurement {
    pub time: Duration,
    pub successes: u64,
    pub failures: u64,
    /// The commands whose clients got the output of another command.
    pub wrong_outputs: u64,
    pub p50: Duration,
    pub p99: Duration,
    /// The longest time without a success.
    pub pause: Duration,
    pub costs: Costs,
}
