//! The command line.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::args::certs::CertsArgs;
use crate::args::online::OnlineCommand;
use crate::args::{Common, CopyArgs, DumpArgs, RepairArgs, Store};
use crate::exit;
use crate::import::ImportArgs;

/// Inspects, checks, repairs and copies closed raft-rocks stores, and manages running clusters.
#[derive(Parser)]
#[command(version, after_help = exit::HELP)]
pub struct Cli {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: Command,
}

/// The commands: for closed stores first, then for running clusters.
#[derive(Subcommand)]
pub enum Command {
    /// Prints the store's id, format, sync marker and sizes, and the state of each group
    Inspect(Store),
    /// Checks every record of every group and every snapshot file
    Verify(Store),
    /// Prints the states and entries of groups
    Dump(DumpArgs),
    /// Explains all corruption, its effect on the cluster, and the remedies
    Doctor(Store),
    /// Repairs a corrupt store; without --yes only prints the steps
    Repair(RepairArgs),
    /// Copies a sound store; for a running node use fetch-backup
    Backup(CopyArgs),
    /// Creates a store from a backup, with a new store id: for a new cluster
    Restore(CopyArgs),
    /// Creates a store from another storage layout and compares the two
    Import(Box<ImportArgs>),
    /// Creates a certificate, and first the cluster's authority if it does not exist
    Certs(CertsArgs),
    #[command(flatten)]
    Online(OnlineCommand),
}

impl Command {
    /// Returns the argument that names an existing store.
    pub fn store_mut(&mut self) -> Option<&mut PathBuf> {
        match self {
            Command::Inspect(store)
            | Command::Verify(store)
            | Command::Doctor(store)
            | Command::Dump(DumpArgs { store, .. })
            | Command::Repair(RepairArgs { store, .. }) => Some(&mut store.dir),
            Command::Backup(args) => Some(&mut args.from),
            _ => None,
        }
    }
}
