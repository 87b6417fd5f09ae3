//! The command line.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::args::{Common, CopyArgs, DumpArgs, RepairArgs, Store};
use crate::exit;
use crate::import::ImportArgs;
use crate::online::args::{AddArgs, MemberArgs, Target, WatchArgs};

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
    /// Copies a sound store; for a running node use RaftStore::backup or its HTTP /backup
    Backup(CopyArgs),
    /// Creates a store from a backup, with a new store id: for a new node with a new id
    Restore(CopyArgs),
    /// Creates a store from another storage layout and compares the two
    Import(Box<ImportArgs>),
    /// Online: prints the state of a node and its cluster
    Status(Target),
    /// Online: prints the members, their roles and how far each lags behind the leader
    Members(Target),
    /// Online: adds a node that was started with --await-invitation, or promotes a learner
    Add(AddArgs),
    /// Online: removes a member; its id cannot be used again
    Remove(MemberArgs),
    /// Online: transfers leadership to a member
    Transfer(MemberArgs),
    /// Online: makes the node create a snapshot, and waits for it
    Snapshot(Target),
    /// Online: makes the node read its whole store now, to find corruption
    Scrub(Target),
    /// Online: prints changes of leader, members and lag until interrupted
    Watch(WatchArgs),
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
