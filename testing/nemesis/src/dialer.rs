//! Finds the node that has opened a connection.
//!
//! The kernel knows: the source port identifies a socket (`/proc/net/tcp`), and a process has that
//! socket open (`/proc/<pid>/fd`). So the result does not depend on what nodes claim to be.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use parking_lot::Mutex;

/// The process ids of the nodes, by node number.
#[derive(Clone, Default)]
pub struct Dialers(Arc<Mutex<BTreeMap<usize, i32>>>);

impl Dialers {
    /// Sets the process id of a node.
    pub fn set(&self, node: usize, pid: i32) {
        self.0.lock().insert(node, pid);
    }

    /// Removes a node whose process has ended.
    pub fn remove(&self, node: usize) {
        self.0.lock().remove(&node);
    }

    /// Returns the node that has connected from `port` of this machine; `None` if no node has, or
    /// if it has closed the connection already.
    pub fn find(&self, port: u16) -> Option<usize> {
        let table = fs::read_to_string("/proc/net/tcp").ok()?;
        let socket = format!("socket:[{}]", inode(&table, port)?);
        let processes = self.0.lock().clone();
        let mut processes = processes.into_iter();
        let (node, _) = processes.find(|(_, pid)| has_open(*pid, &socket))?;
        Some(node)
    }
}

/// Returns the inode of the connected socket at this port of 127.0.0.1.
fn inode(table: &str, port: u16) -> Option<&str> {
    // The table prints addresses in the machine's byte order.
    let local = format!("0100007F:{port:04X}");
    table.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        let is_local = fields.nth(1) == Some(&local);
        let inode = fields.nth(7).filter(|inode| *inode != "0");
        inode.filter(|_| is_local)
    })
}

fn has_open(pid: i32, socket: &str) -> bool {
    let Ok(open) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    let mut open = open.flatten();
    open.any(|entry| fs::read_link(entry.path()).is_ok_and(|path| path.as_os_str() == socket))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests may panic")]
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn find_returns_process_that_opened_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let port = stream.local_addr().unwrap().port();
        let dialers = Dialers::default();
        assert_eq!(dialers.find(port), None);
        dialers.set(1, 1);
        dialers.set(2, std::process::id().try_into().unwrap());
        assert_eq!(dialers.find(port), Some(2));
        drop(stream);
        dialers.remove(2);
        assert_eq!(dialers.find(port), None);
    }
}
