//! `import`: creates a store from another storage layout.
//!
//! The tool refuses an import whose result could be wrong. The source is locked, checked and never
//! changed. States that the other layout does not store are required options, never guesses. The
//! new store is opened as a node opens it, and compared with the source, before it gets its name.

#[cfg_attr(not(feature = "raft-engine"), path = "import/engine/absent.rs")]
mod engine;
mod json;
mod layout;
mod write;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::args::Common;
use crate::exit::Exit;

#[derive(Args)]
pub struct ImportArgs {
    #[command(subcommand)]
    layout: LayoutArgs,
}

#[derive(Subcommand)]
enum LayoutArgs {
    /// A RocksDB with `/raft/entry/<decimal>` keys and JSON values, opened read-only
    Json(json::JsonArgs),
    /// A raft-engine directory, read from a temporary copy; if it has a spill-dir, give --spill-dir
    RaftEngine(Box<engine::EngineArgs>),
}

pub fn run(common: &Common, args: &ImportArgs) -> Result<Exit> {
    common.check_no_snapshot_dir()?;

    match &args.layout {
        LayoutArgs::Json(args) => json::import(common, args),
        LayoutArgs::RaftEngine(args) => engine::import(common, args),
    }
}
