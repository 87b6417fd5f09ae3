//! The arguments of the commands for closed stores.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::online::args::TlsArgs;

/// The options of every command.
#[derive(Args)]
pub struct Common {
    /// Print one JSON document instead of text (dump, watch: one per line)
    #[arg(long, global = true)]
    pub json: bool,

    /// Directory of the snapshot files [default: `snapshots` in the store's directory]
    #[arg(long, global = true, value_name = "DIR")]
    pub snapshots: Option<PathBuf>,

    /// Directory for temporary copies of the store's WALs
    #[arg(long, global = true, value_name = "DIR", default_value_os_t = std::env::temp_dir())]
    pub scratch: PathBuf,
}

#[derive(Args)]
pub struct Store {
    /// The store's directory, which contains `db`, or the --dir of a server
    #[arg(value_name = "STORE")]
    pub dir: PathBuf,
}

#[derive(Args)]
pub struct CopyArgs {
    /// The directory to copy
    pub from: PathBuf,
    /// The directory to create, or an empty one
    pub to: PathBuf,
}

#[derive(Args)]
pub struct DumpArgs {
    #[command(flatten)]
    pub store: Store,

    /// Print only this group; may be repeated
    #[arg(long, value_name = "ID")]
    pub group: Vec<u64>,

    /// The first index
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    pub from: u64,

    /// The index to stop before
    #[arg(long, value_name = "INDEX", default_value_t = u64::MAX)]
    pub to: u64,

    /// Print states and bounds only
    #[arg(long)]
    pub metadata: bool,

    /// Format of data and contexts
    #[arg(long, value_enum, default_value_t = Data::Text)]
    pub data: Data,
}

/// How bytes are printed.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Data {
    /// Text, other bytes escaped
    Text,
    /// Hexadecimal
    Hex,
    /// Length only
    None,
}

#[derive(Args)]
pub struct RepairArgs {
    #[command(flatten)]
    pub store: Store,

    /// Execute the repair
    #[arg(long)]
    pub yes: bool,

    /// Also execute steps that lose acknowledged data. The node may then vote twice in a term or
    /// lack committed entries: read the output of `doctor` first
    #[arg(long)]
    pub accept_loss: bool,

    /// Directory of the undo copy [default: next to the store]
    #[arg(long, value_name = "DIR")]
    pub undo: Option<PathBuf>,

    #[command(flatten)]
    pub supply: SupplyArgs,
}

/// The nodes that can supply corrupt entries.
#[derive(Args)]
pub struct SupplyArgs {
    /// Peer address of a running node of the same cluster (its --peer-listen), to replace corrupt
    /// log entries without loss; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    pub from: Vec<String>,

    #[command(flatten)]
    pub tls: TlsArgs,
}
