//! The arguments of the commands for closed stores.

pub mod certs;
pub mod online;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use tempfile::TempDir;

use self::online::TlsArgs;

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

impl Common {
    /// Returns the directory in which the tool looks for the snapshot files of a store.
    pub fn snapshot_dir(&self, store: &Path) -> PathBuf {
        match &self.snapshots {
            Some(dir) => dir.clone(),
            None => store.join("snapshots"),
        }
    }

    /// Refuses `--snapshots` for a command that creates a store. That store has its snapshot files
    /// in the default directory.
    pub fn check_no_snapshot_dir(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.snapshots.is_none(),
            "this command does not take --snapshots; omit it, and then move the files from \
             `snapshots` in the new store to the node's snapshot directory"
        );
        Ok(())
    }

    /// Creates a temporary directory for copies of data, which only this user can read.
    pub fn create_scratch(&self) -> anyhow::Result<TempDir> {
        tempfile::Builder::new()
            .prefix("raft-rocks-ctl-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&self.scratch)
            .with_context(|| format!("creating a directory in {}", self.scratch.display()))
    }
}

#[derive(Args)]
pub struct Store {
    /// The store's directory, which contains `db`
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise other users could read the copied WALs of a store in a private directory.
    #[test]
    fn scratch_directory_is_private() {
        let common = Common {
            json: false,
            snapshots: None,
            scratch: std::env::temp_dir(),
        };
        let scratch = common.create_scratch().unwrap();
        let mode = scratch.path().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }
}
