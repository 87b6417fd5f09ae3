//! Clusters of processes on loopback.
//!
//! A [`Cluster`] gives each node a directory, an address and a [`Program`], which starts, kills,
//! pauses and restarts the node's process. The user adds the command line and the protocol.

mod program;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::TempDir;

pub use self::program::Program;
use crate::address::free_addresses;

/// The nodes from 1 on, with their files in `Root`. A [`TempDir`] is removed with the cluster, and
/// a [`PathBuf`] stays. A method panics at a number that is not among the nodes.
///
/// Invariants:
/// 1. The directory, the address and the log of a node outlast its processes.
/// 2. The drop kills all processes before it removes a file, even if a [`Program`] is still shared.
pub struct Cluster<Root = TempDir> {
    programs: Vec<Arc<Program>>,
    addresses: Vec<String>,
    root: Root,
}

impl<Root: AsRef<Path>> Cluster<Root> {
    /// Reserves the addresses of the nodes 1 to `nodes_max`, and starts none of them.
    ///
    /// # Errors
    /// Those of [`free_address`](crate::free_address).
    pub fn new(root: Root, nodes_max: u64) -> io::Result<Self> {
        let logs = (1..=nodes_max).map(|number| root.as_ref().join(format!("node-{number}.log")));
        Ok(Cluster {
            programs: logs.map(|log| Arc::new(Program::new(log))).collect(),
            addresses: free_addresses(nodes_max as usize)?,
            root,
        })
    }

    /// Returns the directory with the files of all nodes.
    pub fn root(&self) -> &Path {
        self.root.as_ref()
    }

    /// Returns the path for the data of a node, which the node has to create.
    pub fn dir(&self, number: u64) -> PathBuf {
        self.root().join(format!("store-{number}"))
    }

    /// Returns the address at which a node is to listen for its peers.
    pub fn address(&self, number: u64) -> &str {
        of_node(&self.addresses, number).as_str()
    }

    /// Returns the addresses of all nodes in the order of their numbers.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns the program of a node.
    pub fn node(&self, number: u64) -> &Arc<Program> {
        of_node(&self.programs, number)
    }

    /// Returns the programs of all nodes in the order of their numbers.
    pub fn nodes(&self) -> impl Iterator<Item = &Program> {
        self.programs.iter().map(Arc::as_ref)
    }

    /// Kills a node, and removes its data.
    ///
    /// # Errors
    /// The directory does not exist, or cannot be removed.
    pub fn wipe(&self, number: u64) -> io::Result<()> {
        self.node(number).kill();
        std::fs::remove_dir_all(self.dir(number))
    }
}

impl<Root> Drop for Cluster<Root> {
    fn drop(&mut self) {
        for program in &self.programs {
            program.kill();
        }
    }
}

fn of_node<T>(items: &[T], number: u64) -> &T {
    let position = (number as usize).checked_sub(1);
    let item = position.and_then(|position| items.get(position));
    item.unwrap_or_else(|| panic!("node {number} is not among the {} nodes", items.len()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn drop_kills_a_shared_program_and_removes_the_files() {
        let cluster = Cluster::new(TempDir::new().unwrap(), 2).unwrap();
        let root = cluster.root().to_owned();
        let program = Arc::clone(cluster.node(2));
        program.start_terminal(&mut Command::new("cat")).unwrap();

        drop(cluster);

        assert!(program.exit_status().is_some());
        assert!(!root.exists());
    }
}
