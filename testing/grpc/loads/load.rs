//! The loads, and the lines that the program exchanges with its nodes.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use raft_rocks_testkit::Signal;
use serde::{Deserialize, Serialize};

/// The variable with the [`Settings`] of a node.
pub const SETTINGS_VARIABLE: &str = "RAFT_ROCKS_LOAD_NODE";
/// The time that a sync takes on a typical network volume.
const SLOW_SYNC: Duration = Duration::from_millis(2);
/// The time of an `apply` in the loads with a backlog. The slow member takes twice as long.
const SLOW_APPLY: Duration = Duration::from_millis(10);
/// The longest wait for work whose time grows with the state.
pub const WORK_TIME: Duration = Duration::from_secs(600);
/// The number of the slow member.
pub const SLOW_NUMBER: u64 = 3;
/// The size of the command of a writer, which is one row.
const COMMAND_BYTES: usize = 128;
/// The same in the load with full disks.
pub const LARGE_COMMAND_BYTES: usize = 64 << 10;
/// The writers that are spread over all nodes.
const SPREAD_WRITERS: u64 = 160;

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
    /// 8 writers at the leader, with syncs of 2 ms
    #[value(name = "leader-8")]
    Leader8,
    /// The same with 32 writers
    #[value(name = "leader-32")]
    Leader32,
    /// The same with 256 writers
    #[value(name = "leader-256")]
    Leader256,
    /// 3,000 commands per second at random times at the leader, with syncs of 2 ms
    Arrivals,
    /// 256 clients with linearizable reads at a follower
    Reads,
    /// Like failover, with five nodes
    #[value(name = "failover-5")]
    Failover5,
    /// Like failover, but the leader is stopped, and refuses no connection
    SilentLeader,
    /// A fourth node joins
    Join,
    /// A follower returns after it has missed writes
    Return,
    /// A slow member gets a backlog, and the leader is killed; 16 writers at the fast follower
    BacklogLeader,
    /// The same, but the fast follower is killed, and the writers are at the leader
    BacklogFollower,
    /// 64 writers at a leader whose followers have slow machines
    Throttled,
    /// 160 writers spread over nodes that all have slow machines
    Spread,
    /// The same, but the leader's machine is twice as fast
    SpreadFastLeader,
    /// Slow followers next to followers with full disks, and a kill of the leader (needs root)
    FullDisks,
}

/// The kinds of loads, each of which has its own steps and its own table.
#[derive(Clone, Copy, PartialEq)]
pub enum Scenario {
    Requests,
    CatchUp,
    Backlog,
    Shares,
    FullDisks,
}

/// The sizes of the loads.
#[derive(Clone, Copy, Args, Serialize, Deserialize)]
pub struct Sizes {
    /// The length of a run. The default exceeds the longest election timeout.
    #[arg(long, default_value_t = 4500, value_parser = value_parser!(u64).range(1..=600_000))]
    pub millis: u64,
    /// The writers of the loads that lose a node.
    #[arg(long, default_value_t = 16)]
    pub writers: usize,
    /// The keys and values of all rows at a join or a return.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u64).range(1..=1 << 20))]
    pub state_mib: u64,
    /// The size of one of these rows. Half of it is random.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(16..=65_536))]
    pub row_bytes: u64,
    /// The time for which a returning member is down before it misses writes. The default is
    /// 17 election timeouts.
    #[arg(long, default_value_t = 34)]
    pub absence_seconds: u64,
    /// The writes that it misses, each of one row.
    #[arg(long, default_value_t = 40_000)]
    pub missed_writes: u64,
    /// The voters of the loads throttled, spread, spread-fast-leader and full-disks.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(3..=9))]
    pub voters: u64,
    /// The time for which writers overload a slow machine.
    #[arg(long, default_value_t = 30)]
    pub backlog_seconds: u64,
    /// The time from the kill to the end of such a run. The default exceeds a request's timeout.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u64).range(1..=600))]
    pub recovery_seconds: u64,
}

/// The clients of a load. Each writer and each reader waits for one request at a time.
pub enum Clients {
    Writers(usize),
    Readers(usize),
    Arrivals { per_second: f64 },
}

impl Load {
    pub fn scenario(self) -> Scenario {
        match self {
            Load::Join | Load::Return => Scenario::CatchUp,
            Load::BacklogLeader | Load::BacklogFollower => Scenario::Backlog,
            Load::Throttled | Load::Spread | Load::SpreadFastLeader => Scenario::Shares,
            Load::FullDisks => Scenario::FullDisks,
            _ => Scenario::Requests,
        }
    }

    pub fn initial_voters(self, sizes: Sizes) -> u64 {
        match self.scenario() {
            Scenario::Shares | Scenario::FullDisks => sizes.voters,
            _ if self == Load::Failover5 => 5,
            _ => 3,
        }
    }

