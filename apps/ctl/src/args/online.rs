//! The arguments of the commands for running clusters. A build without the feature `cluster`
//! accepts them too, so that it can name that feature.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

#[derive(Subcommand)]
pub enum OnlineCommand {
    /// Online: prints the state of a node and its cluster
    Status(Target),
    /// Online: prints the members, their roles and how far each lags behind the leader
    Members(Target),
    /// Online: succeeds if the node has its role, all acknowledged writes and a sound disk
    Ready(ReadyArgs),
    /// Online: succeeds if the other voters that answer now, have caught up and have disk space are a majority
    OkToStop(OkToStopArgs),
    /// Online: creates a cluster on an empty node, once all its seeds have answered that they have none; does nothing on a member
    Init(Target),
    /// Online: lets a node run at its new address or in its new directory; its original must never run again
    ConfirmMove(Target),
    /// Online: invites an empty node, also one with a removed number, or promotes a learner
    Add(AddArgs),
    /// Online: removes a member, unless it was removed already; only `add` lets its number return
    Remove(MemberArgs),
    /// Online: transfers leadership to a member
    Transfer(MemberArgs),
    /// Online: makes the node create a snapshot, and waits for it
    Snapshot(Target),
    /// Online: copies a backup with all acknowledged writes from the node to this machine
    FetchBackup(FetchBackupArgs),
    /// Online: makes the node read its whole store now, to find corruption
    Scrub(Target),
    /// Online: prints changes of leader, members and lag until interrupted
    Watch(WatchArgs),
}

/// The certificates for connections to nodes.
// A key may be given in place of a path. The help must not show it, and clap would quote it as an
// unknown flag, because it begins with dashes.
#[derive(Args)]
pub struct TlsArgs {
    /// Certificate of the cluster's authority
    #[arg(long, env = "RAFT_ROCKS_TLS_CA", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub tls_ca: Option<PathBuf>,

    /// Client certificate (raft-rocks-ctl certs --client)
    #[arg(long, env = "RAFT_ROCKS_TLS_CERT", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub tls_cert: Option<PathBuf>,

    /// Key of the client certificate
    #[arg(long, env = "RAFT_ROCKS_TLS_KEY", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub tls_key: Option<PathBuf>,
}

/// The node that handles the command.
#[derive(Args)]
pub struct Target {
    /// Peer address of any node of the cluster (its --peer-listen)
    #[arg(
        long,
        env = "RAFT_ROCKS_NODE",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:7482"
    )]
    pub node: String,

    #[command(flatten)]
    pub tls: TlsArgs,

    /// Timeout of the command, and of the wait for the node's port, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
}

#[derive(Args)]
pub struct ReadyArgs {
    #[command(flatten)]
    pub target: Target,

    /// Ask again until the node is ready or the timeout has passed
    #[arg(long)]
    pub wait: bool,
}

#[derive(Args)]
pub struct OkToStopArgs {
    #[command(flatten)]
    pub target: Target,

    /// Number, peer address or client address of the member that is to stop [default: that of --node]
    #[arg(value_name = "MEMBER")]
    pub member: Option<String>,

    /// Ask again until the member may stop or the timeout has passed
    #[arg(long)]
    pub wait: bool,
}

#[derive(Args)]
pub struct AddArgs {
    #[command(flatten)]
    pub target: Target,

    /// Peer address of the new node, or address or number of a learner to promote
    #[arg(value_name = "HOST:PORT")]
    pub address: String,

    /// Number of the new node [default: from its certificate, or chosen by the leader]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub number: Option<u64>,

    /// Add the node without a vote
    #[arg(long)]
    pub learner: bool,
}

#[derive(Args)]
pub struct MemberArgs {
    #[command(flatten)]
    pub target: Target,

    /// Number, peer address or client address of the member
    #[arg(value_name = "MEMBER")]
    pub member: String,
}

#[derive(Args)]
pub struct FetchBackupArgs {
    #[command(flatten)]
    pub target: Target,

    /// The directory to create, or an empty one. --timeout limits each silence of the node, but not
    /// the transfer
    #[arg(value_name = "DIR")]
    pub to: PathBuf,
}

#[derive(Args)]
pub struct WatchArgs {
    #[command(flatten)]
    pub target: Target,

    /// Polling interval in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(10..=3_600_000))]
    pub interval: u64,
}

impl Target {
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}