    pub fn clients(self, sizes: Sizes) -> Clients {
        match self {
            Load::Failover
            | Load::Failover5
            | Load::SilentLeader
            | Load::BacklogLeader
            | Load::BacklogFollower
            | Load::FullDisks => Clients::Writers(sizes.writers),
            Load::Throttled => Clients::Writers(64),
            Load::Spread | Load::SpreadFastLeader => {
                Clients::Writers((SPREAD_WRITERS / sizes.voters) as usize)
            }
            Load::Join | Load::Return => Clients::Writers(0),
            Load::Follower1 | Load::Leader1 => Clients::Writers(1),
            Load::Leader8 => Clients::Writers(8),
            Load::Follower16 => Clients::Writers(16),
            Load::Leader32 => Clients::Writers(32),
            Load::Follower256 | Load::Leader256 => Clients::Writers(256),
            Load::Follower1024 => Clients::Writers(1024),
            Load::Arrivals => Clients::Arrivals { per_second: 3000.0 },
            Load::Reads => Clients::Readers(256),
        }
    }

    pub fn runs_at_leader(self) -> bool {
        matches!(
            self,
            Load::Leader1
                | Load::Leader8
                | Load::Leader32
                | Load::Leader256
                | Load::Arrivals
                | Load::BacklogFollower
        )
    }

    /// Returns the signal that the leader gets during the measurement of requests.
    pub fn signal(self) -> Option<Signal> {
        match self {
            Load::Failover | Load::Failover5 => Some(Signal::SIGKILL),
            Load::SilentLeader => Some(Signal::SIGSTOP),
            _ => None,
        }
    }

    pub fn sync_delay(self) -> Duration {
        match self {
            Load::Follower1
            | Load::Follower16
            | Load::Follower256
            | Load::Follower1024
            | Load::Leader8
            | Load::Leader32
            | Load::Leader256
            | Load::Arrivals => SLOW_SYNC,
            _ => Duration::ZERO,
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Settings {
    pub load: Load,
    pub sizes: Sizes,
    pub address: String,
    pub dir: PathBuf,
    pub number: u64,
    /// The address of node 1, unless this is that node.
    pub seed: Option<String>,
}

impl Settings {
    /// Returns the number of voters with which the cluster is complete for this node.
    pub fn voters(&self) -> u64 {
        self.load.initial_voters(self.sizes).max(self.number)
    }

    pub fn row_bytes(&self) -> usize {
        match self.load.scenario() {
            Scenario::CatchUp => self.sizes.row_bytes as usize,
            Scenario::FullDisks => LARGE_COMMAND_BYTES,
            Scenario::Requests | Scenario::Backlog | Scenario::Shares => COMMAND_BYTES,
        }
    }

    pub fn apply_time(&self) -> Duration {
        let is_slow = match self.load.scenario() {
            Scenario::Requests | Scenario::CatchUp => return Duration::ZERO,
            Scenario::Backlog => self.number == SLOW_NUMBER,
            Scenario::Shares => self.number > 1 || self.load == Load::Spread,
            // The members with the higher numbers have the full disks.
            Scenario::FullDisks => (2..=self.sizes.voters / 2 + 1).contains(&self.number),
        };
        if is_slow { 2 * SLOW_APPLY } else { SLOW_APPLY }
    }
}

/// An input line of a node. Before the first one, the node prints its address, and then whether it
/// leads the complete cluster.
#[derive(Serialize, Deserialize)]
pub enum Order {
    StartClients,
    /// The node prints its [`Measurement`] after this time.
    Measure(Duration),
    /// The node writes all rows of the state, and prints `null`.
    Fill,
    /// The node makes the writes that a member misses, and prints `null`.
    Overwrite,
    /// The node prints `null` after a linearizable read.
    Read,
    /// The node prints a hash of all rows, as of a linearizable read.
    HashRows,
    /// The node prints its [`Indexes`].
    ShowIndexes,
    /// The node prints its [`Usage`] once its flushes and compactions have ended.
    Settle,
}

/// The position of a node in its log.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Indexes {
    pub first: u64,
    pub last: u64,
    pub commit: u64,
    pub applied: u64,
}

impl Indexes {
    pub fn backlog(self) -> u64 {
        self.commit.saturating_sub(self.applied)
    }
}

/// The resources that a process has used since its start.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Usage {
    pub cpu_time: Duration,
    /// The bytes in system calls that write, which can include sockets.
    pub written_bytes: u64,
    pub memory_bytes: u64,
    /// The most memory since the last [`Order::Settle`].
    pub peak_memory_bytes: u64,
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

impl Measurement {
    pub fn per_second(&self) -> f64 {
        self.successes as f64 / self.time.as_secs_f64()
    }
}
